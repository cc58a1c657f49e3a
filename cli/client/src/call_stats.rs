//! The call statistics in `weft service describe`, `weft service list` and `weft top`.

use serde_json::{Value, json};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, plural};
use weft_cluster_routing::call_stats::{
    denial_remedy, failing_routes, format_encryption, format_latency, format_missing, format_rate, format_success,
    instance_state, problems, service_state, worst_first,
};
use weft_sdk::traffic::{
    GetTrafficRequest, InstanceTraffic, NamedTraffic, ServiceTraffic, TrafficReport, TrafficStats,
};
use weft_sdk::{Client, Instance, Service};

use super::bypasses;

/// The names of the columns of [`cells`].
pub(crate) const SUMMARY_COLUMNS: [&str; 4] = ["calls", "success", "p50", "p99"];
/// The window of commands that print once. It is long, so that they still show a test that has just ended.
const LONG_WINDOW_MS: u32 = 60_000;

/// The call statistics of the cluster, or the reason why there are none. Commands still work without them.
pub(crate) struct CallReport(Result<TrafficReport, String>);

impl CallReport {
    /// Fetches the last 10 seconds of a service, or of all services if `service` is empty. If there were no calls, fetches the
    /// last minute.
    pub(crate) async fn fetch(client: &Client, service: &str) -> CallReport {
        let request = GetTrafficRequest { service: service.to_owned(), ..GetTrafficRequest::default() };
        let recent = CallReport::request(client, request.clone()).await;
        let is_idle = |service: &ServiceTraffic| service.stats.is_none_or(|stats| stats.calls == 0);
        if recent.0.is_ok() && recent.services().iter().all(is_idle) {
            return CallReport::request(client, GetTrafficRequest { window_ms: LONG_WINDOW_MS, ..request }).await;
        }
        recent
    }

    /// Fetches the statistics that `request` selects.
    pub(crate) async fn request(client: &Client, request: GetTrafficRequest) -> CallReport {
        CallReport(client.traffic().report(request).await.map_err(|error| error.to_string()))
    }

    /// Returns the services that had calls, sorted by name.
    fn services(&self) -> &[ServiceTraffic] {
        self.0.as_ref().map_or(&[], |report| &report.services)
    }

    /// Returns a service's part of the report, if it had calls.
    pub(crate) fn service(&self, name: &str) -> Option<&ServiceTraffic> {
        let services = self.services();
        services.binary_search_by(|service| service.service.as_str().cmp(name)).ok().map(|at| &services[at])
    }

    /// Returns a service's statistics, or `None` if they are unavailable.
    pub(crate) fn stats(&self, service: &str) -> Option<TrafficStats> {
        self.0.is_ok().then(|| self.service(service).and_then(|service| service.stats).unwrap_or_default())
    }

    /// Describes an instance that is ejected, unresponsive or failing.
    pub(crate) fn instance_state(&self, service: &str, instance: u64) -> Option<String> {
        instance_state(self.service(service)?.instances.iter().find(|found| found.id == instance)?)
    }

