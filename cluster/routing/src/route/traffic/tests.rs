//! Tests of splits, header routes, mirror subsets and zone preference.

use proptest::prelude::*;
use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::policy::{CallTarget, parse_subset, route_matches};
use weft_cluster_registry::registry::State;
use weft_proto::internal::v1::{NodeRecord, RegistryState, ServiceRecord};
use weft_proto::v1::Mirror;

use super::*;

/// A service as a node in zone `a` sees it.
struct Fixture {
    service: Service,
    subsets: Subsets,
    callable: Vec<InstanceRecord>,
}

/// The optional properties of a test call.
#[derive(Default)]
struct Call<'a> {
    key: Option<u64>,
    header: Option<(&'a str, &'a str)>,
    avoided: &'a [usize],
    unreachable: &'a [usize],
}

impl Fixture {
    /// Each instance is given by its metadata, which can include `zone` and `healthy=no`.
    fn new(balance: Balance, policy: Policy, instances: &[&str]) -> Fixture {
        let instance = |(text, id): (&&str, u64)| {
            let metadata = parse_subset(text).expect("valid metadata").metadata;
            InstanceRecord {
                id,
                namespace: "default".into(),
                service: "shop.Cart".into(),
                address: format!("host:{}", 1_000 + id),
                home: 1,
                healthy: !metadata.contains_key("healthy"),
                zone: metadata.get("zone").cloned().unwrap_or_default(),
                metadata,
                ..InstanceRecord::default()
            }
        };
        let instances: Vec<InstanceRecord> = instances.iter().zip(1..).map(instance).collect();
        let service = ServiceRecord {
            namespace: "default".into(),
            name: "shop.Cart".into(),
            grpc_services: vec!["shop.Cart".into()],
            balance: balance.into(),
            policies: vec![policy],
            ..ServiceRecord::default()
        };
        let node =
            NodeRecord { id: 1, name: "n1".into(), zone: "a".into(), registry_replica_id: 1, ..NodeRecord::default() };
        let state = RegistryState {
            cluster_id: 7,
            shards_total: 1,
            next_instance_id: 100,
            nodes: vec![node],
            services: vec![service],
            instances: instances.clone(),
            ..RegistryState::default()
        };
        let registry = Arc::new(State::from_proto(state).expect("a valid state"));
        let view = ClusterView { registry, ..ClusterView::empty(NodeId(1)) };
        let service = view.registry.service("", "shop.Cart").expect("it is registered").clone();
        let callable: Vec<InstanceRecord> = instances.into_iter().filter(|instance| instance.healthy).collect();
        Fixture { subsets: Subsets::new(&view, &service, callable.iter()), service, callable }
    }

    fn policy(&self) -> CallPolicy<'_> {
        self.service.call_policy(&CallTarget { service: "shop.Cart", method: "Get", path: "" })
    }

    fn eligible(&self, turn: u64, call: &Call<'_>) -> Result<Vec<usize>, String> {
        let matches = |route: &HeaderRoute| {
            call.header.is_some_and(|(name, value)| name == route.header && route_matches(route, value.as_bytes()))
        };
        let availability = |index: usize| match index {
            _ if call.unreachable.contains(&index) => Availability::Unreachable,
            _ if call.avoided.contains(&index) => Availability::Avoided,
            _ => Availability::Available,
        };
        let routed =
            RoutedCall { policy: self.policy(), turn, key: call.key, matches: &matches, availability: &availability };
        let eligible = self.subsets.eligible(&routed).map_err(|error| error.message)?;
        Ok(eligible.map_or_else(|| (0..self.callable.len()).collect(), <[usize]>::to_vec))
    }

    /// Counts the calls out of 1,000 whose eligible instances are all in `subset`.
    fn per_mille(&self, subset: &str, call: &Call<'_>) -> usize {
        let subset = parse_subset(subset).expect("a valid subset");
        let is_within = |turn: &u64| {
            let eligible = self.eligible(*turn, call).expect("there is an instance");
            eligible.iter().all(|index| in_subset(&subset, &self.callable[*index]))
        };
        (0..1_000).filter(is_within).count()
    }
}

fn split(targets: &[(&str, u32)]) -> Policy {
    let target = |(subset, percent): &(&str, u32)| SplitTarget { subset: parse_subset(subset).ok(), percent: *percent };
    Policy { split: targets.iter().map(target).collect(), ..Policy::default() }
}

