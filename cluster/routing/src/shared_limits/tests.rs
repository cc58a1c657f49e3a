//! Tests of nodes that share a limit, in simulated time.

use std::sync::Arc;

use proptest::prelude::*;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{Generation, NodeId};
use weft_cluster_base::testing::origin;
use weft_cluster_registry::registry::State;
use weft_cluster_registry::view::{Member, MemberState};
use weft_proto::internal::v1::{NodeRecord, QuotaRecord, RegistryState};
use weft_proto::v1::Quota;

use super::coordinator::{DEMANDS_MAX, fair_share};
use super::share::{GRANT_LIFETIME, IDLE_AFTER};
use super::*;
use crate::quota;

const NODES: usize = 3;
const CONNECTIONS_MAX: u32 = 30;

/// Returns node 1's view of three voters and a connection quota for the namespace `shop`.
fn view(down: &[u64]) -> ClusterView {
    let ids = 1..=NODES as u64;
    let node = |id| NodeRecord { id, name: format!("n{id}"), registry_replica_id: id, ..NodeRecord::default() };
    let quota = Quota { namespace: "shop".into(), connections_max: CONNECTIONS_MAX, ..Quota::default() };
    let state = RegistryState {
        cluster_id: 1,
        shards_total: 1,
        nodes: ids.clone().map(node).collect(),
        quotas: vec![QuotaRecord { quota: Some(quota), ..QuotaRecord::default() }],
        ..RegistryState::default()
    };
    let member = |id| Member {
        id: NodeId(id),
        name: format!("n{id}"),
        zone: String::new(),
        generation: Generation(1),
        client_address: String::new(),
        peer_address: String::new(),
        version: String::new(),
        disk_full: false,
        replicas_fenced: 0,
        state: if down.contains(&id) { MemberState::Down } else { MemberState::Alive },
    };
    ClusterView {
        registry: Arc::new(State::from_proto(state).expect("the state is valid")),
        members: ids.map(|id| (NodeId(id), member(id))).collect(),
        ..ClusterView::empty(NodeId(1))
    }
}

struct TestCluster {
    view: ClusterView,
    nodes: [SharedLimits; NODES],
    coordinator: LimitCoordinator,
    /// Whether each node's reports reach the coordinator.
    is_connected: [bool; NODES],
    limit: SharedLimit,
    start: Instant,
    elapsed_ms: u64,
    reports: usize,
}

impl TestCluster {
    fn new(max: u64) -> TestCluster {
        TestCluster {
            view: view(&[]),
            nodes: Default::default(),
            coordinator: LimitCoordinator::default(),
            is_connected: [true; NODES],
            limit: SharedLimit::new(LimitId::of(&["test"]), max).expect("the limit is not 0"),
            start: origin(),
            elapsed_ms: 0,
            reports: 0,
        }
    }

    fn now(&self) -> Instant {
        self.start + Duration::from_millis(self.elapsed_ms)
    }

    /// Advances by a millisecond and exchanges the reports that are due.
    fn step(&mut self) {
        self.elapsed_ms += 1;
        let now = self.now();
        for (index, node) in self.nodes.iter().enumerate() {
            let is_due = (self.elapsed_ms + 70 * index as u64).is_multiple_of(REPORT_INTERVAL.as_millis() as u64);
            if !is_due && node.poll_new(&mut Context::from_waker(Waker::noop())).is_pending() {
                continue;
            }
            let report = node.report(&self.view, if is_due { ReportScope::All } else { ReportScope::New }, now);
            self.reports += report.demands.len();
            let response =
                self.is_connected[index].then(|| self.coordinator.allocate(NodeId(index as u64), &report, now));
            node.apply(&report, response.as_ref(), now);
        }
    }

    fn call(&self, node: usize) -> bool {
        self.nodes[node].take_call(&self.view, &[(self.limit, ())], self.now()).is_ok()
    }

