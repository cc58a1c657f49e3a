//! Shares detected Thrift formats between connection pools, which detect them, and health checks.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use weft_proto::internal::v1::InstanceRecord;
use weft_proto::v1::ThriftInstance;

/// Identifies one registration of an instance. The server may have another format after it is registered again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Registration {
    instance: u64,
    registered_ms: i64,
}

impl Registration {
    /// Returns an instance's current registration.
    pub fn of(instance: &InstanceRecord) -> Registration {
        Registration { instance: instance.id, registered_ms: instance.registered_ms }
    }
}

/// The detected formats, at most one per connection pool. Cheap to clone.
#[derive(Clone, Default)]
pub struct DetectedFormats(Arc<Mutex<BTreeMap<Registration, ThriftInstance>>>);

impl DetectedFormats {
    /// Returns an instance's format: the registered one if it is complete, otherwise the detected one.
    pub fn of(&self, instance: &InstanceRecord) -> Option<ThriftInstance> {
        match &instance.thrift {
            None => Some(ThriftInstance::default()),
            Some(format) if super::is_complete(format) => Some(format.clone()),
            Some(_) => self.0.lock().get(&Registration::of(instance)).cloned(),
        }
    }

    /// Records a detected format.
    pub fn insert(&self, registration: Registration, format: ThriftInstance) {
        self.0.lock().insert(registration, format);
    }

    /// Removes a detected format.
    pub fn remove(&self, registration: Registration) {
        self.0.lock().remove(&registration);
    }
}
