//! The cookie for sticky sessions.
//!
//! With a random key, one session in n would move whenever an instance is added. The cookie therefore holds a key for which the
//! session's instance has almost the highest possible score. The other instances' scores stay random, so the sessions of an instance
//! that leaves are spread evenly.

use std::sync::Arc;

use http::{HeaderMap, HeaderValue};
use weft_cluster_registry::policy::{CallTarget, route_matches};
use weft_cluster_registry::registry::Service;
use weft_cluster_registry::view::ClusterView;
use weft_common::rng::mix;
use weft_proto::internal::v1::InstanceRecord;
use weft_proto::v1::{Balance, HeaderRoute};

use super::balance::keyed_score;
use super::http_key::cookies;
use super::{Availability, RoutedCall, Subsets, callable, key_hash, last_resorts};

/// The cookie that Weft generates if it is a service's key.
pub const AFFINITY_COOKIE: &str = "weft-affinity";
/// These bits of the instance's score are set. A new instance then takes one session in 2^17.
const HIGH_SCORE: u64 = 0xffff << 48;
/// A key also selects a side of a split, so this many are tried. That finds one for a share of 1%.
const PINNING_TRIES_MAX: u64 = 1_024;

/// A request to a service that has the affinity cookie as a key.
pub struct SessionRequest<'a> {
    pub target: CallTarget<'a>,
    pub headers: &'a HeaderMap,
    /// The key that the request has, from any source.
    pub key: Option<u64>,
    /// Whether the visitor uses TLS.
    pub is_encrypted: bool,
}

/// Returns a new key and the `Set-Cookie` value that keeps it, for a new visitor or a session whose instance is gone.
///
/// A session's new key depends only on its old one and the instances, so its concurrent requests agree on all nodes.
pub fn assign_session(
    view: &ClusterView,
    service: &Service,
    request: &SessionRequest<'_>,
    random: u64,
) -> Option<(u64, HeaderValue)> {
    let key = match request.key {
        None => pin(view, service, request, random).unwrap_or(random),
        Some(key) if has_lost_instance(view, service, request.headers, key) => pin(view, service, request, key)?,
        Some(_) => return None,
    };

    // The cluster's ID keeps visitors from testing guesses of an instance's address.
    let value = format!("{:016x}", unmix(key) ^ view.registry.cluster_id());
    let secure = if request.is_encrypted { "; Secure" } else { "" };
    let cookie = HeaderValue::try_from(format!("{AFFINITY_COOKIE}={value}; Path=/; HttpOnly; SameSite=Lax{secure}"));
    Some((session_key(view, service, value.as_bytes()), cookie.expect("it is ASCII")))
}

/// Returns whether an affinity cookie with this key belongs to `instance`.
pub fn is_pinned(key: u64, instance: &InstanceRecord) -> bool {
    mix(key ^ address_hash(instance)) & HIGH_SCORE == HIGH_SCORE
}

/// Returns whether `key` comes from the affinity cookie, and is pinned to no callable or busy instance.
fn has_lost_instance(view: &ClusterView, service: &Service, headers: &HeaderMap, key: u64) -> bool {
    let busy = last_resorts(view, service).filter(|instance| instance.is_busy);
    service.record().balance() == Balance::Keyed
        && !callable(view, service).chain(busy).any(|instance| is_pinned(key, instance))
        && cookies(headers, AFFINITY_COOKIE).next().is_some_and(|value| session_key(view, service, value) == key)
}

/// Returns a key that stays with the instance that `key` selects now.
fn pin(view: &ClusterView, service: &Service, request: &SessionRequest<'_>, key: u64) -> Option<u64> {
    let instances: Vec<&InstanceRecord> = callable(view, service).map(Arc::as_ref).collect();
    let subsets = Subsets::new(view, service, instances.iter().copied());
    let matches = |route: &HeaderRoute| {
        request.headers.get_all(&route.header).iter().any(|value| route_matches(route, value.as_bytes()))
    };
    let select = |key| {
        let policy = service.call_policy(&request.target);
        let call = RoutedCall {
            policy,
            turn: 0,
            key: Some(key),
            matches: &matches,
            availability: &|_| Availability::Available,
        };
        let scored = |instance: &InstanceRecord| (instance.weight, address_hash(instance));
        match subsets.eligible(&call).ok()? {
            Some(indexes) => winner(indexes.iter().map(|index| scored(instances[*index])), key),
            None => winner(instances.iter().copied().map(scored), key),
        }
    };

    let hash = select(key)?;
    let mut candidates = (0..PINNING_TRIES_MAX).map(|number| pinned_key(hash, key.wrapping_add(number)));
    candidates.find(|candidate| select(*candidate) == Some(hash))
}

fn address_hash(instance: &InstanceRecord) -> u64 {
    key_hash(instance.address.as_bytes())
}

/// Returns the key of a cookie's value. Any value is valid.
pub(super) fn session_key(view: &ClusterView, service: &Service, value: &[u8]) -> u64 {
    match str::from_utf8(value).map(|text| u64::from_str_radix(text, 16)) {
        Ok(Ok(number)) if service.record().balance() == Balance::Keyed => mix(number ^ view.registry.cluster_id()),
        _ => key_hash(value),
    }
}

