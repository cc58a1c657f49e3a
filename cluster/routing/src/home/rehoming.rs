//! Chooses new home nodes for instances whose home is gone, or in another zone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_cluster_base::hashing::rendezvous_score;
use weft_cluster_base::ids::{InstanceId, NodeId};
use weft_cluster_registry::view::{ClusterView, MemberState};
use weft_proto::internal::v1::{InstanceRecord, NodeRecord, Rehomed};
use xxhash_rust::xxh3::xxh3_64;

/// How long a home node that gossip has never seen keeps its instances. It may be restarting.
const UNMET_AFTER: Duration = Duration::from_secs(10);

/// The instances of each home.
#[derive(Debug, Default)]
pub struct Homes {
    instances: BTreeMap<NodeId, BTreeSet<InstanceId>>,
    /// When each home was first found missing from gossip.
    unmet: BTreeMap<NodeId, Instant>,
}

impl Homes {
    /// Records that an instance was added, moved or removed.
    pub fn moved(&mut self, id: InstanceId, from: Option<NodeId>, to: Option<NodeId>) {
        if from == to {
            return;
        }
        if let Some(from) = from
            && let Some(held) = self.instances.get_mut(&from)
        {
            held.remove(&id);
            if held.is_empty() {
                self.instances.remove(&from);
            }
        }
        if let Some(to) = to {
            self.instances.entry(to).or_default().insert(id);
        }
    }

    /// The instances of a home.
    pub fn of(&self, home: NodeId) -> impl Iterator<Item = InstanceId> {
        self.instances.get(&home).into_iter().flatten().copied()
    }

    /// Returns the homes whose instances must move: those that are down, have left, are draining, were removed, or stay
    /// unknown to gossip.
    pub fn ended(&mut self, now: Instant, view: &ClusterView) -> Vec<NodeId> {
        let Homes { instances, unmet } = self;
        unmet.retain(|home, _| instances.contains_key(home) && !view.members.contains_key(home));
        let mut has_ended = |home: &NodeId| match view.members.get(home).map(|member| member.state) {
            _ if view.registry.drains(*home) => true,
            _ if *home == view.me => false,
            Some(MemberState::Alive | MemberState::Suspect) => false,
            Some(MemberState::Down | MemberState::Left) => true,
            None if view.registry.node(*home).is_none() => true,
            None => now.saturating_duration_since(*unmet.entry(*home).or_insert(now)) >= UNMET_AFTER,
        };
        instances.keys().copied().filter(|home| has_ended(home)).collect()
    }
}

/// Chooses new homes for the instances of `from` by rendezvous hashing over the usable nodes, preferring the instance's
/// zone. Edge nodes are a last resort, because all callers would need links to them. Omits instances for which there is
/// no node.
pub fn rehome<'a>(
    view: &ClusterView,
    from: NodeId,
    instances: impl Iterator<Item = &'a InstanceRecord>,
) -> Vec<Rehomed> {
    let fits = |node: &&NodeRecord| node.id != from.0 && can_be_home(view, node);
    let (edges, others): (Vec<&NodeRecord>, Vec<_>) = view.registry.nodes().filter(fits).partition(|node| node.edge);
    let live = if others.is_empty() { edges } else { others };
    let live: Vec<(u64, &str)> = live.iter().map(|node| (node.id, node.zone.as_str())).collect();
    let successor = |instance: &InstanceRecord| {
        let near = live.iter().filter(|(_, zone)| *zone == instance.zone);
        let best = near.max_by_key(|(node, _)| rendezvous_score(instance.id, *node));
        best.or_else(|| live.iter().max_by_key(|(node, _)| rendezvous_score(instance.id, *node))).map(|(node, _)| *node)
    };
    instances.filter_map(|instance| Some(Rehomed { id: instance.id, home: successor(instance)? })).collect()
}

fn can_be_home(view: &ClusterView, node: &NodeRecord) -> bool {
    let id = NodeId(node.id);
    !node.draining && view.usable(id) && !view.is_stopping(id)
}

/// Returns the instances that this node should take over, because they are in its zone and their home is not.
pub fn displaced(view: &ClusterView) -> Vec<Arc<InstanceRecord>> {
    let Some(me) = view.registry.node(view.me).filter(|me| !me.zone.is_empty()) else { return Vec::new() };
    let fits = |node: &&NodeRecord| node.zone == me.zone && can_be_home(view, node);
    let near: Vec<&NodeRecord> = view.registry.nodes().filter(fits).collect();
    let is_chosen = |instance: &InstanceRecord| {
        let best = near.iter().max_by_key(|node| (!node.edge, rendezvous_score(instance.id, node.id)));
        best.is_some_and(|node| node.id == me.id)
    };
    let is_displaced = |instance: &InstanceRecord| {
        instance.zone == me.zone && view.registry.node(NodeId(instance.home)).is_some_and(|home| home.zone != me.zone)
    };
    view.registry.instances().filter(|instance| is_displaced(instance) && is_chosen(instance)).cloned().collect()
}