    /// Offers calls per second to each node, evenly spaced. Returns the calls per second that each one admitted.
    fn offer(&mut self, rates: [u64; NODES], duration: Duration) -> [f64; NODES] {
        let mut admitted = [0.0; NODES];
        for ms in 0..duration.as_millis() as u64 {
            for (node, rate) in rates.iter().enumerate() {
                let calls = rate * (ms + 1) / 1_000 - rate * ms / 1_000;
                admitted[node] += (0..calls).filter(|_| self.call(node)).count() as f64;
            }
            self.step();
        }
        admitted.map(|calls| calls / duration.as_secs_f64())
    }
}

const fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

#[track_caller]
fn assert_near(actual: [f64; NODES], expected: [u64; NODES]) {
    let is_near = |(actual, expected): (&f64, u64)| (actual - expected as f64).abs() <= expected as f64 * 0.06;
    assert!(actual.iter().zip(expected).all(is_near), "{actual:?} is not near {expected:?}");
}

#[test]
fn shares_follow_the_demand_within_two_seconds() {
    let mut cluster = TestCluster::new(1_000);
    for (offered, expected) in [
        ([1_200, 0, 0], [1_000, 0, 0]),
        ([5_000, 5_000, 5_000], [333, 333, 333]),
        ([0, 0, 5_000], [0, 0, 1_000]),
        ([100, 400, 5_000], [100, 400, 500]),
        ([700, 100, 100], [700, 100, 100]),
    ] {
        cluster.offer(offered, seconds(2));
        assert_near(cluster.offer(offered, seconds(2)), expected);
    }
}

#[test]
fn traffic_under_the_limit_is_never_rejected() {
    let mut cluster = TestCluster::new(1_000);
    assert_eq!((0..900).filter(|_| cluster.call(0)).count(), 900, "a first burst at one node");
    cluster.offer([0; NODES], seconds(2));
    assert_eq!(cluster.offer([10, 10, 10], seconds(2)), [10.0, 10.0, 10.0]);
    assert_eq!(cluster.offer([10, 900, 10], seconds(3)), [10.0, 900.0, 10.0], "a quiet node becomes busy");
}

/// Sends evenly spaced calls to random nodes for a minute, and returns how many were admitted.
fn admitted_at_random_nodes(limit: u64, calls_per_minute: u64, seed: u64) -> u64 {
    let mut cluster = TestCluster::new(limit);
    let mut rng = weft_common::rng::SeededRng::new(seed);
    let mut admitted = 0;
    for ms in 0..60_000 {
        for _ in calls_per_minute * ms / 60_000..calls_per_minute * (ms + 1) / 60_000 {
            admitted += u64::from(cluster.call(rng.below(NODES as u64) as usize));
        }
        cluster.step();
    }
    admitted
}

#[test]
fn a_client_below_the_limit_can_pick_nodes_at_random() {
    let cases = [(2, 60), (5, 240), (10, 480), (10, 540), (30, 1_500), (100, 5_400)];
    let rejected = cases.map(|(limit, calls)| calls - admitted_at_random_nodes(limit, calls, limit));
    // A long run of calls to one node between two reports can still exhaust its part of the spare calls.
    assert_eq!(rejected, [0, 0, 0, 0, 4, 0]);
}

#[test]
fn a_client_above_the_limit_gains_nothing_by_picking_nodes_at_random() {
    for (limit, calls) in [(1, 180), (10, 720), (10, 3_000), (100, 7_200)] {
        let admitted = admitted_at_random_nodes(limit, calls, limit);
        assert!((limit * 55..=limit * 63 + 3).contains(&admitted), "limit {limit}: {admitted} of {calls}");
    }
}

#[test]
fn a_returned_call_does_not_count() {
    let cluster = TestCluster::new(2);
    for _ in 0..10 {
        assert!(cluster.call(0));
        cluster.nodes[0].return_call(cluster.limit);
    }
    assert_eq!((0..10).filter(|_| cluster.call(0)).count(), 2);
}

