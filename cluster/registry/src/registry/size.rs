//! Limits the registry's total size.
//!
//! The limits on the number of records bound most tables. Topics, instances, schedules and services can be so large that their number does not.

use prost::Message;
use weft_proto::internal::v1::PutInstance;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::v1::Error;

use super::apply::full;
use super::limits::{REGISTRY_BYTES_MAX, SMALL_RECORD_BYTES};
use super::{State, names};

impl State {
    /// Checks, before it is proposed, that a command adds no large record to a registry of `registry_bytes`.
    ///
    /// # Errors
    /// OVERLOADED if the registry has reached `REGISTRY_BYTES_MAX`.
    pub fn check_size(&self, command: &Command, registry_bytes: usize) -> Result<(), Error> {
        if registry_bytes < REGISTRY_BYTES_MAX {
            return Ok(());
        }
        let added_bytes = match command {
            Command::PutInstance(put) => put.encoded_len().saturating_sub(self.replaced_bytes(put).unwrap_or(0)),
            Command::CreateTopic(create) => create.encoded_len(),
            Command::RestoreTopics(restore) => restore.topics.iter().map(Message::encoded_len).max().unwrap_or(0),
            Command::ConfigureTopic(configure) => configure.encoded_len(),
            Command::CreateSchedule(create) => create.encoded_len(),
            Command::ConfigureService(configure) => configure.encoded_len(),
            Command::AnnounceAgent(agent) => agent.encoded_len(),
            _ => 0,
        };
        if added_bytes > SMALL_RECORD_BYTES { Err(full("registry bytes", REGISTRY_BYTES_MAX)) } else { Ok(()) }
    }

    /// Returns the size of the record that a registration replaces.
    fn replaced_bytes(&self, put: &PutInstance) -> Option<usize> {
        let service = self.service(names::namespace_or_default(&put.namespace), &put.service)?;
        Some(self.instance(service.instance_at(&put.instance.as_ref()?.address)?)?.encoded_len())
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::internal::v1::{InstanceRecord, RemoveInstance};

    use super::*;

    #[test]
    fn a_full_registry_rejects_only_large_additions() {
        let put = |bytes| {
            let metadata = [("note".to_owned(), "x".repeat(bytes))].into();
            let instance = Some(InstanceRecord { metadata, ..InstanceRecord::default() });
            Command::PutInstance(PutInstance { instance, ..PutInstance::default() })
        };
        let check = |command, bytes| State::default().check_size(&command, bytes).map_err(|error| error.limit);
        assert_eq!(check(put(2_000), REGISTRY_BYTES_MAX - 1), Ok(()));
        assert_eq!(check(put(2_000), REGISTRY_BYTES_MAX), Err("registry_bytes_max".into()));
        assert_eq!(check(put(100), REGISTRY_BYTES_MAX), Ok(()));
        assert_eq!(check(Command::RemoveInstance(RemoveInstance::default()), REGISTRY_BYTES_MAX), Ok(()));
    }
}