/// Returns the home of an instance that registers at this node: this node, unless it is draining and another is usable.
pub fn home_of(view: &ClusterView, instance: &InstanceRecord) -> NodeId {
    if view.registry.drains(view.me) { elsewhere(view, view.me, instance) } else { view.me }
}

/// Returns the home of an instance that is not tied to a node: any usable one, preferably in its zone.
pub fn home_anywhere(view: &ClusterView, instance: &InstanceRecord) -> NodeId {
    elsewhere(view, NodeId(0), instance)
}

fn elsewhere(view: &ClusterView, not_at: NodeId, instance: &InstanceRecord) -> NodeId {
    // The instance has no ID yet. Hashing its address keeps the choice stable across registrations.
    let named = InstanceRecord { id: xxh3_64(instance.address.as_bytes()), ..instance.clone() };
    rehome(view, not_at, [&named].into_iter()).first().map_or(view.me, |rehomed| NodeId(rehomed.home))
}

#[cfg(test)]
mod tests {
    use weft_cluster_base::ids::Generation;
    use weft_cluster_base::testing;
    use weft_cluster_registry::registry::State;
    use weft_cluster_registry::view::Member;
    use weft_proto::internal::v1::{NodeRecord, RegistryState};

    use super::*;

    fn view(nodes: &[(u64, &str, MemberState)]) -> ClusterView {
        let record = |(id, zone, _): &(u64, &str, MemberState)| NodeRecord {
            id: *id,
            name: format!("n{id}"),
            zone: (*zone).to_owned(),
            ..Default::default()
        };
        let member = |(id, zone, state): &(u64, &str, MemberState)| Member {
            id: NodeId(*id),
            name: format!("n{id}"),
            zone: (*zone).to_owned(),
            generation: Generation(1),
            client_address: String::new(),
            peer_address: String::new(),
            version: String::new(),
            disk_full: false,
            replicas_fenced: 0,
            state: *state,
        };
        let registry = RegistryState {
            cluster_id: 1,
            shards_total: 1,
            nodes: nodes.iter().map(record).collect(),
            ..Default::default()
        };
        ClusterView {
            me: NodeId(1),
            registry: Arc::new(State::from_proto(registry).expect("a good state")),
            registry_leader: None,
            members: nodes.iter().map(member).map(|member| (member.id, member)).collect(),
            owners: BTreeMap::new(),
            cut_off: Default::default(),
            enforces_access: false,
            audit_topic: Default::default(),
            as_of: Default::default(),
            health: Default::default(),
        }
    }

    fn instance(id: u64, zone: &str) -> InstanceRecord {
        InstanceRecord { id, home: 9, zone: zone.into(), ..Default::default() }
    }

    #[test]
    fn instances_go_to_live_nodes_of_their_zone_or_else_to_any() {
        use MemberState::{Alive, Down, Suspect};
        let view = view(&[(1, "a", Alive), (2, "a", Alive), (3, "b", Suspect), (4, "c", Alive), (9, "b", Down)]);
        let instances: Vec<_> = (1..=300).map(|id| instance(id, ["a", "b", "c"][id as usize % 3])).collect();
        let rehomed = rehome(&view, NodeId(9), instances.iter());
        assert_eq!(rehomed.len(), 300);
        let mut counts = BTreeMap::new();
        for (instance, rehomed) in instances.iter().zip(&rehomed) {
            let fits: &[u64] = match instance.zone.as_str() {
                "a" => &[1, 2],
                "c" => &[4],
                _ => &[1, 2, 4],
            };
            assert!(fits.contains(&rehomed.home), "{instance:?} to {rehomed:?}");
            *counts.entry((instance.zone.clone(), rehomed.home)).or_insert(0) += 1;
        }
        for ((zone, home), count) in counts {
            let fair = match zone.as_str() {
                "a" => 50,
                "c" => 100,
                _ => 33,
            };
            assert!(count > fair / 2 && count < fair * 2, "{count} of zone {zone} went to {home}");
        }
        assert!(rehome(&view, NodeId(9), [].into_iter()).is_empty());
    }

