//! Turns the merged counts of all nodes into the report that clients receive.

use std::collections::BTreeMap;

use weft_cluster_base::ids::InstanceId;
use weft_cluster_registry::policy;
use weft_cluster_registry::registry::{Service, State};
use weft_proto::internal::v1::{
    CallCounts, CallerActivity, InstanceCounts, InstanceRecord, ServiceCounts, StatsQuery, TrafficResponse,
};
use weft_proto::v1::{
    Encryption, InstanceTraffic, NamedTraffic, ServiceTraffic, SubsetTraffic, TrafficReport, TrafficStats,
};

use super::blame::assign_blame;
use super::bypasses::name_peers;
use super::callers::idle_ms;
use super::histogram::{mean_us, percentile_us};
use super::merge::add_counts;
use super::silence::unresponsive_ms;

/// A service or instance is failing if it has this many failures, and they are this percentage of its calls.
pub(super) const FAILING_CALLS_MIN: u64 = 5;
const FAILING_PERCENT_MIN: u64 = 5;
/// The metadata key that defines subsets if neither the query nor the service's policies do.
const DEFAULT_SUBSET_KEY: &str = "version";

/// Builds the report for `query`. If `subset_key` is not empty, the values of that metadata key define the subsets.
pub fn report(registry: &State, query: &StatsQuery, subset_key: &str, merged: TrafficResponse) -> TrafficReport {
    let mut services: BTreeMap<(String, String), ServiceCounts> = BTreeMap::new();
    for counts in merged.services {
        services.insert((counts.namespace.clone(), counts.service.clone()), counts);
    }
    if !query.service.is_empty() {
        services.entry((query.namespace.clone(), query.service.clone())).or_default();
    }
    let mut instances = BTreeMap::new();
    for counts in merged.instances {
        // An instance can still be ejected when its service has no calls in the window.
        if let Some(instance) = registry.instance(InstanceId(counts.instance)) {
            services.entry((instance.namespace.clone(), instance.service.clone())).or_default();
            instances.insert(counts.instance, counts);
        }
    }

    let services = services.into_iter().filter_map(|((namespace, name), counts)| {
        let service = registry.service(&namespace, &name)?;
        let stats = stats_of(&counts.counts.unwrap_or_default());
        let listed = registry.instances_of(service).map(|instance| instance_traffic(instance, &instances));
        let is_listed = |instance: &InstanceTraffic| {
            let has_calls = instance.stats.is_some_and(|stats| stats.calls > 0);
            !query.service.is_empty()
                || query.details && has_calls
                || instance.failing
                || instance.unresponsive_ms > 0
                || !instance.ejected_by.is_empty()
        };
        let instances_use_tls = registry.instances_of(service).map(|instance| instance.tls).min();
        let mut callers = named_traffic(counts.callers);
        for caller in &mut callers {
            let Some(activity) = counts.activity.get(&caller.name) else { continue };
            caller.open = activity.open;
            caller.set_encryption(encryption(activity, query.window_ms, instances_use_tls));
        }

        let mut traffic = ServiceTraffic {
            namespace,
            service: name,
            failing: is_failing(&stats),
            unresponsive: is_unresponsive(registry, service, &instances),
            stats: Some(stats),
            open_circuits: counts.open_circuits,
            subsets: if query.details { subset_traffic(registry, service, subset_key, &instances) } else { Vec::new() },
            instances: listed.collect(),
            routes: named_traffic(counts.routes),
            callers,
            served_by: counts.served_by,
        };
        assign_blame(&mut traffic);
        traffic.instances.retain(is_listed);
        traffic.routes.retain(|route| route.failing || !query.service.is_empty());
        Some(traffic)
    });
    TrafficReport {
        services: services.collect(),
        window_ms: query.window_ms,
        nodes: merged.nodes,
        missing_nodes: merged.missing_nodes,
        truncated: merged.truncated,
        bypasses: name_peers(registry, merged.bypasses),
    }
}

/// Returns the name of the first default subset that contains `instance`, or an empty string.
pub fn subset_of(service: &Service, instance: &InstanceRecord) -> String {
    subset_names(service, "", instance).into_iter().next().unwrap_or_default()
}

fn subset_names(service: &Service, key: &str, instance: &InstanceRecord) -> Vec<String> {
    let configured = policy::subsets(&service.record().policies);
    if key.is_empty() && !configured.is_empty() {
        let containing = configured.into_iter().filter(|subset| policy::in_subset(subset, instance));
        return containing.map(policy::subset_name).collect();
    }
    let key = if key.is_empty() { DEFAULT_SUBSET_KEY } else { key };
    instance.metadata.get(key).map(|value| format!("{key}={value}")).into_iter().collect()
}