#[test]
fn a_limit_below_the_number_of_nodes_holds() {
    let mut cluster = TestCluster::new(1);
    cluster.offer([20; NODES], seconds(2));
    let total: f64 = cluster.offer([20; NODES], seconds(30)).iter().sum();
    assert!((0.9..=1.1).contains(&total), "{total}");
}

#[test]
fn an_isolated_node_falls_back_to_an_equal_share_and_recovers() {
    let mut cluster = TestCluster::new(900);
    cluster.offer([3_000, 0, 0], seconds(2));
    cluster.is_connected[0] = false;
    assert_near(cluster.offer([3_000, 0, 0], GRANT_LIFETIME - seconds(1)), [900, 0, 0]);
    cluster.offer([3_000; NODES], seconds(2));
    assert_near(cluster.offer([3_000; NODES], seconds(1)), [300, 450, 450]);
    cluster.is_connected[0] = true;
    cluster.offer([3_000; NODES], seconds(1));
    assert_near(cluster.offer([3_000; NODES], seconds(1)), [300, 300, 300]);
}

#[test]
fn an_unused_limit_is_neither_reported_nor_kept() {
    let mut cluster = TestCluster::new(100);
    cluster.offer([500; NODES], seconds(1));
    cluster.offer([0; NODES], IDLE_AFTER);
    let reports = cluster.reports;
    cluster.offer([0; NODES], seconds(2));
    assert_eq!(cluster.reports, reports);
    assert_eq!(cluster.nodes.each_ref().map(SharedLimits::shares), [0; NODES]);
}

#[test]
fn waiting_publishers_get_equal_shares_regardless_of_start_order() {
    let mut cluster = TestCluster::new(90_000);
    let mut next_publish = [0, 3, 3].map(|delay| cluster.start + seconds(delay));
    let mut published = [0.0; NODES];
    while cluster.elapsed_ms < 10_000 {
        let now = cluster.now();
        for (node, next) in next_publish.iter_mut().enumerate().filter(|(_, next)| **next <= now) {
            let wait = cluster.nodes[node].take_bytes(&cluster.view, cluster.limit, 1_000, seconds(1), now);
            *next = now + wait.expect("the wait is short");
            published[node] += if cluster.elapsed_ms >= 5_000 { 1_000.0 / 5.0 } else { 0.0 };
        }
        cluster.step();
    }
    assert_near(published, [30_000; NODES]);
}

#[test]
fn the_clients_of_one_node_can_use_the_whole_connection_quota() {
    let mut cluster = TestCluster::new(1);
    let connections: [Connections; NODES] = Default::default();
    let fill = |cluster: &mut TestCluster, node: usize, wanted: usize| {
        let mut opened = Vec::new();
        for _ in 0..1_000 {
            let connection = connections[node].open();
            let caller = Caller { via: connection.via(), ..Caller::anonymous() };
            let connect = || quota::connect(&cluster.nodes[node], &cluster.view, &caller, "shop", cluster.now());
            if opened.len() < wanted && connect().is_ok() {
                opened.push(connection);
            }
            cluster.step();
        }
        opened
    };
    let few = fill(&mut cluster, 0, 2);
    let many = fill(&mut cluster, 1, 100);
    assert_eq!([few.len(), many.len()], [2, 28]);
    cluster.offer([0; NODES], IDLE_AFTER * 2);
    assert!(fill(&mut cluster, 0, 100).is_empty(), "idle connections still count");
    drop(many);
    assert_eq!(fill(&mut cluster, 0, 100).len(), 28);
}

