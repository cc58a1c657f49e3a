//! Tests with five core nodes and three hundred edge nodes.

use std::sync::Arc;

use weft_cluster_base::testing::origin;
use weft_cluster_membership::link::{Effect, Input, LinkSample, Liveness, Verdict};
use weft_proto::internal::v1::RegistryState;

use super::*;

const CORES: u64 = 5;
const EDGES: u64 = 300;

/// The record of an edge node that follows another one, or itself.
fn edge(id: u64, follows: u64) -> NodeRecord {
    NodeRecord { id, name: format!("n{id}"), generation: 1, edge: true, follows, ..Default::default() }
}

/// Returns the view of node `me`, in which `follows` gives the node that each edge node follows, and the nodes in
/// `down` are down.
fn view(me: u64, follows: impl Fn(u64) -> u64, down: &[u64]) -> ClusterView {
    let node = |id| match id {
        1..=CORES => NodeRecord { edge: false, ..edge(id, 0) },
        _ => edge(id, follows(id)),
    };
    let state = RegistryState {
        cluster_id: 1,
        shards_total: 1,
        nodes: (1..=CORES + EDGES).map(node).collect(),
        ..Default::default()
    };
    let registry = State::from_proto(state).expect("a good state");
    let met = (1..=CORES).map(|id| {
        let state = if down.contains(&id) { MemberState::Down } else { MemberState::Alive };
        (NodeId(id), Member { state, ..registered(&node(id)) })
    });
    ClusterView {
        members: members(&met.collect(), &BTreeMap::new(), &registry),
        registry: Arc::new(registry),
        ..ClusterView::empty(NodeId(me))
    }
}

/// Returns the node that each edge node follows while these nodes are down.
fn sources(down: &[u64]) -> BTreeMap<u64, u64> {
    let seen = view(0, |_| 1, down);
    let source = |me| source(&ClusterView { me: NodeId(me), ..seen.clone() }, 0).expect("there are others").0;
    (CORES + 1..=CORES + EDGES).map(|me| (me, source(me))).collect()
}

fn shares(sources: &BTreeMap<u64, u64>) -> BTreeMap<u64, u64> {
    let mut shares = BTreeMap::new();
    sources.values().for_each(|source| *shares.entry(*source).or_default() += 1);
    shares
}

/// Pings that each end of a link sends in a minute while only the registry's watch runs on it.
fn pings_in_a_minute() -> [u64; 2] {
    let start = origin();
    let ms = Duration::from_millis;
    let mut ends = [0, 1].map(|_| Liveness::new(start, ms(200), ms(600), false).on_demand(ms(60_000), 5));
    let mut pings = [0, 0];
    let mut datagrams = 0;
    let mut effects = Vec::new();
    loop {
        let end = usize::from(ends[1].next_deadline() < ends[0].next_deadline());
        let now = ends[end].next_deadline();
        if now > start + ms(60_000) {
            return pings;
        }
        let sight = LinkSample { datagrams, rtt: ms(1), status: Verdict::Up, retired: false, idle: false, calm: true };
        ends[end].handle(now, Input::Check(sight), &mut effects);
        for effect in effects.drain(..) {
            assert_eq!(effect, Effect::Ping, "no peer is suspected");
            // The ping reaches the other end, and its acknowledgement reaches this one.
            (pings[end], datagrams) = (pings[end] + 1, datagrams + 1);
        }
    }
}

#[test]
fn three_hundred_edge_nodes_have_a_link_each_and_few_pings() {
    let links = shares(&sources(&[]));
    assert_eq!(links.keys().copied().collect::<Vec<_>>(), (1..=CORES).collect::<Vec<_>>(), "none follows an edge node");
    assert_eq!(links.values().sum::<u64>(), EDGES, "each has one link");
    assert!(links.values().all(|links| (30..=90).contains(links)), "{links:?}");
    let pings = pings_in_a_minute();
    assert!(pings.iter().all(|pings| (10..=30).contains(pings)), "{pings:?}");
    for (core, links) in links {
        let a_second = links * pings[0] / 60;
        assert!(a_second <= 45, "{core} sends {a_second} pings a second over {links} links");
    }
}

#[test]
fn only_the_followers_of_a_dead_node_switch() {
    let before = sources(&[]);
    let after = sources(&[2]);
    assert!(before.iter().all(|(edge, source)| *source == 2 || after[edge] == *source));
    let orphans = after.iter().filter(|(edge, _)| before[*edge] == 2).map(|(edge, source)| (*edge, *source)).collect();
    let orphans = shares(&orphans);
    assert!(orphans.len() == 4 && !orphans.contains_key(&2), "{orphans:?}");
    let alone = view(9, |_| 1, &[1, 2, 3, 4, 5]);
    let lost = view(9, |_| 1, &[1, 3, 4]);
    assert_eq!(source(&alone, 0), None);
    assert_ne!(source(&lost, 0), source(&lost, 1), "the next turn is another's");
    assert_eq!(source(&lost, 0), source(&lost, 2));
    for (drained, other) in [(2, 5), (5, 2)] {
        let mut state = lost.registry.to_proto();
        state.nodes.iter_mut().for_each(|node| node.draining = node.id == drained);
        let registry = Arc::new(State::from_proto(state).expect("a good state"));
        let mut seen = ClusterView { registry, ..lost.clone() };
        assert_eq!(source(&seen, 0), Some(NodeId(other)));
        seen.members.remove(&NodeId(other));
        assert_eq!(source(&seen, 0), Some(NodeId(drained)), "no other node is usable");
    }
}

