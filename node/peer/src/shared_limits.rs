//! Exchanges this node's demand for cluster-wide limits with the coordinator, and acts as the coordinator for other nodes.

use std::fmt;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::shared_limits::{LimitCoordinator, REPORT_INTERVAL, ReportScope, SharedLimits, coordinator};
use weft_link::Links;
use weft_proto::internal::v1::control_request::Request;
use weft_proto::internal::v1::control_response::Response;
use weft_proto::internal::v1::{RateSharesRequest, RateSharesResponse};
use weft_shard::ShardManager;

/// How long a node waits for its shares.
const EXCHANGE_TIMEOUT: Duration = Duration::from_millis(500);
/// The shortest time between two reports, however many limits come into use.
const REPORT_GAP: Duration = Duration::from_millis(10);
/// The subject of the warning, and of the problem in `weft check`, while exchanges fail.
const STALL_SUBJECT: &str = "updates of this node's shares of rate limits and quotas";

/// Why a node received no shares.
#[derive(Debug)]
enum ExchangeError {
    NoCoordinator,
    NoResponse { coordinator: String, reason: String },
}

impl fmt::Display for ExchangeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoCoordinator => f.write_str("no majority of the registry's voters is reachable")?,
            Self::NoResponse { coordinator, reason } => write!(f, "node {coordinator} did not respond ({reason})")?,
        }
        f.write_str(", so the node enforces an equal share of each limit")
    }
}

/// Keeps this node's shares up to date. Cheap to clone.
#[derive(Clone)]
pub struct ShareExchange {
    limits: Arc<SharedLimits>,
    coordinator: Arc<Mutex<LimitCoordinator>>,
    links: Links,
    metrics: ShareMetrics,
}

#[derive(Clone, Default)]
struct ShareMetrics {
    shares: Gauge,
    demands: Gauge,
    reports: Counter,
    report_failures: Counter,
    caller_overflows: Counter,
}

impl ShareExchange {
    pub fn new(limits: Arc<SharedLimits>, links: Links) -> ShareExchange {
        ShareExchange { limits, coordinator: Arc::default(), links, metrics: ShareMetrics::default() }
    }

    /// Responds to a node's report.
    pub fn allocate(&self, from: NodeId, report: &RateSharesRequest) -> RateSharesResponse {
        let mut coordinator = self.coordinator.lock().unwrap_or_else(PoisonError::into_inner);
        let response = coordinator.allocate(from, report, Instant::now().into_std());
        self.metrics.demands.set(coordinator.demands() as i64);
        response
    }

    /// Reports the demand until the node stops. Sends nothing and sets no timer while no limit is in use.
    pub async fn run(self, mut views: watch::Receiver<Arc<ClusterView>>, shards: ShardManager) {
        // `None` while no limit is in use.
        let mut next_report: Option<Instant> = None;
        loop {
            let has_new = poll_fn(|context| self.limits.poll_new(context));
            match next_report {
                Some(at) => tokio::select! { biased; () = sleep_until(at) => {}, () = has_new => {} },
                // A new view may have a quota for connections that are already open.
                None => tokio::select! {
                    biased;
                    () = has_new => {}
                    changed = views.changed() => if changed.is_err() { return },
                },
            }

            let now = Instant::now();
            let view = views.borrow_and_update().clone();
            let scope = if next_report.is_some_and(|at| now < at) { ReportScope::New } else { ReportScope::All };
            let report = self.limits.report(&view, scope, now.into_std());
            self.metrics.shares.set(self.limits.shares() as i64);
            let overflows = self.limits.take_overflows();
            self.metrics.caller_overflows.inc_by(overflows);
            if overflows > 0 {
                weft_host::capacity::reached("limited_callers_max", "further callers share one per-caller rate limit");
            }
            if scope == ReportScope::All {
                next_report = (!report.demands.is_empty()).then(|| now + REPORT_INTERVAL);
            }
            if !report.demands.is_empty() {
                let response = self.request_shares(&view, &report, &shards).await;
                self.limits.apply(&report, response.as_ref(), Instant::now().into_std());
                sleep(REPORT_GAP).await;
            }
        }
    }

    async fn request_shares(
        &self,
        view: &ClusterView,
        report: &RateSharesRequest,
        shards: &ShardManager,
    ) -> Option<RateSharesResponse> {
        self.metrics.reports.inc();
        let response = self.exchange(view, report).await;
        match &response {
            Ok(_) => shards.stalls().recovered(STALL_SUBJECT),
            Err(error) => {
                self.metrics.report_failures.inc();
                shards.stalls().failed(STALL_SUBJECT, &error.to_string());
            }
        }
        response.ok()
    }

    async fn exchange(
        &self,
        view: &ClusterView,
        report: &RateSharesRequest,
    ) -> Result<RateSharesResponse, ExchangeError> {
        let node = coordinator(view).ok_or(ExchangeError::NoCoordinator)?;
        if node == view.me {
            return Ok(self.allocate(node, report));
        }
        let reason = match self.links.control_request(node, Request::RateShares(report.clone()), EXCHANGE_TIMEOUT).await
        {
            Ok(Some(Response::RateShares(response))) => return Ok(response),
            Ok(Some(Response::Error(error))) => error.message,
            Ok(_) => "unexpected response".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(ExchangeError::NoResponse { coordinator: view.name_of(node), reason })
    }

    pub fn register(&self, registry: &mut Registry) {
        self.metrics.register(registry);
    }
}

impl ShareMetrics {
    fn register(&self, registry: &mut Registry) {
        registry.register(
            "weft_limits_shares",
            "Number of rate limits and quotas of which this node holds a share",
            self.shares.clone(),
        );
        registry.register(
            "weft_limits_demands",
            "Number of demands for shares that this node stores as coordinator",
            self.demands.clone(),
        );
        registry.register(
            "weft_limits_reports",
            "Number of times this node requested new shares",
            self.reports.clone(),
        );
        registry.register(
            "weft_limits_report_failures",
            "Number of requests for shares that failed",
            self.report_failures.clone(),
        );
        registry.register(
            "weft_limits_caller_overflows",
            "Number of calls that used a common per-caller limit because this node tracked too many callers",
            self.caller_overflows.clone(),
        );
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use weft_proto::internal::v1::{ControlRequest, ControlResponse, LimitDemand};

    use super::*;

    #[test]
    fn rate_share_messages_do_not_change() {
        let report =
            RateSharesRequest { demands: vec![LimitDemand { id: 7, limit: 1_000, demand: 1_250.5, taken: None }] };
        let request = ControlRequest { request: Some(Request::RateShares(report)) };
        let shares = RateSharesResponse { shares: vec![333.25], spare: Vec::new() };
        let response = ControlResponse { response: Some(Response::RateShares(shares)) };
        weft_fuzz::golden("control-rate-shares", &[request.encode_to_vec(), response.encode_to_vec()].concat());
    }

    #[test]
    fn spare_call_fields_do_not_change() {
        let demand = LimitDemand { taken: Some(0), ..LimitDemand::default() };
        let shares = RateSharesResponse { shares: Vec::new(), spare: vec![2.5] };
        weft_fuzz::golden("control-rate-shares-level-4", &[demand.encode_to_vec(), shares.encode_to_vec()].concat());
    }
}
