//! Kafka's APIs for the administration of topics.

mod alter_configs;
mod cluster_settings;
mod create_partitions;
mod delete_records;
mod describe_configs;
mod log_dirs;
mod replica_lists;
mod topics;
mod users;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use tokio::time::Instant;
use weft_kafka_mapping::{rejection, topic_config};
use weft_kafka_wire::ErrorCode;

pub(crate) use alter_configs::{alter_configs, incremental_alter_configs};
pub(crate) use create_partitions::create_partitions;
pub(crate) use delete_records::delete_records;
pub(crate) use describe_configs::describe_configs;
pub(crate) use log_dirs::describe_log_dirs;
use rejection::Rejection;
pub(crate) use topic_config::uses_append_time;
pub(crate) use topics::{create_topics, default_topic, delete_topics, is_kafka_internal};
pub(crate) use users::{alter_users, describe_client_quotas, describe_users};

/// Kafka's codes for the kinds of resources that have settings.
const TOPIC_RESOURCE: i8 = 2;
const BROKER_RESOURCE: i8 = 4;
const GROUP_RESOURCE: i8 = 32;

/// Maximum number of one request's changes that are in flight. Most of a creation's time is spent waiting for shard leaders.
const CHANGES_IN_FLIGHT_MAX: usize = 256;
/// A request starts no further change after this time. It is below the 30 s after which clients give up by default.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A change to one resource.
type Change<'a, T> = BoxFuture<'a, Result<T, Rejection>>;

/// Runs the changes of a request, and returns their results in order. Changes are created only as they start.
async fn run_changes<'a, T: Send + 'a>(
    count: usize,
    change: &(dyn Fn(usize) -> Change<'a, T> + Sync),
) -> Vec<Result<T, Rejection>> {
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let start = |index| -> Change<'a, T> {
        if Instant::now() < deadline {
            return change(index);
        }
        let message = "the request timed out before this change was started; retry it";
        Box::pin(std::future::ready(Err(Rejection::new(ErrorCode::REQUEST_TIMED_OUT, message))))
    };
    futures::stream::iter(0..count).map(start).buffered(CHANGES_IN_FLIGHT_MAX).collect().await
}

/// One of the distinct resources of a request.
struct Distinct<T> {
    resource: T,
    is_repeated: bool,
}

impl<T> Distinct<T> {
    /// Returns the resource, unless the request names it more than once and is therefore ambiguous.
    fn unambiguous(&self) -> Result<&T, Rejection> {
        if self.is_repeated {
            return Err(Rejection::new(
                ErrorCode::INVALID_REQUEST,
                "the request names this resource twice; name it once",
            ));
        }
        Ok(&self.resource)
    }
}

/// Keeps the first resource of each key, in the order of the request.
fn distinct<T, K: Ord>(resources: Vec<T>, key: fn(&T) -> K) -> Vec<Distinct<T>> {
    let mut positions = BTreeMap::new();
    let mut kept: Vec<Distinct<T>> = Vec::new();
    for resource in resources {
        let position = *positions.entry(key(&resource)).or_insert(kept.len());
        match kept.get_mut(position) {
            Some(first) => first.is_repeated = true,
            None => kept.push(Distinct { resource, is_repeated: false }),
        }
    }
    kept
}

#[cfg(test)]
mod tests;
