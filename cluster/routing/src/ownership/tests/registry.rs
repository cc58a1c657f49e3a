//! Slot tables in the registry: levels, formats, limits and the order of epochs.

use prost::Message;
use weft_cluster_registry::registry::limits::{SLOTS_MAX, SLOTS_TOTAL_MAX};
use weft_proto::internal::v1::{
    MoveSlots, Recover, RegistryState, ReleaseSlots, ReleasedSlot, SlotMove, SlotPhase, SlotTable,
};
use weft_proto::v1::ErrorCode;

use super::*;

fn move_slot(epoch: u64, successor: u64, revoke: bool) -> Command {
    let moves = vec![SlotMove { slot: 0, epoch, successor, revoke }];
    Command::MoveSlots(MoveSlots { namespace: "default".into(), service: SERVICE.into(), moves })
}

fn release(epoch: u64) -> Command {
    let slots = vec![ReleasedSlot { slot: 0, epoch }];
    Command::ReleaseSlots(ReleaseSlots {
        namespace: "default".into(),
        service: SERVICE.into(),
        slots,
        renewed: Vec::new(),
    })
}

fn renew(epoch: u64) -> Command {
    let renewed = vec![ReleasedSlot { slot: 0, epoch }];
    Command::ReleaseSlots(ReleaseSlots { service: SERVICE.into(), renewed, ..ReleaseSlots::default() })
}

fn error_code(outcome: Outcome) -> Option<ErrorCode> {
    if let Outcome::Error(error) = outcome { Some(error.code()) } else { None }
}

#[test]
fn commands_need_level_3() {
    let mut registry = TestRegistry::at_level(2);
    for proposed in [move_slot(0, 1, false), release(1)] {
        assert_eq!(error_code(registry.apply(proposed)), Some(ErrorCode::FeatureLevel));
    }
}

#[test]
fn formats_keep_their_bytes() {
    let phase = SlotPhase::Revoked.into();
    let record = SlotRecord { instance: 1, epoch: 2, home: 3, home_start: 4, phase, successor: 5, renewed_epoch: 0 };
    let table = SlotTable { namespace: "default".into(), service: SERVICE.into(), serial: true, slots: vec![record] };
    let state = RegistryState { slot_tables: vec![table], slot_epoch: 6, ..RegistryState::default() };
    let commands = [move_slot(7, 8, true), release(9)].map(|proposed| command(proposed).encode_to_vec());
    weft_fuzz::golden("registry-slots", &[commands.concat(), state.encode_to_vec()].concat());
}

#[test]
fn renewals_and_arrivals_keep_their_bytes() {
    let record = SlotRecord { renewed_epoch: 1, ..SlotRecord::default() };
    let arrival = Some(weft_proto::internal::v1::CallArrival { clock: 2, at_us: 3, waited_us: 4 });
    let route = SlotRoute { arrival, ..SlotRoute::default() };
    let encoded = [command(renew(5)).encode_to_vec(), record.encode_to_vec(), route.encode_to_vec()];
    weft_fuzz::golden("registry-slots-level-4", &encoded.concat());
}

#[test]
fn a_renewal_needs_level_4_and_raises_the_epoch_of_its_own_assignment_only() {
    assert_eq!(error_code(TestRegistry::owned_at_level(3, 1).apply(renew(1))), Some(ErrorCode::FeatureLevel));
    let mut registry = TestRegistry::owned_at_level(4, 1);
    let first = registry.slots()[0];
    registry.commit(renew(first.epoch));
    let renewed = registry.slots()[0];
    assert!(renewed.renewed_epoch > first.epoch && SlotRecord { renewed_epoch: 0, ..renewed } == first);
    assert_eq!(State::from_proto(registry.state.to_proto()).as_ref(), Ok(&*registry.state));

    registry.commit(release(first.epoch));
    registry.commit(renew(first.epoch));
    assert!(registry.slots()[0].epoch > renewed.renewed_epoch && registry.slots()[0].renewed_epoch == 0);
}

