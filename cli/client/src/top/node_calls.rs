//! The fields `calls_per_s`, `failed_per_s` and `call_ms` of `weft top --json`.
//!
//! Scripts rely on their meaning, which differs from that of `traffic`: they cover the nodes in `--admin-listen` during one
//! interval, and every status other than OK counts as failed.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use weft_cli_base::server::Target;
use weft_console::measures::read;

use crate::admin_port::AdminPort;

/// The counters of one service.
#[derive(Clone, Copy, Default)]
struct CallTotals {
    calls: f64,
    failed: f64,
    seconds: f64,
}

/// The calls to one service between two samples.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct CallRates {
    pub(super) calls_per_s: f64,
    pub(super) failed_per_s: f64,
    pub(super) mean_ms: f64,
}

/// The call counters of some nodes, by service.
#[derive(Default)]
pub(super) struct NodeCalls(BTreeMap<String, CallTotals>);

impl NodeCalls {
    /// Reads the metrics of `nodes`. Skips those that do not respond or belong to another cluster.
    pub(super) async fn fetch(nodes: &[SocketAddr], target: &Target, cluster_id: u64) -> NodeCalls {
        let metrics = |listen: SocketAddr| async move {
            AdminPort::open(listen, target, Some(cluster_id)).await?.page("/metrics").await
        };
        let mut calls = NodeCalls::default();
        for page in join_all(nodes.iter().copied().map(metrics)).await.into_iter().flatten() {
            calls.add(&page, &target.namespace);
        }
        calls
    }

    fn add(&mut self, page: &str, namespace: &str) {
        for measure in read(page).filter(|measure| measure.label("namespace") == namespace) {
            let Some(part @ ("sum" | "count")) = measure.name.strip_prefix("weft_calls_seconds_") else { continue };
            let totals = self.0.entry(measure.label("service").to_owned()).or_default();
            if part == "sum" {
                totals.seconds += measure.value;
            } else {
                totals.calls += measure.value;
                totals.failed += if measure.label("code") == "OK" { 0.0 } else { measure.value };
            }
        }
    }

    /// Returns the rates since `before`, or `None` if the nodes have never called the service or no time has passed.
    pub(super) fn rates(&self, before: &NodeCalls, elapsed: Duration, service: &str) -> Option<CallRates> {
        let now = self.0.get(service).filter(|_| !elapsed.is_zero())?;
        let then = before.0.get(service).copied().unwrap_or_default();
        let calls = (now.calls - then.calls).max(0.0);
        Some(CallRates {
            calls_per_s: calls / elapsed.as_secs_f64(),
            failed_per_s: (now.failed - then.failed).max(0.0) / elapsed.as_secs_f64(),
            mean_ms: if calls > 0.0 { (now.seconds - then.seconds).max(0.0) * 1e3 / calls } else { 0.0 },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(successes: u32, client_errors: u32, seconds: f64) -> NodeCalls {
        let page = format!(
            "weft_calls_seconds_sum{{namespace=\"default\",service=\"http:site\",code=\"OK\"}} {seconds}\n\
             weft_calls_seconds_count{{namespace=\"default\",service=\"http:site\",code=\"OK\"}} {successes}\n\
             weft_calls_seconds_count{{namespace=\"default\",service=\"http:site\",code=\"HTTP_4XX\"}} {client_errors}\n\
             weft_calls_seconds_count{{namespace=\"blue\",service=\"http:site\",code=\"OK\"}} {successes}\n"
        );
        let mut calls = NodeCalls::default();
        calls.add(&page, "default");
        calls
    }

    #[test]
    fn rates_cover_one_interval_and_count_client_errors_as_failed() {
        let before = sample(10, 1, 1.0);
        let after = sample(16, 3, 1.5);
        let elapsed = Duration::from_secs(2);
        let expected = CallRates { calls_per_s: 4.0, failed_per_s: 1.0, mean_ms: 62.5 };
        assert_eq!(after.rates(&before, elapsed, "http:site"), Some(expected));
        assert_eq!(after.rates(&before, elapsed, "http:other"), None);
        assert_eq!(after.rates(&before, Duration::ZERO, "http:site"), None);
    }
}
