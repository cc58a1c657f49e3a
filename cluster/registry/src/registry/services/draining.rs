//! Instances that are shutting down.

pub use weft_common::instance_metadata::DRAINING_KEY;
use weft_proto::internal::v1::InstanceRecord;

/// Returns whether an instance should get only the calls that no other instance can take.
pub fn is_draining(instance: &InstanceRecord) -> bool {
    instance.metadata.contains_key(DRAINING_KEY)
}
