//! The slot tables of owned services. See `weft_cluster_routing::ownership` for the protocol.

use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use weft_cluster_base::Feature;
use weft_cluster_base::ids::{InstanceId, NodeId};
use weft_proto::internal::v1::{MoveSlots, ReleaseSlots, ServiceRecord, SlotPhase, SlotRecord, SlotTable};
use weft_proto::v1::{Balance, Error};

use super::apply::{CommandResult, DONE};
use super::reserves::SharedLimit;
use super::{Service, State, StateError, names};
use crate::registry::limits::{SLOTS_DEFAULT, SLOTS_MAX};

/// The default of `KeyOwnership::drain_timeout_ms`.
pub const DRAIN_TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// Returns the epoch that a slot's calls carry.
pub fn current_epoch(record: &SlotRecord) -> u64 {
    record.epoch.max(record.renewed_epoch)
}

/// The settings that a slot table is made for. Changing them replaces the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotSettings {
    /// The number of slots.
    pub slots: u32,
    /// Whether the calls of one key run one at a time.
    pub serial: bool,
}

impl SlotSettings {
    /// Returns the settings that `table` was made for.
    pub fn of_table(table: &SlotTable) -> SlotSettings {
        SlotSettings { slots: table.slots.len() as u32, serial: table.serial }
    }

    fn of_service(record: &ServiceRecord) -> Option<SlotSettings> {
        if record.balance() != Balance::Owned {
            return None;
        }
        let ownership = record.policies.iter().find_map(|policy| policy.ownership).unwrap_or_default();
        let slots = if ownership.slots == 0 { SLOTS_DEFAULT } else { ownership.slots.min(SLOTS_MAX) };
        Some(SlotSettings { slots, serial: ownership.serial })
    }
}

impl Service {
    /// Returns whether each key of the service has one owning instance.
    pub fn is_owned(&self) -> bool {
        self.record().balance() == Balance::Owned
    }

    /// Returns the ownership settings with their defaults, or `None` if the service is not owned.
    pub fn slot_settings(&self) -> Option<SlotSettings> {
        SlotSettings::of_service(self.record())
    }
}

impl State {
    /// Returns how long a call of a service may keep running while its slot is moving.
    pub fn drain_timeout(&self, namespace: &str, service: &str) -> Duration {
        let ownership = self.service(namespace, service).and_then(Service::key_ownership);
        match ownership.map_or(0, |ownership| ownership.drain_timeout_ms) {
            0 => DRAIN_TIMEOUT_DEFAULT,
            timeout_ms => Duration::from_millis(timeout_ms.into()),
        }
    }

    /// Returns whether a slot of `table` that is being released still takes new calls, which those in flight may depend on.
    pub fn serves_while_releasing(&self, table: &SlotTable, record: &SlotRecord) -> bool {
        self.supports(Feature::CallIsolation)
            && record.phase() == SlotPhase::Releasing
            && record.successor != 0
            && self.is_current(table)
            && self.instance(InstanceId(record.instance)).is_none_or(|owner| owner.healthy)
    }

    /// Returns a service's slot table, which may have been made for earlier settings.
    pub fn slot_table(&self, namespace: &str, service: &str) -> Option<&SlotTable> {
        self.slot_tables.get(names::namespace_or_default(namespace))?.get(service).map(Arc::as_ref)
    }

    /// Returns all slot tables.
    pub fn slot_tables(&self) -> impl Iterator<Item = &SlotTable> {
        self.slot_tables.values().flat_map(OrdMap::values).map(Arc::as_ref)
    }

    /// Returns whether any service has a slot table.
    pub fn has_slot_tables(&self) -> bool {
        !self.slot_tables.is_empty()
    }

    /// Returns whether a table matches its service's settings. Only such a table gets new assignments.
    pub fn is_current(&self, table: &SlotTable) -> bool {
        self.slot_settings(&table.namespace, &table.service) == Some(SlotSettings::of_table(table))
    }

    /// Returns the highest epoch that any slot has had.
    pub fn slot_epoch(&self) -> u64 {
        self.slot_epoch
    }

    /// Returns true if the slot tables are certainly unchanged since `older`. Takes constant time.
    pub fn has_slot_tables_of(&self, older: &State) -> bool {
        self.slot_tables.ptr_eq(&older.slot_tables) || !(self.has_slot_tables() || older.has_slot_tables())
    }

    /// Returns true if the services, their instances and the nodes are certainly unchanged since `older`. Takes constant time.
    pub fn has_services_of(&self, older: &State) -> bool {
        self.services.ptr_eq(&older.services)
            && self.instances.ptr_eq(&older.instances)
            && self.nodes.ptr_eq(&older.nodes)
    }

    fn slot_settings(&self, namespace: &str, service: &str) -> Option<SlotSettings> {
        self.service(namespace, service)?.slot_settings()
    }

    /// Checks that the slots of all services stay within their limit if `record` replaces its service's record.
    pub(super) fn check_slots_total(&self, record: &ServiceRecord) -> Result<(), Error> {
        let Some(wanted) = SlotSettings::of_service(record) else { return Ok(()) };
        let present = self.slot_settings(&record.namespace, &record.name).map_or(0, |settings| settings.slots);
        self.check_shared(SharedLimit::Slots, &record.namespace, wanted.slots.saturating_sub(present) as usize)
    }