#[test]
fn the_followed_node_or_the_leader_reports_a_lost_edge_node() {
    let start = origin();
    let soon = start + MISSED_MAX / 2;
    let late = start + MISSED_MAX;
    let follows = |id| if id == 6 { 1 } else { 2 };
    let all: BTreeSet<NodeId> = [NodeId(6)].into();
    let lost = |followed, nodes: Vec<u64>| vec![EdgesLost { followed, nodes }];

    let mut missed = MissingEdges::default();
    let seen = view(1, follows, &[]);
    assert_eq!(missed.gone(start, &seen, &all, true), []);
    assert_eq!(missed.gone(late, &seen, &all, true), []);
    // The edge node has lost its stream, and may be about to open another, here or elsewhere.
    let none = BTreeSet::new();
    assert_eq!(missed.gone(start, &seen, &none, false), []);
    assert_eq!(missed.gone(soon, &seen, &none, false), []);
    assert_eq!(missed.gone(late, &seen, &none, false), lost(1, vec![6]));
    assert_eq!(missed.gone(late, &seen, &all, false), []);
    assert_eq!(missed.gone(late, &seen, &none, false), [], "its return restarts the timeout");
    let mut dead = seen.clone();
    dead.members.get_mut(&NodeId(6)).expect("it is a member").state = MemberState::Down;
    assert_eq!(missed.gone(late, &dead, &all, false), lost(1, vec![6]), "a dead node is reported immediately");

    // Node 2 has died. As far as the leader knows, so have its followers.
    let mut missed = MissingEdges::default();
    let seen = view(1, follows, &[2]);
    assert_eq!(missed.gone(start, &seen, &all, false), []);
    assert_eq!(missed.gone(late, &seen, &all, true), [], "the timeout starts with the leadership");
    assert_eq!(missed.gone(late + MISSED_MAX, &seen, &all, false), [], "only the leader reports them");
    assert_eq!(missed.gone(late + MISSED_MAX, &seen, &all, true), []);
    let reported = missed.gone(late + MISSED_MAX * 2, &seen, &all, true);
    assert_eq!(reported, lost(2, (7..=CORES + EDGES).collect()));
}

#[test]
fn edge_nodes_receive_members_and_owners() {
    let mut seen = view(1, |id| id % 2, &[4]);
    assert_eq!(seen.members.len() as u64, CORES + EDGES);
    assert!(seen.usable(NodeId(7)) && seen.down(NodeId(8)), "the registry knows which edge nodes are there");
    let owner = Owner { node: NodeId(3), epoch: Epoch(7) };
    seen.owners.insert(ShardId(0), owner);
    seen.registry_leader = Some(NodeId(2));
    assert_eq!(news(&seen).registry_leader, 2);
    seen.members.get_mut(&NodeId(5)).expect("it is a member").state = MemberState::Suspect;
    let (members, owners) = parse_news(news(&seen));
    assert_eq!(owners, [(ShardId(0), owner)]);
    let states: Vec<MemberState> = members.values().map(|member| member.state).collect();
    let alive = MemberState::Alive;
    assert_eq!(states, [alive, alive, alive, MemberState::Down, alive], "the edge node may still reach a suspect node");
    assert_eq!(members[&NodeId(2)], seen.members[&NodeId(2)]);
}

/// The node has just become an edge node, and is being drained.
#[test]
fn an_edge_node_that_holds_replicas_is_seen_by_gossip() {
    let state = RegistryState { nodes: vec![edge(6, 6), edge(7, 1)], ..Default::default() };
    let registry = State::from_proto(state).expect("a good state");
    let down = |id| (NodeId(id), Member { state: MemberState::Down, ..registered(&edge(id, id)) });
    // Gossip remembers that node 7 has taken part, too.
    let all = members(&[down(6), down(7)].into(), &BTreeMap::new(), &registry);
    let states = all.values().map(|member| member.state).collect::<Vec<_>>();
    assert_eq!(states, [MemberState::Down, MemberState::Alive]);
    let view = ClusterView { members: all, registry: Arc::new(registry), ..ClusterView::empty(NodeId(1)) };
    assert_eq!(news(&view).nodes.iter().map(|node| node.id).collect::<Vec<_>>(), [6], "it may own shards");
    let mut missed = MissingEdges::default();
    let followers = [NodeId(7)].into();
    assert_eq!(missed.gone(origin(), &view, &followers, true), []);
    let lost = missed.gone(origin() + MISSED_MAX, &view, &followers, true);
    assert_eq!(lost, [EdgesLost { followed: 6, nodes: vec![6] }]);
}