/// Returns a key that stays with the instance that has this hash.
fn pinned_key(hash: u64, random: u64) -> u64 {
    unmix(mix(random) | HIGH_SCORE) ^ hash
}

fn winner(instances: impl Iterator<Item = (u32, u64)>, key: u64) -> Option<u64> {
    let scored = instances.map(|(weight, hash)| (keyed_score(key, weight, hash), hash));
    scored.max_by(|(first, _), (second, _)| first.total_cmp(second)).map(|(_, hash)| hash)
}

/// The inverse of [`mix`].
fn unmix(mixed: u64) -> u64 {
    let z = (mixed ^ (mixed >> 31) ^ (mixed >> 62)).wrapping_mul(0x3196_42b2_d24d_8ec3);
    let z = (z ^ (z >> 27) ^ (z >> 54)).wrapping_mul(0x96de_1b17_3f11_9089);
    z ^ (z >> 30) ^ (z >> 60)
}

#[cfg(test)]
mod tests {
    use http::header::COOKIE;
    use weft_cluster_base::ids::NodeId;
    use weft_cluster_registry::registry::State;
    use weft_proto::internal::v1::{RegistryState, ServiceRecord};
    use weft_proto::v1::{Policy, SplitTarget, Subset};

    use super::*;

    /// Returns a service whose instances alternate between two versions, which get 80% and 20% of the sessions.
    fn split_service(ids: std::ops::Range<u64>) -> ClusterView {
        let version = |number: u64| [("version".to_owned(), format!("v{}", number % 2))].into();
        let target = |number, percent| SplitTarget { subset: Some(Subset { metadata: version(number) }), percent };
        let service = ServiceRecord {
            namespace: "default".into(),
            name: "http:shop".into(),
            grpc_services: vec!["http:shop".into()],
            balance: Balance::Keyed.into(),
            policies: vec![Policy { split: vec![target(0, 80), target(1, 20)], ..Policy::default() }],
            ..ServiceRecord::default()
        };
        let instance = |id| InstanceRecord {
            id,
            namespace: "default".into(),
            service: "http:shop".into(),
            address: format!("10.0.0.{id}:80"),
            metadata: version(id),
            home: 1,
            healthy: true,
            ..InstanceRecord::default()
        };
        let instances = ids.map(instance).collect();
        let state = RegistryState { services: vec![service], instances, next_instance_id: 99, ..Default::default() };
        ClusterView { registry: Arc::new(State::from_proto(state).unwrap()), ..ClusterView::empty(NodeId(1)) }
    }

    /// Makes a request with `cookie`, and updates it. Returns the ID of the instance that the session is pinned to.
    fn visit(view: &ClusterView, cookie: &mut String, random: u64) -> u64 {
        let service = view.registry.service("", "http:shop").unwrap();
        let headers = HeaderMap::from_iter([(COOKIE, cookie.parse().unwrap())]);
        let key = cookie.split_once('=').map(|(_, value)| session_key(view, service, value.as_bytes()));
        let target = CallTarget { service: "http:shop", method: "GET", path: "/" };
        let request = SessionRequest { target, headers: &headers, key, is_encrypted: false };
        let assigned = assign_session(view, service, &request, random);
        if let Some((_, value)) = &assigned {
            *cookie = value.to_str().unwrap().split(';').next().unwrap().to_owned();
        }
        let key = assigned.map(|(key, _)| key).or(key).unwrap();
        callable(view, service).find(|it| is_pinned(key, it)).expect("the session is pinned").id
    }

    #[test]
    fn a_session_that_loses_its_instance_is_pinned_to_another_of_its_subset() {
        let [before, after, grown] = [1..5, 3..7, 3..11].map(split_service);
        let mut moved = 0;
        for seed in 0..200 {
            let mut cookie = String::new();
            let first = visit(&before, &mut cookie, mix(seed));
            let mut concurrent = cookie.clone();
            let second = visit(&after, &mut cookie, 1);
            visit(&after, &mut concurrent, 2);
            assert_eq!(cookie, concurrent);
            assert!(second % 2 == first % 2 && (second == first || first < 3), "from {first} to {second}");
            moved += usize::from(second != first);

            assert_eq!(visit(&grown, &mut cookie, 3), second);
            assert_eq!(cookie, concurrent, "a pinned session keeps its cookie");
        }
        assert!((60..140).contains(&moved), "{moved}");
    }

    #[test]
    fn sessions_stay_when_instances_join_and_spread_when_theirs_leaves() {
        let instances = |numbers: std::ops::Range<u8>| numbers.map(|number| (1, key_hash(&[number])));
        let keys: Vec<u64> =
            (0..900).map(|seed| pinned_key(winner(instances(0..3), mix(seed)).unwrap(), mix(seed))).collect();
        assert!(keys.iter().all(|key| winner(instances(0..3), *key) == winner(instances(0..6), *key)));

        for (numbers, share) in [(0..3, 300), (1..3, 450)] {
            for (_, hash) in instances(numbers.clone()) {
                let sessions =
                    keys.iter().filter(|key| winner(instances(numbers.clone()), **key) == Some(hash)).count();
                assert!(sessions.abs_diff(share) < 50, "{sessions} instead of {share}");
            }
        }
    }
}