fn subset_traffic(
    registry: &State,
    service: &Service,
    key: &str,
    instances: &BTreeMap<u64, InstanceCounts>,
) -> Vec<SubsetTraffic> {
    let mut subsets: BTreeMap<String, (u32, CallCounts)> = BTreeMap::new();
    if key.is_empty() {
        // A subset that has lost all its instances is listed too.
        for subset in policy::subsets(&service.record().policies) {
            subsets.entry(policy::subset_name(subset)).or_default();
        }
    }
    for instance in registry.instances_of(service) {
        let counts = instances.get(&instance.id).and_then(|found| found.counts.as_ref());
        for name in subset_names(service, key, instance) {
            let (members, sum) = subsets.entry(name).or_default();
            *members += 1;
            if let Some(counts) = counts {
                add_counts(sum, counts);
            }
        }
    }
    let traffic = |(subset, (instances, sum))| SubsetTraffic { subset, instances, stats: Some(stats_of(&sum)) };
    subsets.into_iter().map(traffic).collect()
}

fn instance_traffic(instance: &InstanceRecord, instances: &BTreeMap<u64, InstanceCounts>) -> InstanceTraffic {
    let found = instances.get(&instance.id).cloned().unwrap_or_default();
    let stats = stats_of(&found.counts.unwrap_or_default());
    InstanceTraffic {
        id: instance.id,
        address: instance.address.clone(),
        failing: is_failing(&stats),
        stats: Some(stats),
        ejected_by: found.ejected_by,
        ejection_reason: found.ejection_reason,
        unresponsive_ms: found.silence.map_or(0, unresponsive_ms),
    }
}

fn is_unresponsive(registry: &State, service: &Service, instances: &BTreeMap<u64, InstanceCounts>) -> bool {
    let silences: Vec<_> = registry.instances_of(service).filter_map(|it| instances.get(&it.id)?.silence).collect();
    silences.iter().any(|silence| unresponsive_ms(*silence) > 0)
        && !silences.iter().any(|silence| silence.is_responding)
}

fn named_traffic(counts: BTreeMap<String, CallCounts>) -> Vec<NamedTraffic> {
    let traffic = |(name, counts)| {
        let stats = stats_of(&counts);
        NamedTraffic { name, stats: Some(stats), failing: is_failing(&stats), ..NamedTraffic::default() }
    };
    counts.into_iter().map(traffic).collect()
}

/// Judges a caller by the window that ends with its last call, so that an idle caller keeps its state.
fn encryption(activity: &CallerActivity, window_ms: u32, instances_use_tls: Option<bool>) -> Encryption {
    let oldest_ms = idle_ms(activity).saturating_add(window_ms.into());
    let is_used = |idle_ms: Option<u64>| idle_ms.is_some_and(|idle_ms| idle_ms <= oldest_ms);
    match (is_used(activity.plaintext_idle_ms), instances_use_tls) {
        (true, Some(false)) => Encryption::Plaintext,
        (true, _) => Encryption::PlaintextCaller,
        (false, Some(false)) => Encryption::PlaintextInstance,
        (false, Some(true)) if !is_used(activity.unknown_idle_ms) => Encryption::Full,
        (false, _) => Encryption::Unspecified,
    }
}

fn stats_of(counts: &CallCounts) -> TrafficStats {
    let completed = counts.successes.saturating_add(counts.failures).saturating_add(counts.rejections);
    TrafficStats {
        calls: completed.saturating_add(counts.cancellations),
        failures: counts.failures,
        denials: counts.denials,
        rejections: counts.rejections,
        cancellations: counts.cancellations,
        calls_per_second: counts.calls_per_second,
        success_rate: (completed > 0).then(|| counts.successes as f64 / completed as f64),
        p50_us: percentile_us(&counts.latency, 0.5),
        p99_us: percentile_us(&counts.latency, 0.99),
        mean_us: mean_us(&counts.latency),
    }
}

/// Returns the number of successes and failures. Measured against all calls, failures would hide behind rejections.
pub(super) fn answered(stats: &TrafficStats) -> u64 {
    stats.calls.saturating_sub(stats.rejections).saturating_sub(stats.cancellations)
}

pub(super) fn is_failing(stats: &TrafficStats) -> bool {
    stats.failures >= FAILING_CALLS_MIN
        && stats.failures.saturating_mul(100) >= answered(stats).saturating_mul(FAILING_PERCENT_MIN)
}