    #[test]
    fn a_drained_home_gives_its_instances_away_and_gets_none() {
        use MemberState::{Alive, Down};
        let drained = |nodes: &[(u64, &str, MemberState)], which: &[u64]| {
            let mut view = view(nodes);
            let mut state = view.registry.to_proto();
            state.nodes.iter_mut().for_each(|node| node.draining = which.contains(&node.id));
            view.registry = Arc::new(State::from_proto(state).expect("a good state"));
            view
        };
        let nodes = [(1, "a", Alive), (2, "a", Alive), (3, "b", Alive), (4, "b", Down)];
        let view = drained(&nodes, &[1, 3]);
        let mut homes = Homes::default();
        (1..=4).for_each(|node| homes.moved(InstanceId(node), None, Some(NodeId(node))));
        assert_eq!(homes.ended(testing::origin(), &view), [1, 3, 4].map(NodeId), "also this node itself");
        let instance = InstanceRecord { address: "h:1".into(), zone: "b".into(), ..Default::default() };
        assert_eq!(rehome(&view, NodeId(4), [&instance].into_iter())[0].home, 2, "not to one that is drained");
        assert_eq!(home_of(&view, &instance), NodeId(2));
        assert_eq!(home_of(&drained(&nodes, &[2]), &instance), NodeId(1));
        assert_eq!(home_of(&drained(&nodes[..1], &[1]), &instance), NodeId(1), "there is no other");
        assert_eq!(home_anywhere(&drained(&nodes, &[]), &instance), NodeId(3), "the live node of its zone");
        assert_eq!(home_anywhere(&view, &instance), NodeId(2));
    }

    #[test]
    fn a_stopping_node_gets_no_instances_until_it_has_restarted() {
        use MemberState::{Alive, Down};
        let mut view = view(&[(1, "a", Alive), (2, "b", Alive), (9, "b", Down)]);
        let instance = instance(5, "b");
        view.health.stopping.insert(NodeId(2), Generation(1));
        assert_eq!(rehome(&view, NodeId(9), [&instance].into_iter())[0].home, 1);
        assert_eq!(home_anywhere(&view, &instance), NodeId(1));

        view.members.get_mut(&NodeId(2)).expect("a member").generation = Generation(2);
        assert_eq!(home_anywhere(&view, &instance), NodeId(2));
    }

    #[test]
    fn edge_nodes_get_instances_only_as_a_last_resort() {
        use MemberState::{Alive, Down};
        for (other, home) in [(Alive, 2), (Down, 1)] {
            let mut view = view(&[(1, "a", Alive), (2, "b", other), (9, "a", Down)]);
            let mut state = view.registry.to_proto();
            state.nodes[0].edge = true;
            view.registry = Arc::new(State::from_proto(state).expect("a good state"));
            assert_eq!(rehome(&view, NodeId(9), [&instance(5, "a")].into_iter())[0].home, home);
        }
    }

    #[test]
    fn a_node_that_comes_moves_nothing_between_the_others() {
        use MemberState::Alive;
        let three = view(&[(1, "a", Alive), (2, "a", Alive), (3, "a", Alive)]);
        let four = view(&[(1, "a", Alive), (2, "a", Alive), (3, "a", Alive), (4, "a", Alive)]);
        let instances: Vec<_> = (1..=200).map(|id| instance(id, "a")).collect();
        let before = rehome(&three, NodeId(9), instances.iter());
        let after = rehome(&four, NodeId(9), instances.iter());
        assert!(before.iter().zip(&after).all(|(before, after)| before == after || after.home == 4));
    }

    #[test]
    fn homes_that_are_down_or_left_or_unknown_are_dead() {
        use MemberState::{Alive, Down, Left, Suspect};
        let mut view = view(&[
            (1, "a", Down),
            (2, "a", Alive),
            (3, "a", Suspect),
            (4, "a", Down),
            (5, "a", Left),
            (6, "a", Alive),
        ]);
        // The registry knows node 6, but gossip has not seen it. Node 7 is unknown to both.
        view.members.remove(&NodeId(6));
        let mut homes = Homes::default();
        for node in 1..=7 {
            homes.moved(InstanceId(node), None, Some(NodeId(node)));
            homes.moved(InstanceId(node + 10), None, Some(NodeId(node)));
        }
        let start = testing::origin();
        let dead = [4, 5, 7].map(NodeId);
        assert_eq!(homes.ended(start, &view), dead);
        assert_eq!(homes.ended(start + UNMET_AFTER / 2, &view), dead);
        assert_eq!(homes.ended(start + UNMET_AFTER, &view), [4, 5, 6, 7].map(NodeId));
        assert_eq!(homes.of(NodeId(4)).collect::<Vec<_>>(), [InstanceId(4), InstanceId(14)]);
        homes.moved(InstanceId(4), Some(NodeId(4)), Some(NodeId(2)));
        homes.moved(InstanceId(14), Some(NodeId(4)), None);
        assert_eq!(homes.ended(start + UNMET_AFTER, &view), [5, 6, 7].map(NodeId));
    }
}