#[test]
fn callers_beyond_the_table_size_share_one_limit() {
    let cluster = TestCluster::new(2);
    let node = &cluster.nodes[0];
    let call = |caller: usize| {
        let limit = cluster.limit.for_caller(&caller.to_string());
        node.take_call(&cluster.view, &[(limit, ())], cluster.start).is_ok()
    };
    assert_eq!((0..CALLER_SHARES_MAX + 50).filter(|caller| call(*caller)).count(), CALLER_SHARES_MAX + 2);
    assert!(call(0), "a known caller keeps its own limit");
    assert_eq!((node.shares(), node.take_overflows()), (CALLER_SHARES_MAX + 1, 50));
}

#[test]
fn the_coordinator_is_the_first_live_voter_of_a_majority() {
    let at_node_3 = |down: &[u64]| coordinator(&ClusterView { me: NodeId(3), ..view(down) });
    assert_eq!(at_node_3(&[]), Some(NodeId(1)));
    assert_eq!(at_node_3(&[1]), Some(NodeId(2)));
    assert_eq!(at_node_3(&[1, 2]), None);
}

#[test]
fn the_coordinator_changes_before_gossip_confirms_a_failure() {
    let at_node = |me, unreachable: &[u64], state| {
        let mut view = ClusterView { me: NodeId(me), ..view(&[]) };
        for node in unreachable.iter().copied().map(NodeId) {
            view.cut_off.insert(node);
            view.members.get_mut(&node).expect("the node is a member").state = state;
        }
        coordinator(&view)
    };
    assert_eq!(at_node(1, &[2, 3], MemberState::Suspect), None, "a minority has no coordinator");
    assert_eq!(at_node(1, &[2], MemberState::Suspect), Some(NodeId(1)));
    assert_eq!(at_node(2, &[1], MemberState::Suspect), Some(NodeId(1)), "one broken link changes nothing");
    assert_eq!(at_node(2, &[1], MemberState::Down), Some(NodeId(2)), "a killed coordinator is replaced");
}

#[test]
fn the_coordinator_tolerates_invalid_and_excessive_reports() {
    let mut coordinator = LimitCoordinator::default();
    let now = origin();
    let demand = |id, demand| LimitDemand { id, limit: 10, demand, taken: Some(1) };
    for (node, invalid) in [(1, f64::NAN), (2, -5.0), (3, f64::INFINITY)] {
        let report = RateSharesRequest { demands: vec![demand(0, invalid)] };
        let shares = coordinator.allocate(NodeId(node), &report, now).shares;
        assert!((0.0..=10.0).contains(&shares[0]), "{invalid}: {shares:?}");
    }
    let report = RateSharesRequest { demands: (0..DEMANDS_MAX as u64).map(|id| demand(id, 1.0)).collect() };
    assert_eq!(coordinator.allocate(NodeId(4), &report, now).shares.len(), DEMANDS_MAX - 3);
    coordinator.allocate(NodeId(4), &RateSharesRequest::default(), now + seconds(1));
    assert_eq!(coordinator.demands(), 0);
}

#[test]
fn limit_ids_do_not_change() {
    let id = LimitId::of(&["service", "default", "shop.Cart", "Get", "*"]);
    weft_fuzz::golden("limit-ids", &[id.0.to_be_bytes(), id.with("billing").0.to_be_bytes()].concat());
    assert_ne!(LimitId::of(&["ab", "c"]), LimitId::of(&["a", "bc"]));
}

proptest! {
    #[test]
    fn shares_add_up_to_the_limit_and_are_fair(
        limit in 1.0..10_000.0_f64,
        demands in prop::collection::vec(prop_oneof![Just(0.0), 0.0..3_000.0_f64], 1..12),
    ) {
        let shares: Vec<f64> = demands.iter().map(|own| fair_share(limit, *own, demands.clone())).collect();
        prop_assert!((shares.iter().sum::<f64>() - limit).abs() < 1e-6);
        for (share, demand) in shares.iter().zip(&demands) {
            prop_assert!(*share >= demand.min(limit / demands.len() as f64) - 1e-6);
        }
    }
}