fn canary(percent: u32, instances: &[&str]) -> Fixture {
    Fixture::new(Balance::Keyed, split(&[("v=1", 100 - percent), ("v=2", percent)]), instances)
}

#[test]
fn a_service_without_traffic_policies_is_unrestricted() {
    let policy = Policy { timeout_ms: 5, ..Policy::default() };
    assert!(Fixture::new(Balance::Random, policy, &["v=1"]).subsets.is_unrestricted());
}

#[test]
fn other_subsets_take_the_share_of_one_without_a_reachable_instance() {
    let policy = split(&[("v=1", 60), ("v=2", 20), ("v=3", 20), ("v=4", 0)]);
    let unhealthy = Fixture::new(Balance::Random, policy.clone(), &["v=1", "v=2", "v=3,healthy=no", "v=4", "v=5"]);
    assert!(unhealthy.per_mille("v=1", &Call::default()).abs_diff(750) <= 20);
    assert_eq!(unhealthy.per_mille("v=4", &Call::default()) + unhealthy.per_mille("v=5", &Call::default()), 0);

    let fixture = canary(10, &["v=1", "v=2"]);
    assert_eq!(fixture.per_mille("v=2", &Call { unreachable: &[1], ..Call::default() }), 0);
    assert!(fixture.per_mille("v=2", &Call { unreachable: &[0, 1], ..Call::default() }).abs_diff(100) <= 3);

    let error = Fixture::new(Balance::Random, policy, &["v=4"]).eligible(0, &Call::default());
    assert!(error.is_err_and(|message| message.contains("no subset of its split has a healthy instance")));
}

#[test]
fn a_split_with_a_fallback_leaves_a_subset_whose_instances_are_all_avoided() {
    let policy = Policy { split_fallback: Some(true), ..split(&[("v=1", 80), ("v=2", 20), ("v=3", 0)]) };
    let fixture = Fixture::new(Balance::Random, policy, &["v=1", "v=2", "v=2", "v=3"]);
    for (avoided, expected) in [(&[1][..], 200), (&[1, 2], 0), (&[0], 1_000), (&[0, 1, 2], 200)] {
        let share = fixture.per_mille("v=2", &Call { avoided, ..Call::default() });
        assert!(share.abs_diff(expected) <= 3, "{avoided:?}: {share}");
    }
}

#[test]
fn without_a_fallback_a_retry_stays_in_its_subset() {
    let fixture = canary(10, &["v=1", "v=1", "v=2"]);
    for turn in 0..100 {
        let first = fixture.eligible(turn, &Call::default()).expect("there is an instance");
        assert_eq!(fixture.eligible(turn, &Call { avoided: &first, ..Call::default() }), Ok(first));
    }
}

#[test]
fn a_key_stays_in_its_subset_as_the_canary_grows() {
    let small = canary(10, &["v=1", "v=2"]);
    let large = canary(30, &["v=1", "v=2"]);
    let mut in_canary = 0_u32;
    for number in 0..5_000_u64 {
        let call = Call { key: Some(key_hash(&number.to_be_bytes())), ..Call::default() };
        let eligible = small.eligible(0, &call);
        assert_eq!(small.eligible(number, &call), eligible);
        if eligible == Ok(vec![1]) {
            in_canary += 1;
            assert_eq!(large.eligible(0, &call), eligible);
        }
    }
    assert!(in_canary.abs_diff(500) <= 50, "{in_canary}");
}

#[test]
fn the_first_matching_header_route_precedes_the_split() {
    let route = |value: &str, subset: &str| HeaderRoute {
        header: "x-track".into(),
        value: value.into(),
        subset: parse_subset(subset).ok(),
    };
    let header_routes = vec![route("gone", "v=4"), route("beta", "v=2"), route("", "v=3")];
    let fixture =
        Fixture::new(Balance::Random, Policy { header_routes, ..split(&[("v=1", 100)]) }, &["v=1", "v=2", "v=3"]);
    let eligible = |header| fixture.eligible(0, &Call { header, ..Call::default() });
    assert_eq!(eligible(None), Ok(vec![0]));
    assert_eq!(eligible(Some(("x-other", "beta"))), Ok(vec![0]));
    assert_eq!(eligible(Some(("x-track", "beta"))), Ok(vec![1]));
    assert_eq!(eligible(Some(("x-track", "Beta"))), Ok(vec![2]));
    assert!(eligible(Some(("x-track", "gone"))).is_err_and(|message| message.contains("x-track selects subset v=4")));
}

