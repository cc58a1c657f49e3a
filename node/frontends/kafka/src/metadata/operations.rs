//! Expresses a caller's permissions as Kafka's bit set of authorized operations.

use weft_cluster_registry::access::{self, Resource};
use weft_cluster_registry::view::ClusterView;
use weft_proto::v1::Permission;

use crate::context::RequestContext;

// The bit positions are the codes of Kafka's `AclOperation`.
const READ: i32 = 1 << 3;
const WRITE: i32 = 1 << 4;
const CREATE: i32 = 1 << 5;
const DELETE: i32 = 1 << 6;
const ALTER: i32 = 1 << 7;
const DESCRIBE: i32 = 1 << 8;
const DESCRIBE_CONFIGS: i32 = 1 << 10;
const ALTER_CONFIGS: i32 = 1 << 11;
const IDEMPOTENT_WRITE: i32 = 1 << 12;

/// Returns the operations that the caller may perform on a topic that it may see.
pub(super) fn on_topic(context: &RequestContext, view: &ClusterView, name: &str) -> i32 {
    let topic = Resource::Topic(&context.namespace, name);
    let granted = |wants, bits| if access::permits(view, &context.caller, wants, topic) { bits } else { 0 };
    let write = if view.is_audit(&context.namespace, name) { 0 } else { WRITE };
    DESCRIBE
        | DESCRIBE_CONFIGS
        | granted(Permission::Read, READ)
        | granted(Permission::Publish, write)
        | granted(Permission::Admin, CREATE | DELETE | ALTER | ALTER_CONFIGS)
}

/// Returns the operations that the caller may perform on the cluster. Kafka's API cannot alter the cluster.
pub(super) fn on_cluster(context: &RequestContext, view: &ClusterView) -> i32 {
    if access::check_metadata(view, &context.caller, access::MetadataScope::OwnTopics).is_err() {
        return 0;
    }
    let granted = |wants, on, bits| if access::permits(view, &context.caller, wants, on) { bits } else { 0 };
    DESCRIBE
        | DESCRIBE_CONFIGS
        | granted(Permission::Publish, Resource::Anything, IDEMPOTENT_WRITE)
        | granted(Permission::Admin, Resource::Cluster, CREATE)
}
