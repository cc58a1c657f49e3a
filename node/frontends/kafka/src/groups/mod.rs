//! The consumer group APIs. `weft_control::metadata::kafka_groups` authorizes each request and sends it to the coordinator.

mod added_partitions;
mod admin;
mod consumer;
mod discovery;
pub(crate) mod errors;
mod membership;
mod offsets;
#[cfg(test)]
mod tests;

use weft_control::metadata::kafka_groups::{KafkaGroupAdmin, KafkaGroupId};
use weft_kafka_wire::ErrorCode;

use crate::context::RequestContext;
pub(crate) use admin::{delete_groups, describe_groups};
pub(crate) use consumer::{consumer_group_describe, consumer_group_heartbeat};
pub(crate) use discovery::{find_coordinator, list_groups};
pub(crate) use membership::{heartbeat, join_group, leave_group, sync_group};
pub(crate) use offsets::{offset_commit, offset_delete, offset_fetch};

fn backend(context: &RequestContext) -> &KafkaGroupAdmin {
    &context.frontend.backends.groups
}

fn group_id<'a>(context: &'a RequestContext, name: &'a str) -> Result<KafkaGroupId<'a>, ErrorCode> {
    KafkaGroupId::new(&context.namespace, name).map_err(|_| ErrorCode::INVALID_GROUP_ID)
}

/// Members do not move to the cluster that takes over, so they must join there again.
fn check_not_redirected(context: &RequestContext) -> Result<(), ErrorCode> {
    context.view().registry.check_not_redirected().map_err(|_| ErrorCode::UNKNOWN_MEMBER_ID)
}

/// Converts a text that is empty between nodes if it is absent, such as a `group.instance.id`.
fn nullable(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}
