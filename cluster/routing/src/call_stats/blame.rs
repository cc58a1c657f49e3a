//! Decides whether a service's failures are those of a route or of its instances, and ranks rows by their failures.

use std::cmp::Reverse;

use weft_proto::v1::{InstanceTraffic, NamedTraffic, ServiceTraffic, TrafficStats};

use super::report::{FAILING_CALLS_MIN, answered, is_failing};
use super::routes::is_catch_all;

/// A route with this share of failures fails at every instance that it reaches.
const BROKEN_SHARE: f64 = 0.95;

/// Returns a sort key that puts failing rows first, and then those with the lowest success rate.
pub fn worst_first(stats: Option<TrafficStats>) -> impl Ord + use<> {
    let stats = stats.unwrap_or_default();
    (Reverse(is_failing(&stats)), (stats.success_rate.unwrap_or(1.0) * 1e6) as u64)
}

/// Returns the failing routes that have a name of their own, the one with the most failures first.
pub fn failing_routes(service: &ServiceTraffic) -> Vec<&NamedTraffic> {
    let mut routes: Vec<_> = service.routes.iter().filter(|it| it.failing && !is_catch_all(&it.name)).collect();
    routes.sort_by_key(|route| Reverse(route.stats.unwrap_or_default().failures));
    routes
}

/// Clears `failing` of the instances that fail because of a route, or of the routes that fail because of an instance. `service`
/// must have all of both.
pub(super) fn assign_blame(service: &mut ServiceTraffic) {
    let failing = sum(failing_routes(service).into_iter().map(|route| route.stats));
    if failing.failures == 0 {
        return;
    }
    let others = without(sum(service.routes.iter().map(|route| route.stats)), failing);
    let attempts = sum(service.instances.iter().map(|instance| instance.stats));
    let is_outlier = |instance: &InstanceTraffic| {
        let own = sum([instance.stats]);
        let peers = without(attempts, own);
        peers.calls > 0 && own.failures as f64 >= 2.0 * share(peers) * own.calls as f64 + FAILING_CALLS_MIN as f64
    };

    let other_routes_work = others.calls > 0 && !is_failing(&others) && 4.0 * share(others) < share(failing);
    if other_routes_work {
        for instance in &mut service.instances {
            instance.failing &= share(failing) < BROKEN_SHARE && is_outlier(instance);
        }
    } else if attempts.calls == 0 || service.instances.iter().any(is_outlier) {
        for route in &mut service.routes {
            route.failing = false;
        }
    }
}

/// Adds up the successes and failures.
fn sum(rows: impl IntoIterator<Item = Option<TrafficStats>>) -> TrafficStats {
    let mut sum = TrafficStats::default();
    for stats in rows.into_iter().flatten() {
        sum.calls = sum.calls.saturating_add(answered(&stats));
        sum.failures = sum.failures.saturating_add(stats.failures);
    }
    sum
}

fn without(all: TrafficStats, part: TrafficStats) -> TrafficStats {
    TrafficStats { calls: all.calls - part.calls, failures: all.failures - part.failures, ..TrafficStats::default() }
}

fn share(stats: TrafficStats) -> f64 {
    stats.failures as f64 / stats.calls.max(1) as f64
}
