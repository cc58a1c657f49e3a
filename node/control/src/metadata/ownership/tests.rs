//! Describes and watches the slots of a service in an in-process registry.

use weft_cluster_base::ids::NodeId;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{
    Bootstrap, ConfigureService, MoveSlots, NodeRecord, PutInstance, ReleaseSlots, ReleasedSlot, RemoveInstance,
    SlotMove,
};
use weft_proto::v1::{Balance, SlotEpoch, SlotState, SlotsUpdate};

use super::*;
use crate::metadata::testing::{FakeRegistry, record};

const SERVICE: &str = "shop.Cart";

fn registry_with_instance() -> (Arc<FakeRegistry>, OwnershipAdmin) {
    let registry = FakeRegistry::new(ClusterView::empty(NodeId(1)));
    let nodes = vec![NodeRecord { level_max: 3, ..record(1) }];
    registry.run(Command::Bootstrap(Bootstrap { cluster_id: 9, shards: 1, replication: 1, nodes, level: 3 }));
    let instance = Some(InstanceRecord { home: 1, address: "cart:80".into(), healthy: true, ..Default::default() });
    registry.run(Command::PutInstance(PutInstance { service: SERVICE.into(), instance, ..Default::default() }));
    let admin = OwnershipAdmin::new(registry.store());
    (registry, admin)
}

/// Makes the service owned, and assigns one slot to its instance.
fn assign(registry: &FakeRegistry, slot: u32) -> SlotEpoch {
    let balance = Balance::Owned.into();
    registry.run(Command::ConfigureService(ConfigureService {
        service: SERVICE.into(),
        balance,
        ..Default::default()
    }));
    let moves = vec![SlotMove { slot, successor: 1, ..SlotMove::default() }];
    registry.run(Command::MoveSlots(MoveSlots { service: SERVICE.into(), moves, ..MoveSlots::default() }));
    SlotEpoch { slot, epoch: registry.state.lock().slot_epoch() }
}

fn release(registry: &FakeRegistry, SlotEpoch { slot, epoch }: SlotEpoch) -> SlotEpoch {
    let slots = vec![ReleasedSlot { slot, epoch }];
    registry.run(Command::ReleaseSlots(ReleaseSlots { service: SERVICE.into(), slots, ..ReleaseSlots::default() }));
    SlotEpoch { slot, epoch: registry.state.lock().slot_epoch() }
}

#[tokio::test]
async fn describes_all_slots_or_that_of_a_key() {
    let (registry, admin) = registry_with_instance();
    let mut request = v1::DescribeSlotsRequest { service: SERVICE.into(), ..Default::default() };
    let rejection = admin.describe(&Caller::anonymous(), &request).await.expect_err("the service is not owned");
    assert!(rejection.message.contains("--balance owned"), "{}", rejection.message);

    let SlotEpoch { slot, epoch } = assign(&registry, slot_of(key_hash(b"7"), 256));
    let summary = ownership::summarize(&admin.describe(&Caller::anonymous(), &request).await.expect("it is owned"));
    assert_eq!(summary.to_string(), "slots: 1 active, 0 moving, 255 unassigned");
    request.key = Some("7".into());
    let owner = v1::SlotOwner { slot, state: SlotState::Active.into(), instance: 1, address: "cart:80".into(), epoch };
    assert_eq!(admin.describe(&Caller::anonymous(), &request).await.expect("it is owned").slots, [owner]);
}

#[tokio::test]
async fn watch_reports_slots_gained_and_lost_until_the_instance_is_gone() {
    let (registry, admin) = registry_with_instance();
    let request = v1::WatchSlotsRequest { service: SERVICE.into(), address: "cart:80".into(), ..Default::default() };
    let mut updates = admin.watch(Caller::anonymous(), &request).await.expect("the instance exists");
    let update = |gained, lost| Some(Ok(SlotsUpdate { slots_total: 256, gained, lost, heartbeat: false }));
    assert_eq!(updates.next().await, Some(Ok(SlotsUpdate::default())));

    let first = assign(&registry, 3);
    assert_eq!(updates.next().await, update(vec![first], vec![]));
    let second = release(&registry, first);
    assert_eq!(updates.next().await, update(vec![second], vec![first]));
    registry.run(Command::RemoveInstance(RemoveInstance { id: 1, ..RemoveInstance::default() }));
    release(&registry, second);
    assert_eq!(updates.next().await, update(vec![], vec![second]));
    assert_eq!(updates.next().await, None);
    let rejection = admin.watch(Caller::anonymous(), &request).await.err();
    assert_eq!(rejection.map(|error| error.code()), Some(ErrorCode::NotFound));
}

#[tokio::test]
async fn watch_ends_when_its_caller_loses_permission() {
    let (registry, admin) = registry_with_instance();
    let request = v1::WatchSlotsRequest { instance: 1, ..Default::default() };
    let mut updates = admin.watch(Caller::anonymous(), &request).await.expect("access is not enforced");
    assert!(matches!(updates.next().await, Some(Ok(_))));
    registry.change(|view| view.enforces_access = true);
    assert!(matches!(updates.next().await, Some(Err(error)) if weft_auth::is_refusal(&error)));
    assert!(admin.watch(Caller::anonymous(), &request).await.is_err());
}
