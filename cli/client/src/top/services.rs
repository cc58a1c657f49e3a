//! The services in `weft top`, each followed by its subsets and by its instances with recent calls.

use serde_json::{Value, json};
use weft_cli_base::output::plural;
use weft_sdk::Service;
use weft_sdk::traffic::{InstanceTraffic, TrafficStats};

use crate::call_stats::{CallReport, SUMMARY_COLUMNS, cells, ranked};

pub(super) const COLUMNS: &[&str] =
    &["service", "healthy", SUMMARY_COLUMNS[0], SUMMARY_COLUMNS[1], SUMMARY_COLUMNS[2], SUMMARY_COLUMNS[3]];

pub(super) fn rows(services: &[Service], calls: &CallReport) -> Vec<Vec<String>> {
    let row = |name: String, state: String, stats: Option<TrafficStats>| -> Vec<String> {
        [name, state].into_iter().chain(cells(stats)).collect()
    };
    let mut rows = Vec::new();
    for service in calls.rank_services(services) {
        rows.push(row(service.name.clone(), calls.health_cell(service), calls.stats(&service.name)));
        let Some(traffic) = calls.service(&service.name).map(ranked) else { continue };
        for subset in &traffic.subsets {
            rows.push(row(format!("  {}", subset.subset), plural(subset.instances, "instance"), subset.stats));
        }
        for instance in &traffic.instances {
            rows.push(row(format!("  {}", instance.address), state(instance).to_owned(), instance.stats));
        }
    }
    rows
}

fn state(instance: &InstanceTraffic) -> &'static str {
    match (instance.ejected_by.is_empty(), instance.failing) {
        (false, _) => "ejected",
        _ if instance.unresponsive_ms > 0 => "not responding",
        (true, true) => "failing",
        (true, false) => "",
    }
}

pub(super) fn json(service: &Service, calls: &CallReport) -> Value {
    json!({
        "name": service.name, "instances": service.instances, "healthy": service.instances_healthy,
        "traffic": calls.json(&service.name),
    })
}
