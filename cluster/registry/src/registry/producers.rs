//! Producer sessions. With access control, each identity has its own producer names.

use std::sync::Arc;

use weft_cluster_base::Feature;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{OpenProducer, ProducerRecord};
use weft_proto::v1::Error;

use super::apply::{CommandResult, failed_precondition, full, invalid};
use super::limits::PRODUCERS_MAX;
use super::{State, names};

/// Separates a producer's name from the identity that it belongs to. No name contains it.
const OWNER_SEPARATOR: char = '@';

/// Returns the name under which the registry stores a producer of `principal`.
pub fn owned_producer_name(name: &str, principal: &str) -> String {
    format!("{name}{OWNER_SEPARATOR}{principal}")
}

/// Returns the name that the client chose, if a stored name includes an identity.
pub(super) fn without_owner(stored: &str) -> Option<&str> {
    stored.split_once(OWNER_SEPARATOR).map(|(name, _)| name)
}

impl State {
    /// Opens a producer session: the next epoch of a named producer, or a new ID. Only named producers are stored.
    pub(super) fn open_producer(&mut self, command: &OpenProducer) -> CommandResult {
        let name = &command.name;
        if name.is_empty() {
            let id = self.allocate_producer_id();
            return Ok(Outcome::Producer(ProducerRecord { name: String::new(), id, epoch: 1 }));
        }
        self.check_producer_name(name)?;

        // A producer without an owner passes to the first identity that opens it, so that its last session is still fenced.
        let last = self.producer(name).or_else(|| self.producer(without_owner(name)?)).cloned();
        let (id, epoch) = match last {
            Some(last) => {
                let epoch = last.epoch.checked_add(1);
                let epoch = epoch.ok_or_else(|| failed_precondition(format!("producer {name:?} has no epoch left")))?;
                self.producers.remove(&last.name);
                (last.id, epoch)
            }
            None if self.producers.len() >= PRODUCERS_MAX => return Err(full("named producers", PRODUCERS_MAX)),
            None => (self.allocate_producer_id(), 1),
        };
        let record = ProducerRecord { name: name.clone(), id, epoch };
        self.producers.insert(name.clone(), Arc::new(record.clone()));
        Ok(Outcome::Producer(record))
    }

    /// Validates a name as the registry stores it.
    pub(super) fn check_producer_name(&self, stored: &str) -> Result<(), Error> {
        let name = match without_owner(stored) {
            Some(name) if self.supports(Feature::TenantScopes) => name,
            _ => stored,
        };
        names::check("producer", name).map_err(invalid)
    }
}