    pub(super) fn move_slots(&mut self, command: &MoveSlots) -> CommandResult {
        let namespace = names::namespace_or_default(&command.namespace);
        let existing = self.slot_table(namespace, &command.service).filter(|table| !self.is_obsolete(table)).cloned();
        let created = || {
            let SlotSettings { slots, serial } = self.slot_settings(namespace, &command.service)?;
            let slots = vec![SlotRecord::default(); slots as usize];
            Some(SlotTable { namespace: namespace.to_owned(), service: command.service.clone(), serial, slots })
        };
        let Some(mut table) = existing.or_else(created) else {
            self.remove_slot_table(namespace, &command.service);
            return DONE;
        };

        let epoch = self.next_slot_epoch();
        for change in &command.moves {
            let index = change.slot as usize;
            let Some(mut record) = table.slots.get(index).copied().filter(|it| it.epoch == change.epoch) else {
                continue;
            };
            if record.epoch == 0 {
                record = self.assignment(&table, change.successor, epoch);
            } else {
                let phase = if change.revoke { SlotPhase::Revoked } else { SlotPhase::Releasing };
                record.set_phase(record.phase().max(phase));
                record.successor = change.successor;
            }
            table.slots[index] = record;
        }
        self.store_slot_table(table);
        DONE
    }

    pub(super) fn release_slots(&mut self, command: &ReleaseSlots) -> CommandResult {
        let Some(mut table) = self.slot_table(&command.namespace, &command.service).cloned() else { return DONE };
        let epoch = self.next_slot_epoch();
        for released in &command.slots {
            let index = released.slot as usize;
            if let Some(record) = table.slots.get(index).filter(|record| record.epoch == released.epoch) {
                table.slots[index] = self.assignment(&table, record.successor, epoch);
            }
        }
        for renewed in &command.renewed {
            let record = table.slots.get_mut(renewed.slot as usize);
            if let Some(record) = record.filter(|record| record.epoch != 0 && record.epoch == renewed.epoch) {
                record.renewed_epoch = epoch;
            }
        }
        self.store_slot_table(table);
        DONE
    }

    /// Takes the clients back. Their servers reject the epochs from before the redirect, because they have seen them end.
    pub(super) fn end_redirect(&mut self) {
        if self.redirect.take().is_none() {
            return;
        }
        for mut table in Vec::from_iter(self.slot_tables().cloned()) {
            let epoch = self.next_slot_epoch();
            for record in table.slots.iter_mut().filter(|record| record.epoch != 0) {
                record.renewed_epoch = epoch;
            }
            self.store_slot_table(table);
        }
    }

    /// The counter alone orders the epochs of one cluster, whatever its clocks do. The log time carries that order over to a
    /// cluster that has lost the counter's last value, after `weft recover` or a restore.
    fn next_slot_epoch(&self) -> u64 {
        self.slot_epoch.saturating_add(1).max(u64::try_from(self.log_time.0).unwrap_or(0))
    }

    /// Returns a slot's record for a new owner, or an unassigned one if the instance cannot own slots of this table.
    fn assignment(&self, table: &SlotTable, instance: u64, epoch: u64) -> SlotRecord {
        let owner = self.instance(InstanceId(instance)).filter(|owner| {
            owner.healthy
                && owner.namespace == table.namespace
                && owner.service == table.service
                && self.is_current(table)
        });
        let Some(home) = owner.and_then(|owner| self.node(NodeId(owner.home))) else { return SlotRecord::default() };
        let phase = SlotPhase::Active.into();
        SlotRecord {
            instance,
            epoch,
            home: home.id,
            home_start: home.start,
            phase,
            successor: instance,
            renewed_epoch: 0,
        }
    }

    /// Returns whether a table was made for earlier settings and has no assignment left.
    pub fn is_obsolete(&self, table: &SlotTable) -> bool {
        !self.is_current(table) && table.slots.iter().all(|record| record.epoch == 0)
    }

    fn store_slot_table(&mut self, table: SlotTable) {
        if self.is_obsolete(&table) {
            return self.remove_slot_table(&table.namespace, &table.service);
        }
        self.slot_epoch = table.slots.iter().map(current_epoch).fold(self.slot_epoch, u64::max);
        self.insert_slot_table(table);
    }

    fn insert_slot_table(&mut self, table: SlotTable) {
        self.slot_tables.entry(table.namespace.clone()).or_default().insert(table.service.clone(), Arc::new(table));
    }

    fn remove_slot_table(&mut self, namespace: &str, service: &str) {
        let Some(tables) = self.slot_tables.get_mut(namespace) else { return };
        tables.remove(service);
        if tables.is_empty() {
            self.slot_tables.remove(namespace);
        }
    }

    /// Adds a table from a snapshot.
    pub(super) fn load_slot_table(&mut self, table: SlotTable) -> Result<(), StateError> {
        let is_valid = (1..=SLOTS_MAX as usize).contains(&table.slots.len())
            && table.slots.iter().all(|record| current_epoch(record) <= self.slot_epoch)
            && !table.namespace.is_empty()
            && self.slot_table(&table.namespace, &table.service).is_none();
        if !is_valid {
            return Err(StateError(format!("the slot table of service {:?} is invalid or duplicated", table.service)));
        }
        self.insert_slot_table(table);
        Ok(())
    }
}