#[test]
fn the_subset_of_a_header_route_gets_other_calls_only_from_a_split_or_if_it_is_alone() {
    let route = HeaderRoute { header: "x-canary".into(), value: String::new(), subset: parse_subset("v=2").ok() };
    let unmarked = |policy, instances: &[&str]| {
        let policy = Policy { header_routes: vec![route.clone()], ..policy };
        Fixture::new(Balance::Random, policy, instances).eligible(0, &Call::default()).ok()
    };
    assert_eq!(unmarked(Policy::default(), &["v=1", "v=2"]), Some(vec![0]));
    assert_eq!(unmarked(Policy::default(), &["v=1,healthy=no", "v=2"]), None);
    assert_eq!(unmarked(Policy::default(), &["v=2"]), Some(vec![0]));
    assert_eq!(unmarked(split(&[("v=2", 100)]), &["v=1", "v=2"]), Some(vec![1]));
}

#[test]
fn mirror_instances_get_only_the_real_calls_that_are_meant_for_them() {
    let mirror = Some(Mirror { subset: parse_subset("shadow=yes").ok(), percent: 25 });
    let instances = ["v=1", "v=1,shadow=yes", "v=2,shadow=yes"];
    for (policy, expected) in [(Policy::default(), 0), (split(&[("v=1", 100)]), 0), (split(&[("v=2", 100)]), 2)] {
        let fixture = Fixture::new(Balance::Random, Policy { mirror: mirror.clone(), ..policy }, &instances);
        assert_eq!(fixture.eligible(0, &Call::default()), Ok(vec![expected]));
        let copies = (0..1_000).filter(|turn| fixture.subsets.mirror(&fixture.policy(), *turn) == Some(&[1, 2][..]));
        assert!(copies.count().abs_diff(250) <= 3);
    }
    let alone =
        Fixture::new(Balance::Random, Policy { mirror, ..Policy::default() }, &["v=1,healthy=no", "shadow=yes"]);
    assert!(alone.eligible(0, &Call::default()).is_err_and(|message| message.contains("only mirror instances")));
}

#[test]
fn calls_spill_over_as_the_zone_loses_instances() {
    let policy = Policy { zone_preference: Some(ZonePreference::default()), ..Policy::default() };
    let fixture = |instances: &[&str]| Fixture::new(Balance::Keyed, policy.clone(), instances);
    let four = fixture(&["zone=a", "zone=a", "zone=a", "zone=a", "zone=b"]);
    for (avoided, expected) in [(&[][..], 1_000), (&[0], 1_000), (&[0, 1], 714), (&[0, 1, 2], 357), (&[0, 1, 2, 3], 0)]
    {
        let in_zone = four.per_mille("zone=a", &Call { avoided, ..Call::default() });
        assert!(in_zone.abs_diff(expected) <= 3, "{avoided:?}: {in_zone}");
    }
    let unhealthy = fixture(&["zone=a", "zone=a,healthy=no", "zone=b"]);
    assert!(unhealthy.per_mille("zone=a", &Call::default()).abs_diff(714) <= 3);
    assert_eq!(fixture(&["zone=b", "zone=c"]).eligible(0, &Call::default()), Ok(vec![0, 1]));
    assert_eq!(fixture(&["zone=a"]).eligible(0, &Call { avoided: &[0], ..Call::default() }), Ok(vec![0]));
    assert_eq!(four.eligible(0, &Call { key: Some(7), ..Call::default() }), Ok(vec![0, 1, 2, 3, 4]));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn a_split_is_independent_of_the_number_of_instances(percent in 0..=100_u32, stable in 1..6_usize, new in 1..6_usize) {
        let instances = [vec!["v=1"; stable], vec!["v=2"; new]].concat();
        let share = canary(percent, &instances).per_mille("v=2", &Call::default());
        prop_assert!(share.abs_diff(percent as usize * 10) <= 3, "{share}");
    }
}
