//! Instances that are shutting down.

use weft_proto::internal::v1::InstanceRecord;

/// The metadata key of an instance that is shutting down. Its value is ignored.
pub const DRAINING_KEY: &str = "weft.draining";

/// Returns whether an instance should get only the calls that no other instance can take.
pub fn is_draining(instance: &InstanceRecord) -> bool {
    instance.metadata.contains_key(DRAINING_KEY)
}