    /// Returns the services with the worst first: those without a healthy instance, and then those with any problem.
    pub(crate) fn rank_services<'a>(&self, services: &'a [Service]) -> Vec<&'a Service> {
        let mut ranked: Vec<_> = services.iter().collect();
        ranked.sort_by_cached_key(|service| {
            let is_down = service.instances > 0 && service.instances_healthy == 0;
            let has_problem = service.instances_healthy < service.instances
                || self.service(&service.name).and_then(service_state).is_some();
            (!is_down, !has_problem, worst_first(self.stats(&service.name)))
        });
        ranked
    }

    /// Returns a service's instances with the unhealthy ones first, and then those that are ejected or failing.
    pub(crate) fn rank_instances<'a>(&self, service: &str, instances: &'a [Instance]) -> Vec<&'a Instance> {
        let mut ranked: Vec<_> = instances.iter().collect();
        ranked.sort_by_cached_key(|instance| (instance.healthy, self.instance_state(service, instance.id).is_none()));
        ranked
    }

    /// Returns a service's values for [`SUMMARY_COLUMNS`].
    pub(crate) fn summary_cells(&self, service: &str) -> [String; 4] {
        cells(self.stats(service))
    }

    /// Returns how many instances pass their health checks, followed by any problems that the calls reveal.
    pub(crate) fn health_cell(&self, service: &Service) -> String {
        let healthy = format!("{} of {}", service.instances_healthy, service.instances);
        let Some(traffic) = self.service(&service.name) else { return healthy };
        let ejected = traffic.instances.iter().filter(|it| !it.ejected_by.is_empty()).count();
        let failing = traffic.instances.iter().filter(|it| it.failing && it.ejected_by.is_empty()).count();
        let unresponsive = traffic.instances.iter().filter(|it| it.unresponsive_ms > 0).count();
        let routes = failing_routes(traffic);
        let states = [
            match routes[..] {
                [] => None,
                [route] => Some(format!("{} fails", route.name)),
                _ => Some(format!("{} routes fail", routes.len())),
            },
            (ejected > 0).then(|| format!("{ejected} ejected")),
            (failing > 0).then(|| format!("{failing} failing")),
            (unresponsive > 0).then(|| format!("{unresponsive} not responding")),
            (traffic.failing && ejected + failing + routes.len() == 0).then(|| "calls fail".to_owned()),
            (!traffic.open_circuits.is_empty()).then(|| "circuit open".to_owned()),
        ];
        let states: Vec<String> = states.into_iter().flatten().collect();
        if states.is_empty() { healthy } else { format!("{healthy} ({})", states.join(", ")) }
    }

    /// Returns one sentence for each service with a problem.
    pub(crate) fn problems(&self) -> Vec<String> {
        let found = self.0.as_ref().map(problems).unwrap_or_default();
        found.into_iter().map(|found| format!("{}: {}", found.service, found.problem)).collect()
    }

    /// Returns one sentence for each reason why the statistics are incomplete.
    pub(crate) fn notes(&self) -> Vec<String> {
        match &self.0 {
            Ok(report) => {
                let truncated = "the call statistics are too large and incomplete; describe one service";
                let mut notes = format_missing(&report.missing_nodes);
                notes.extend(report.truncated.then(|| truncated.to_owned()));
                notes
            }
            Err(reason) => vec![format!("call statistics are unavailable: {reason}")],
        }
    }

    /// Prints the notes to stderr.
    pub(crate) fn print_notes(&self) {
        for note in self.notes() {
            eprintln!("weft: {note}");
        }
    }

    /// Prints a service's statistics with its routes, subsets, instances and callers.
    pub(crate) fn print(&self, service: &str, output: &mut Output) -> Result<(), Failure> {
        output.line("")?;
        if let Ok(report) = &self.0 {
            let traffic = self.service(service).map(ranked).unwrap_or_default();
            let scope = format!("in the last {} s on {}", report.window_ms / 1_000, plural(report.nodes, "node"));
            if traffic.stats.is_none_or(|stats| stats.calls == 0) {
                output.line(format_args!("no calls {scope}"))?;
            } else {
                output.line(format_args!("calls {scope} (subsets and instances include retries):"))?;
                let columns = [&["scope"][..], &SUMMARY_COLUMNS, &["total", "failed", "rejected"]].concat();
                output.table(&columns, detail_rows(&traffic))?;
            }
            if !traffic.callers.is_empty() {
                output.line("")?;
                let columns = [&["caller"][..], &SUMMARY_COLUMNS, &["open", "encryption"]].concat();
                output.table(&columns, traffic.callers.iter().map(caller_row).collect())?;
            }
            for caller in &traffic.callers {
                let denials = caller.stats.map_or(0, |stats| stats.denials);
                if denials > 0 {
                    let name = weft_common::text::escape(&caller.name, &[]);
                    output.line(format_args!(
                        "denied: {} from {name}; {}",
                        plural(denials, "call"),
                        denial_remedy(&caller.name)
                    ))?;
                }
            }
            if !report.bypasses.is_empty() {
                output.line("")?;
                output.line("connections of the last hour that bypassed the mesh:")?;
                bypasses::show(&report.bypasses, output)?;
            }
            if let Some(state) = service_state(&traffic) {
                output.line(format_args!("problems: {state}; see `weft why {service}`"))?;
            }
        }
        self.notes().into_iter().try_for_each(|note| output.line(note))
    }

    /// Returns a service's statistics for `--json`, or null if they are unavailable.
    pub(crate) fn json(&self, service: &str) -> Value {
        let Ok(report) = &self.0 else { return Value::Null };
        let traffic = self.service(service).cloned().unwrap_or_default();
        let subsets = traffic.subsets.iter().map(
            |subset| json!({"subset": subset.subset, "instances": subset.instances, "stats": stats_json(subset.stats)}),
        );
        let circuits = traffic.open_circuits.iter().map(|it| json!({"method": it.method, "nodes": it.nodes}));
        let missing = report.missing_nodes.iter().map(|node| json!({"name": node.name, "reason": node.reason}));
        json!({
            "window_ms": report.window_ms, "nodes": report.nodes, "missing_nodes": Value::from_iter(missing),
            "truncated": report.truncated, "stats": stats_json(traffic.stats), "failing": traffic.failing,
            "unresponsive": traffic.unresponsive,
            "open_circuits": Value::from_iter(circuits), "subsets": Value::from_iter(subsets),
            "instances": Value::from_iter(traffic.instances.iter().map(instance_json)),
            "routes": Value::from_iter(traffic.routes.iter().map(route_json)),
            "callers": Value::from_iter(traffic.callers.iter().map(caller_json)), "served_by": traffic.served_by,
            "bypasses": bypasses::to_json(&report.bypasses),
        })
    }
}

