//! The wording of statistics and of the problems that they show, shared by the CLI and the console.

use weft_cluster_registry::registry::limits::NAMESPACE_DEFAULT;
use weft_proto::v1::{
    Encryption, InstanceTraffic, MissingNode, OpenCircuit, ServiceTraffic, TrafficReport, TrafficStats,
};

use super::blame::{failing_routes, worst_first};
use super::report::answered;

/// The most nodes that a sentence names. The others are counted.
const NODES_NAMED_MAX: usize = 3;
/// The most failing routes that a problem names.
const ROUTES_NAMED_MAX: usize = 3;

/// Something that is wrong with the calls to a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrafficProblem {
    /// The service's namespace.
    pub namespace: String,
    /// The service's name.
    pub service: String,
    /// The problem, without the service's name.
    pub problem: String,
    /// The command that shows more.
    pub remedy: String,
    /// Whether the service is mostly unavailable: at least half of its calls fail, it hangs, or a circuit is open.
    pub severe: bool,
}

/// Returns one problem for each service that is failing, or has an open circuit, a failing route, or ejected, failing or
/// unresponsive instances. The worst comes first.
pub fn problems(report: &TrafficReport) -> Vec<TrafficProblem> {
    let problem_of = |service: &ServiceTraffic| {
        let stats = service.stats.unwrap_or_default();
        let mostly_fails = service.failing && stats.failures >= answered(&stats).div_ceil(2);
        let mut remedy = format!("weft service describe {}", service.service);
        if service.namespace != NAMESPACE_DEFAULT {
            remedy.push_str(&format!(" --namespace {}", service.namespace));
        }
        Some(TrafficProblem {
            namespace: service.namespace.clone(),
            service: service.service.clone(),
            problem: service_state(service)?,
            remedy,
            severe: mostly_fails || is_hanging(service) || !service.open_circuits.is_empty(),
        })
    };
    let mut services: Vec<_> = report.services.iter().collect();
    services.sort_by_key(|service| worst_first(service.stats));
    services.into_iter().filter_map(problem_of).collect()
}

/// Returns whether a service responds to no call, and clients give up. Until they do, the calls may be meant to wait.
pub fn is_hanging(service: &ServiceTraffic) -> bool {
    service.unresponsive && service.stats.is_some_and(|stats| stats.cancellations > 0)
}

/// Describes the problems of a service and its instances, if any.
pub fn service_state(service: &ServiceTraffic) -> Option<String> {
    let mut parts = Vec::new();
    if service.failing {
        parts.push(failure_share(service.stats));
    }
    let routes = failing_routes(service);
    for route in routes.iter().take(ROUTES_NAMED_MAX) {
        parts.push(format!("route {} is failing ({:.0}%)", route.name, failure_percent(route.stats)));
    }
    if routes.len() > ROUTES_NAMED_MAX {
        parts.push(format!("{} routes are failing in all", routes.len()));
    }
    parts.extend(service.open_circuits.iter().map(circuit_state));
    let ejected = service.instances.iter().filter(|instance| !instance.ejected_by.is_empty()).count();
    let failing =
        service.instances.iter().filter(|instance| instance.failing && instance.ejected_by.is_empty()).count();
    let unresponsive = service.instances.iter().filter(|instance| instance.unresponsive_ms > 0).count();
    for (count, state) in [(ejected, "ejected"), (failing, "failing"), (unresponsive, "not responding to calls")] {
        match count {
            0 => {}
            1 => parts.push(format!("1 instance is {state}")),
            _ => parts.push(format!("{count} instances are {state}")),
        }
    }
    (!parts.is_empty()).then(|| parts.join("; "))
}

/// Describes an instance that is ejected, unresponsive or failing.
pub fn instance_state(instance: &InstanceTraffic) -> Option<String> {
    if !instance.ejected_by.is_empty() {
        return Some(format!("ejected by {}: {}", node_list(&instance.ejected_by), instance.ejection_reason));
    }
    if instance.unresponsive_ms > 0 {
        return Some(format!("not responding: calls have waited for {} s", instance.unresponsive_ms / 1_000));
    }
    instance.failing.then(|| format!("failing: {}", failure_share(instance.stats)))
}

fn circuit_state(circuit: &OpenCircuit) -> String {
    let scope = if circuit.method.is_empty() { String::new() } else { format!(" for {}", circuit.method) };
    format!("the circuit{scope} is open on {}", node_list(&circuit.nodes))
}

fn failure_share(stats: Option<TrafficStats>) -> String {
    format!("{:.0}% of calls fail", failure_percent(stats))
}

fn failure_percent(stats: Option<TrafficStats>) -> f64 {
    let stats = stats.unwrap_or_default();
    stats.failures as f64 * 100.0 / answered(&stats).max(1) as f64
}

/// Describes the use of TLS between a caller and a service.
pub fn format_encryption(encryption: Encryption) -> &'static str {
    match encryption {
        Encryption::Full => "encrypted",
        Encryption::PlaintextCaller => "plaintext from caller",
        Encryption::PlaintextInstance => "plaintext to instance",
        Encryption::Plaintext => "plaintext",
        Encryption::Unspecified => "unknown",
    }
}

fn node_list(names: &[String]) -> String {
    let (named, others) = names.split_at(names.len().min(NODES_NAMED_MAX));
    match others.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

/// Describes the nodes whose calls are missing, in one sentence for each reason.
pub fn format_missing(nodes: &[MissingNode]) -> Vec<String> {
    let mut reasons: Vec<&str> = nodes.iter().map(|node| node.reason.as_str()).collect();
    reasons.sort_unstable();
    reasons.dedup();
    let sentence = |reason: &str| {
        let names: Vec<String> = nodes.iter().filter(|it| it.reason == reason).map(|it| it.name.clone()).collect();
        format!("calls through {} are not included: {reason}", node_list(&names))
    };
    reasons.into_iter().map(sentence).collect()
}

/// Formats a latency in microseconds. 0 means unknown.
pub fn format_latency(latency_us: u64) -> String {
    let ms = latency_us as f64 / 1_000.0;
    match latency_us {
        0 => "-".to_owned(),
        1..1_000 => format!("{ms:.2} ms"),
        1_000..10_000 => format!("{ms:.1} ms"),
        10_000..1_000_000 => format!("{ms:.0} ms"),
        _ => format!("{:.1} s", ms / 1_000.0),
    }
}

/// Formats a number of calls per second. A positive rate is never shown as zero.
pub fn format_rate(per_second: f64) -> String {
    if per_second > 0.0 && per_second < 0.05 { "<0.1/s".to_owned() } else { format!("{per_second:.1}/s") }
}

/// Formats a success rate as a percentage. Only a rate without any failure is shown as 100%.
pub fn format_success(rate: Option<f64>) -> String {
    match rate {
        None => "-".to_owned(),
        Some(rate) if rate >= 1.0 => "100%".to_owned(),
        Some(rate) => format!("{:.1}%", (rate * 100.0).min(99.9)),
    }
}
