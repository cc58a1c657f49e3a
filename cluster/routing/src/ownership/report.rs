//! Slot tables as the API shows them.

use std::collections::BTreeMap;
use std::fmt;

use weft_cluster_base::ids::InstanceId;
use weft_cluster_registry::registry::{Service, SlotSettings, State, current_epoch};
use weft_proto::internal::v1::{SlotPhase, SlotRecord, SlotTable};
use weft_proto::v1::{DescribeSlotsResponse, SlotEpoch, SlotOwner, SlotState, SlotsUpdate};

/// The slots of a service, counted by owner.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotSummary {
    /// The instances that own slots, sorted by ID.
    pub owners: Vec<OwnerSummary>,
    /// The number of slots that are being released or are revoked. They also count for their owners.
    pub moving: u32,
    /// The number of slots without an owner.
    pub unassigned: u32,
}

impl fmt::Display for SlotSummary {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SlotSummary { owners, moving, unassigned } = self;
        let active = owners.iter().map(|owner| owner.slots).sum::<u32>() - moving;
        write!(formatter, "slots: {active} active, {moving} moving, {unassigned} unassigned")
    }
}

/// The slots of one instance.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnerSummary {
    /// The instance's ID.
    pub instance: u64,
    /// The instance's address, or empty if it has been deregistered.
    pub address: String,
    /// The number of slots.
    pub slots: u32,
    /// The highest epoch among them.
    pub epoch_max: u64,
}

/// Returns the owner of each slot, or `None` if the service is not owned.
pub fn describe(registry: &State, service: &Service) -> Option<DescribeSlotsResponse> {
    let wanted = service.slot_settings()?;
    let table = registry.slot_table(&service.record().namespace, &service.record().name);
    let settings = table.map_or(wanted, SlotSettings::of_table);
    let owner = |slot: u32| {
        let record = table.map_or_else(SlotRecord::default, |table| table.slots[slot as usize]);
        let state = match record.phase() {
            _ if record.epoch == 0 => SlotState::Unassigned,
            SlotPhase::Active => SlotState::Active,
            SlotPhase::Releasing => SlotState::Releasing,
            SlotPhase::Revoked => SlotState::Revoked,
        };
        let address = registry.instance(InstanceId(record.instance)).map(|it| it.address.clone()).unwrap_or_default();
        SlotOwner { slot, state: state.into(), instance: record.instance, address, epoch: current_epoch(&record) }
    };
    let slots = (0..settings.slots).map(owner).collect();
    Some(DescribeSlotsResponse { slots_total: settings.slots, serial: settings.serial, slots })
}

/// Counts slots by owner and state.
pub fn summarize(description: &DescribeSlotsResponse) -> SlotSummary {
    let mut summary = SlotSummary::default();
    let mut owners: BTreeMap<u64, OwnerSummary> = BTreeMap::new();
    for slot in &description.slots {
        if slot.state() == SlotState::Unassigned {
            summary.unassigned += 1;
            continue;
        }
        summary.moving += u32::from(slot.state() != SlotState::Active);
        let owner = owners.entry(slot.instance).or_insert_with(|| OwnerSummary {
            instance: slot.instance,
            address: slot.address.clone(),
            ..OwnerSummary::default()
        });
        owner.slots += 1;
        owner.epoch_max = owner.epoch_max.max(slot.epoch);
    }
    SlotSummary { owners: owners.into_values().collect(), ..summary }
}

/// Returns the epochs of an instance's slots, by slot.
pub fn slots_of(table: Option<&SlotTable>, instance: InstanceId) -> BTreeMap<u32, u64> {
    let records = (0..).zip(table.into_iter().flat_map(|table| &table.slots));
    records
        .filter(|(_, record)| record.instance == instance.0)
        .map(|(slot, record)| (slot, current_epoch(record)))
        .collect()
}

/// Returns the difference between two results of [`slots_of`].
pub fn update(before: &BTreeMap<u32, u64>, after: &BTreeMap<u32, u64>, slots_total: u32) -> SlotsUpdate {
    let only_in = |these: &BTreeMap<u32, u64>, others: &BTreeMap<u32, u64>| {
        let differing = these.iter().filter(|(slot, epoch)| others.get(slot) != Some(epoch));
        differing.map(|(&slot, &epoch)| SlotEpoch { slot, epoch }).collect()
    };
    SlotsUpdate { slots_total, gained: only_in(after, before), lost: only_in(before, after), heartbeat: false }
}