/// Returns the values for [`SUMMARY_COLUMNS`].
pub(crate) fn cells(stats: Option<TrafficStats>) -> [String; 4] {
    let Some(stats) = stats else { return ["?"; 4].map(str::to_owned) };
    [
        format_rate(stats.calls_per_second),
        format_success(stats.success_rate),
        format_latency(stats.p50_us),
        format_latency(stats.p99_us),
    ]
}

/// Returns a service's statistics with the worst row of each kind first.
pub(crate) fn ranked(traffic: &ServiceTraffic) -> ServiceTraffic {
    let mut traffic = traffic.clone();
    traffic.routes.sort_by_key(|route| worst_first(route.stats));
    traffic.callers.sort_by_key(|caller| worst_first(caller.stats));
    traffic.subsets.sort_by_key(|subset| worst_first(subset.stats));
    traffic.instances.sort_by_key(|instance| (instance.ejected_by.is_empty(), worst_first(instance.stats)));
    traffic
}

fn caller_row(caller: &NamedTraffic) -> Vec<String> {
    let connections = [caller.open.to_string(), format_encryption(caller.encryption()).to_owned()];
    [weft_common::text::escape(&caller.name, &[]).to_string()]
        .into_iter()
        .chain(cells(caller.stats))
        .chain(connections)
        .collect()
}

fn detail_rows(traffic: &ServiceTraffic) -> Vec<Vec<String>> {
    let row = |scope: String, stats: Option<TrafficStats>| {
        let counts = stats.unwrap_or_default();
        let counts = [counts.calls, counts.failures, counts.rejections].map(|count| count.to_string());
        [scope].into_iter().chain(cells(stats)).chain(counts).collect()
    };
    let mut rows = vec![row("service".to_owned(), traffic.stats)];
    let routes = traffic.routes.iter().filter(|route| route.stats.is_some_and(|stats| stats.calls > 0));
    rows.extend(routes.map(|route| row(format!("route {}", route.name), route.stats)));
    rows.extend(traffic.subsets.iter().map(|subset| row(format!("subset {}", subset.subset), subset.stats)));
    rows.extend(traffic.instances.iter().map(|instance| row(format!("instance {}", instance.address), instance.stats)));
    rows
}

fn instance_json(instance: &InstanceTraffic) -> Value {
    json!({
        "id": instance.id, "address": instance.address, "stats": stats_json(instance.stats), "failing": instance.failing,
        "ejected_by": instance.ejected_by, "ejection_reason": instance.ejection_reason,
        "unresponsive_ms": instance.unresponsive_ms,
    })
}

fn route_json(route: &NamedTraffic) -> Value {
    json!({"name": route.name, "stats": stats_json(route.stats), "failing": route.failing})
}

