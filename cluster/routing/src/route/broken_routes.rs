//! Distinguishes a broken route from a broken instance, so that one failing path or method ejects no instance.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_base::ids::InstanceId;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The number of failing routes that are tracked. The failures of further ones count against their instances.
const ROUTES_MAX: usize = 64;
/// How long the evidence about a route is kept.
const EVIDENCE_US: u64 = 10_000_000;

/// Hashes a call's method and path. A segment with a digit is taken for an ID, unless it is a version or a gRPC service's name.
pub fn route_hash(method: &str, path: &str) -> u64 {
    let is_id = |segment: &[u8]| {
        segment.iter().any(u8::is_ascii_digit) && !matches!(segment, [b'v', _]) && !segment.contains(&b'.')
    };
    let segments = path.as_bytes().split(|byte| *byte == b'/');
    segments.fold(xxh3_64(method.as_bytes()), |hash, it| xxh3_64_with_seed(if is_id(it) { &[] } else { it }, hash))
}

/// The routes of one service that have recently returned an error.
#[derive(Debug, Default)]
pub struct BrokenRoutes(BTreeMap<u64, RouteEvidence>);

#[derive(Debug, Default)]
struct RouteEvidence {
    since_us: u64,
    failed_at: BTreeSet<InstanceId>,
    /// The instances whose latest call of the route succeeded.
    works_at: BTreeSet<InstanceId>,
}

impl BrokenRoutes {
    /// Records an error response. Returns true if it is no new evidence against the instance: the route has failed there before, and
    /// works at no other.
    pub fn record_failure(&mut self, instance: InstanceId, route: u64, now_us: u64) -> bool {
        if self.0.len() >= ROUTES_MAX && !self.0.contains_key(&route) {
            return false;
        }
        let evidence = self.0.entry(route).or_insert(RouteEvidence { since_us: now_us, ..RouteEvidence::default() });
        evidence.works_at.remove(&instance);
        !evidence.failed_at.insert(instance) && evidence.works_at.is_empty()
    }

    /// Records a successful call.
    pub fn record_success(&mut self, instance: InstanceId, route: u64) {
        if let Some(evidence) = self.0.get_mut(&route) {
            evidence.works_at.insert(instance);
        }
    }

    /// Forgets old evidence, and returns whether any is left.
    pub fn expire(&mut self, now_us: u64) -> bool {
        self.0.retain(|_, evidence| now_us < evidence.since_us + EVIDENCE_US);
        !self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_failures_count_only_while_the_route_works_elsewhere() {
        let [one, other] = [1, 2].map(InstanceId);
        let mut routes = BrokenRoutes::default();
        assert_eq!([7, 7, 8].map(|route| routes.record_failure(one, route, 0)), [false, true, false]);
        routes.record_success(other, 7);
        assert_eq!([7, 8].map(|route| routes.record_failure(one, route, 0)), [false, true]);
        assert_eq!([other, one].map(|instance| routes.record_failure(instance, 7, 0)), [false, true]);
        assert!(routes.expire(EVIDENCE_US - 1) && !routes.expire(EVIDENCE_US));

        assert!((0..1_000).all(|route| !routes.record_failure(one, route, 0)));
        assert_eq!(routes.0.len(), ROUTES_MAX);
    }

    #[test]
    fn only_ids_are_ignored() {
        let get = |path| route_hash("GET", path);
        assert_eq!(get("/orders/17/pdf"), get("/orders/a9f3/pdf"));
        let others = ["/orders/17", "/orders", "/v1/orders", "/v2/orders", "/a.v1.A/Get", "/a.v1.B/Get"].map(get);
        assert_eq!(BTreeSet::from(others).len(), others.len());
        assert_ne!(get("/orders"), route_hash("POST", "/orders"));
    }
}