#[test]
fn snapshot_keeps_tables_and_rejects_invalid_ones() {
    let registry = TestRegistry::owned(4);
    let snapshot = registry.state.to_proto();
    assert_eq!(State::from_proto(snapshot.clone()).as_ref(), Ok(&*registry.state));
    let damages: [fn(&mut RegistryState); 3] = [
        |state| state.slot_tables[0].slots.clear(),
        |state| state.slot_tables.push(state.slot_tables[0].clone()),
        |state| state.slot_epoch -= 1,
    ];
    for damage in damages {
        let mut damaged = snapshot.clone();
        damage(&mut damaged);
        assert!(State::from_proto(damaged).is_err());
    }
}

#[test]
fn late_commands_do_not_touch_a_newer_assignment() {
    let mut registry = TestRegistry::owned(1);
    let first = registry.slots()[0].epoch;
    registry.commit(release(first));
    let second = registry.slots();
    assert!(second[0].epoch > first);
    for late in [release(first), move_slot(first, 0, true), move_slot(0, 1, false)] {
        registry.commit(late);
        assert_eq!(registry.slots(), second);
    }
}

#[test]
fn revocation_is_final() {
    let mut registry = TestRegistry::owned(1);
    let epoch = registry.slots()[0].epoch;
    registry.commit(move_slot(epoch, 0, true));
    registry.commit(move_slot(epoch, 1, false));
    assert_eq!((registry.slots()[0].phase(), registry.slots()[0].successor), (SlotPhase::Revoked, 1));
}

#[test]
fn epochs_grow_when_a_service_is_recreated_and_the_clock_goes_back() {
    let mut registry = TestRegistry::owned(1);
    let first = registry.slots()[0].epoch;
    registry.log_time_ms = 0;
    for proposed in [disown(), deregister(1), release(first)] {
        registry.commit(proposed);
    }
    assert!(registry.state.service("", SERVICE).is_none() && !registry.state.has_slot_tables());

    registry.state = Arc::new(State::from_proto(registry.state.to_proto()).expect("a valid snapshot"));
    for proposed in [register(1, 1, 100), configure(1, false), move_slot(0, 2, false)] {
        registry.commit(proposed);
    }
    assert!(registry.slots()[0].epoch > first);
}

#[test]
fn epochs_grow_after_a_recovery_that_loses_entries_and_in_a_new_cluster() {
    let mut lost = TestRegistry::owned(1);
    let survivor = lost.state.clone();
    for _ in 0..50 {
        lost.log_time_ms += 10;
        lost.commit(release(lost.slots()[0].epoch));
    }
    let log_time_ms = lost.log_time_ms + 1;

    let mut recovered = TestRegistry { state: survivor, log_time_ms };
    let recover = Recover { cluster_id: 8, nodes: vec![1], registry: 1, registry_replica_id: 1, ..Recover::default() };
    for proposed in [Command::Recover(recover), restart(1, 2), release(recovered.slots()[0].epoch)] {
        recovered.commit(proposed);
    }
    let mut restored = TestRegistry { log_time_ms, ..TestRegistry::new() };
    for proposed in [register(1, 1, 100), configure(1, true), move_slot(0, 1, false)] {
        restored.commit(proposed);
    }
    for successor in [recovered, restored] {
        assert!(successor.slots()[0].epoch > lost.slots()[0].epoch);
    }
}

#[test]
fn rejects_slots_over_the_clusters_limit() {
    let mut registry = TestRegistry::new();
    let mut create = |number: u32| {
        let Command::ConfigureService(settings) = configure(SLOTS_MAX, false) else { unreachable!() };
        let settings = ConfigureService { service: format!("shop.S{number}"), create: true, ..settings };
        error_code(registry.apply(Command::ConfigureService(settings)))
    };
    let services = SLOTS_TOTAL_MAX / SLOTS_MAX;
    assert!((0..services).all(|number| create(number).is_none()));
    assert_eq!(create(services), Some(ErrorCode::Overloaded));
    assert_eq!(create(0), None, "an existing service can still be configured");
}