fn caller_json(caller: &NamedTraffic) -> Value {
    json!({
        "name": caller.name, "stats": stats_json(caller.stats), "open": caller.open,
        "encryption": format_encryption(caller.encryption()), "denials": caller.stats.map_or(0, |stats| stats.denials),
    })
}

fn stats_json(stats: Option<TrafficStats>) -> Value {
    let stats = stats.unwrap_or_default();
    json!({
        "calls": stats.calls, "failures": stats.failures, "rejections": stats.rejections,
        "cancellations": stats.cancellations, "calls_per_second": stats.calls_per_second,
        "success_rate": stats.success_rate, "p50_us": stats.p50_us, "p99_us": stats.p99_us, "mean_us": stats.mean_us,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unresponsive_instance_is_not_shown_as_simply_healthy() {
        let instances = vec![InstanceTraffic { id: 7, unresponsive_ms: 12_300, ..InstanceTraffic::default() }];
        let traffic = ServiceTraffic { service: "a.B".into(), instances, ..ServiceTraffic::default() };
        let report = CallReport(Ok(TrafficReport { services: vec![traffic], ..TrafficReport::default() }));
        let service = Service { name: "a.B".into(), instances: 1, instances_healthy: 1, ..Service::default() };
        assert_eq!(report.health_cell(&service), "1 of 1 (1 not responding)");
        assert_eq!(report.instance_state("a.B", 7).as_deref(), Some("not responding: calls have waited for 12 s"));
    }

    #[test]
    fn an_ejected_instance_is_not_shown_as_simply_healthy() {
        let ejected = InstanceTraffic {
            id: 7,
            ejected_by: vec!["n1".into()],
            ejection_reason: "5 consecutive failures".into(),
            ..InstanceTraffic::default()
        };
        let traffic = ServiceTraffic { service: "a.B".into(), instances: vec![ejected], ..ServiceTraffic::default() };
        let report = CallReport(Ok(TrafficReport { services: vec![traffic], ..TrafficReport::default() }));
        let service =
            |name: &str| Service { name: name.into(), instances: 3, instances_healthy: 3, ..Service::default() };
        assert_eq!(report.health_cell(&service("a.B")), "3 of 3 (1 ejected)");
        assert_eq!(report.health_cell(&service("a.C")), "3 of 3");
        assert_eq!(report.instance_state("a.B", 7).as_deref(), Some("ejected by n1: 5 consecutive failures"));
        assert_eq!(report.instance_state("a.B", 8), None);
        assert_eq!(report.summary_cells("a.C"), ["0.0/s", "-", "-", "-"]);
    }

    #[test]
    fn the_worst_service_and_route_come_first() {
        let stats = |failures: u32| {
            let success_rate = Some(1.0 - f64::from(failures) / 100.0);
            Some(TrafficStats { calls: 100, failures: failures.into(), success_rate, ..TrafficStats::default() })
        };
        let route = |name: &str, failures| NamedTraffic {
            name: name.into(),
            stats: stats(failures),
            failing: failures > 0,
            ..NamedTraffic::default()
        };
        let routes = vec![route("GET /a", 0), route("GET /z", 90)];
        let traffic = ServiceTraffic { service: "b".into(), stats: stats(1), routes, ..ServiceTraffic::default() };
        assert_eq!(detail_rows(&ranked(&traffic))[1][0], "route GET /z");

        let report = CallReport(Ok(TrafficReport { services: vec![traffic], ..TrafficReport::default() }));
        let services = [("a", 1), ("b", 1), ("c", 0)].map(|(name, instances_healthy)| Service {
            name: name.into(),
            instances: 1,
            instances_healthy,
            ..Service::default()
        });
        let cells: Vec<_> = report.rank_services(&services).into_iter().map(|it| report.health_cell(it)).collect();
        assert_eq!(cells, ["0 of 1", "1 of 1 (GET /z fails)", "1 of 1"]);
    }

    #[test]
    fn unavailable_statistics_are_not_shown_as_zero() {
        let report = CallReport(Err("timed out".into()));
        assert_eq!(report.summary_cells("a.B"), ["?"; 4]);
        assert_eq!(report.json("a.B"), Value::Null);
        assert_eq!(report.notes(), ["call statistics are unavailable: timed out"]);
    }
}
