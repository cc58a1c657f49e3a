//! Instances that are shutting down, or not ready.

pub use weft_common::instance_metadata::{DRAINING_KEY, UNREADY_KEY};
use weft_proto::internal::v1::InstanceRecord;

/// Returns whether an instance should get only the calls that no other instance can take.
pub fn is_draining(instance: &InstanceRecord) -> bool {
    instance.metadata.contains_key(DRAINING_KEY)
}

/// Returns whether an instance should get only the calls to its own address.
pub fn is_unready(instance: &InstanceRecord) -> bool {
    instance.metadata.contains_key(UNREADY_KEY)
}
