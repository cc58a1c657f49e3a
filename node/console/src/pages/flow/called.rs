//! Models each called service as an M/M/c queue whose servers are its instances.

use std::time::Duration;

use maud::{Html, html};
use weft_cluster_events::flow::Queue;
use weft_proto::v1::Service;

use super::{SHARE, difference, off, percent};
use crate::pages::services::calls::{self, CallCounts};
use crate::pages::to;
use crate::query::Query;
use crate::table::Table;
use crate::{Console, show};

/// A service with its per-second call statistics, which are unknown until two samples exist.
struct Row<'a> {
    service: &'a Service,
    calls: Option<CallCounts>,
}

impl Row<'_> {
    /// Returns the M/M/c queue that has the measured mean response time. The real queue is inside the instances, where
    /// Weft cannot observe it.
    fn queue(&self) -> Option<Queue> {
        let calls = self.calls.as_ref()?;
        Queue::responding_in(calls.made, calls.mean()?, self.service.instances_healthy)
    }

    fn measured_p99(&self) -> Option<f64> {
        self.calls.as_ref()?.quantile(SHARE)
    }

    fn predicted_p99(&self) -> Option<f64> {
        Some(self.queue()?.response_within_s(SHARE))
    }

    /// Returns the smallest number of instances that responds to 99% of calls within the target time.
    fn needed(&self, within: Duration) -> Option<u32> {
        Queue::servers_for(self.calls.as_ref()?.made, self.queue()?.service_s(), SHARE, within.as_secs_f64())
    }
}

/// Renders the table of the services that this node's clients have called.
pub(super) fn section(console: &Console, query: &Query, services: &[Service], within: Option<Duration>) -> Html {
    let metrics = console.backend().metrics();
    let counted = calls::read(&metrics, query.namespace());
    let rows = services.iter().filter_map(|service| {
        let rate =
            |name: &str, value| console.rate(format!("flow {}/{} {name}", service.namespace, service.name), value);
        Some(Row { service, calls: counted.get(service.name.as_str())?.per_second(rate) })
    });
    let rows: Vec<_> = rows.collect();
    let name = |row: &Row<'_>| to(query, &["services", &row.service.name], &row.service.name);
    let table = Table::new("Service calls")
        .text("service", |row: &Row<'_>| row.service.name.clone(), name)
        .number("calls/s", |row| row.calls.as_ref().map(|calls| calls.made), |rate| show::rate(Some(rate)))
        .count("healthy instances", |row| Some(row.service.instances_healthy.into()))
        .number("response time", |row| row.calls.as_ref()?.mean(), show::seconds)
        .number("service time", |row| Some(row.queue()?.service_s()), show::seconds)
        .number("utilisation", |row| Some(row.queue()?.utilisation()), percent)
        .number("waiting", |row| Some(row.queue()?.waiting()), |calls| format!("{calls:.1}"))
        .number("p99", Row::measured_p99, show::seconds)
        .number("p99 predicted", Row::predicted_p99, show::seconds)
        .number("deviation", |row| off(row.measured_p99()?, row.predicted_p99()), difference);
    let table = match within {
        Some(within) => table.count("instances needed", move |row| row.needed(within).map(u64::from)),
        None => table,
    };
    html! {
        @if !rows.is_empty() {
            h2 { "Service calls" }
            (table.render_all(query, rows))
            p.faint {
                "Calls from this node's clients, measured while the page is open. Service time, utilisation and waiting calls are estimated from "
                "an M/M/c queue with the measured response time, in which each instance handles one call at a time."
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn infers_queue_from_measured_response_time() {
        let labels = r#"namespace="default",service="a",code="OK""#;
        let page = format!(
            "weft_calls_made_total{{{labels}}} 500\nweft_calls_seconds_sum{{{labels}}} 10\n\
             weft_calls_seconds_bucket{{le=\"0.1\",{labels}}} 495\nweft_calls_seconds_bucket{{le=\"+Inf\",{labels}}} 500\n"
        );
        let counted = &calls::read(&page, "")["a"];
        let service = Service { instances_healthy: 1, ..Service::default() };
        let row = Row { service: &service, calls: counted.per_second(|_, value| Some(value / 10.0)) };
        // M/M/1 with 50 calls a second that take 20 ms: mu = 50 + 1 / 0.02, and p99 = 0.02 ln 100.
        let is_near = |found: Option<f64>, wanted: f64| found.is_some_and(|found| (found - wanted).abs() < 1e-6);
        assert!(is_near(row.queue().map(|queue| queue.utilisation()), 0.5), "{:?}", row.queue());
        assert!(is_near(row.predicted_p99(), 0.02 * 100_f64.ln()) && is_near(row.measured_p99(), 0.1));
        assert_eq!(row.needed(Duration::from_millis(60)), Some(2));
        assert_eq!(Row { service: &service, calls: counted.per_second(|_, _| None) }.queue(), None);
    }
}
