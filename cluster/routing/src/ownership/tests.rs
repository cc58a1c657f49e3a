//! A registry with one owned service, shared by the ownership tests.

mod gate;
mod handoff;
mod model;
mod planner;
mod registry;

use std::sync::Arc;
use std::time::Instant;

use weft_cluster_base::SERVING_LEVEL_MIN;
use weft_cluster_base::ids::{Generation, LogPosition, NodeId};
use weft_cluster_base::testing;
use weft_cluster_registry::registry::{DRAIN_TIMEOUT_DEFAULT as DRAIN_TIMEOUT, State, command};
use weft_cluster_registry::view::{ClusterView, Member, MemberState};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{
    Bootstrap, ConfigureService, InstanceRecord, NodeRecord, PutInstance, RegisterNode, RegistryEntry, RemoveInstance,
    SlotRecord, SlotRoute,
};
use weft_proto::v1::{Balance, KeyOwnership, Policy};

use super::{SlotPlanner, slot_of};

const SERVICE: &str = "shop.Cart";
const NODES: [u64; 3] = [1, 2, 3];

/// A registry of three nodes, whose first processes have start 1.
struct TestRegistry {
    state: Arc<State>,
    log_time_ms: i64,
}

impl TestRegistry {
    fn new() -> TestRegistry {
        TestRegistry::at_level(SERVING_LEVEL_MIN)
    }

    fn at_level(level: u32) -> TestRegistry {
        let nodes = NODES.map(|id| NodeRecord { registry_replica_id: id, ..node(id, 1) }).to_vec();
        let mut registry = TestRegistry { state: Arc::default(), log_time_ms: 1_000 };
        registry.commit(Command::Bootstrap(Bootstrap { cluster_id: 7, shards: 1, replication: 1, nodes, level }));
        registry
    }

    /// Returns a registry whose serial service has these slots, all assigned to instance 1 at node 1.
    fn owned(slots: u32) -> TestRegistry {
        TestRegistry::owned_at_level(SERVING_LEVEL_MIN, slots)
    }

    fn owned_at_level(level: u32, slots: u32) -> TestRegistry {
        let mut registry = TestRegistry::at_level(level);
        registry.commit(register(1, 1, 100));
        registry.commit(configure(slots, true));
        registry.plan(&mut SlotPlanner::default(), testing::origin(), &[]);
        registry
    }

    fn apply(&mut self, proposed: Command) -> Outcome {
        let index = self.state.applied().map_or(1, |at| at.index + 1);
        let entry = RegistryEntry { log_time_ms: self.log_time_ms, command: Some(command(proposed)) };
        let applied = Arc::make_mut(&mut self.state).apply(LogPosition { term: 1, index }, &entry);
        applied.outcome.expect("every command has an outcome")
    }

    #[track_caller]
    fn commit(&mut self, proposed: Command) {
        let outcome = self.apply(proposed);
        assert!(!matches!(outcome, Outcome::Error(_)), "{outcome:?}");
    }

    /// Commits one round of the planner's changes, and returns its notes.
    fn plan(&mut self, planner: &mut SlotPlanner, now: Instant, impaired: &[(u64, MemberState)]) -> Vec<String> {
        let mut notes = Vec::new();
        for change in planner.plan(now, &view(&self.state, impaired)) {
            self.commit(change.command);
            notes.extend(change.notes);
        }
        notes
    }

    fn slots(&self) -> Vec<SlotRecord> {
        self.state.slot_table("", SERVICE).map_or_else(Vec::new, |table| table.slots.clone())
    }

    fn route(&self, key: u64) -> SlotRoute {
        let slots = self.slots();
        let slot = slot_of(key, slots.len() as u32);
        SlotRoute { slot, epoch: slots[slot as usize].epoch, key, arrival: None }
    }
}

fn node(id: u64, start: u64) -> NodeRecord {
    NodeRecord {
        id,
        name: format!("n{id}"),
        level_max: SERVING_LEVEL_MIN,
        generation: start,
        start,
        ..NodeRecord::default()
    }
}

fn restart(id: u64, start: u64) -> Command {
    Command::RegisterNode(RegisterNode { node: Some(node(id, start)) })
}

fn register(port: u16, home: u64, weight: u32) -> Command {
    let address = format!("cart:{port}");
    let instance = InstanceRecord { home, address, weight, healthy: true, ..InstanceRecord::default() };
    Command::PutInstance(PutInstance { service: SERVICE.into(), instance: Some(instance), ..PutInstance::default() })
}

fn deregister(id: u64) -> Command {
    Command::RemoveInstance(RemoveInstance { id, ..RemoveInstance::default() })
}

fn configure(slots: u32, serial: bool) -> Command {
    let policy = Policy { ownership: Some(KeyOwnership { slots, serial, drain_timeout_ms: 0 }), ..Policy::default() };
    set_balance(Balance::Owned, vec![policy])
}

fn disown() -> Command {
    set_balance(Balance::LeastRequest, Vec::new())
}

fn set_balance(balance: Balance, policies: Vec<Policy>) -> Command {
    Command::ConfigureService(ConfigureService {
        service: SERVICE.into(),
        balance: balance.into(),
        policies,
        set_policies: true,
        ..ConfigureService::default()
    })
}

/// Returns the view of node 3, to which all nodes but the `impaired` ones are alive.
fn view(registry: &Arc<State>, impaired: &[(u64, MemberState)]) -> Arc<ClusterView> {
    let member = |id: u64| Member {
        id: NodeId(id),
        name: format!("n{id}"),
        zone: String::new(),
        generation: Generation(1),
        client_address: String::new(),
        peer_address: String::new(),
        version: String::new(),
        disk_full: false,
        replicas_fenced: 0,
        state: impaired.iter().find(|(node, _)| *node == id).map_or(MemberState::Alive, |(_, state)| *state),
    };
    let members = NODES.map(|id| (NodeId(id), member(id))).into();
    Arc::new(ClusterView { registry: registry.clone(), members, ..ClusterView::empty(NodeId(3)) })
}
