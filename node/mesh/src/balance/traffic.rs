//! Applies a service's traffic policies to a call: subset selection and fault injection.

use std::pin::pin;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::time::{Instant, sleep_until};
use weft_cluster_registry::policy::{CallPolicy, CallTarget, route_matches};
use weft_cluster_registry::registry::{Service, names};
use weft_cluster_routing::route::{Availability, Fault, RoutedCall};
use weft_proto::v1::{Error, ErrorCode, HeaderRoute};

use super::balancer::BalancerPool;
use crate::CallRouter;
use crate::call::CallSpec;
use crate::call::body::CallClient;
use crate::call::failure::CallError;
use crate::call::protocol::{Head, Protocol};
use crate::call::relay::while_connected;
use crate::checks::authorization::is_reflection;

/// Metrics of fault injection and mirroring.
#[derive(Clone, Default)]
pub(crate) struct TrafficMetrics {
    faults: Counter,
    pub(crate) mirrored: Counter,
    pub(crate) mirrors_dropped: Counter,
    pub(crate) mirrors_open: Gauge,
}

impl TrafficMetrics {
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "weft_calls_faults_injected",
            "Number of calls delayed or aborted by fault injection",
            self.faults.clone(),
        );
        registry.register("weft_calls_mirrored", "Number of copies sent to mirror instances", self.mirrored.clone());
        registry.register(
            "weft_calls_mirrors_dropped",
            "Number of copies not sent because the request was too large or incomplete, or no mirror instance had capacity",
            self.mirrors_dropped.clone(),
        );
        registry.register("weft_calls_mirrors_open", "Number of copies in flight", self.mirrors_open.clone());
    }
}

impl<'a> CallSpec<'a> {
    /// Returns the target that method patterns match against. `path` is the request's path, which only counts for HTTP.
    pub(crate) fn target(&self, path: &'a str) -> CallTarget<'a> {
        let path = if self.service.starts_with(names::HTTP) { path } else { "" };
        CallTarget { service: self.service, method: self.method, path }
    }

    /// Returns the service's policies that match this call.
    #[inline]
    pub(crate) fn policy<'s>(&self, service: &'s Service, path: &str) -> CallPolicy<'s> {
        if service.record().policies.is_empty() {
            return CallPolicy::default();
        }
        service.call_policy(&self.target(path))
    }
}

impl BalancerPool {
    /// Returns the indexes of the members that a call may go to, or `None` for all active ones. `turn` is the call's number.
    ///
    /// # Errors
    /// `NO_INSTANCE` if the call's subset has neither a callable instance nor a last resort.
    pub(crate) fn eligible(
        &self,
        call: &CallSpec<'_>,
        head: &impl Head,
        turn: u64,
        availability: &dyn Fn(usize) -> Availability,
    ) -> Result<Option<&[usize]>, Error> {
        // Without any member, the balancer's error is the better one: it has the result of the health check.
        if self.subsets.is_unrestricted() || self.ready == 0 {
            return Ok(None);
        }
        let policy = call.policy(&self.service, head.path());
        let matches = |route: &HeaderRoute| selects(head, route);
        let routed = RoutedCall { policy, turn, key: call.key, matches: &matches, availability };
        match (self.subsets.eligible(&routed), &self.fallback_subsets) {
            (Err(_), Some(with_last_resorts)) => with_last_resorts.eligible(&routed),
            (eligible, _) => eligible,
        }
    }

    /// Returns the hash of the subset that all attempts of a call must use, or 0 if there is none.
    pub(crate) fn confinement(&self, call: &CallSpec<'_>, head: &impl Head, turn: u64, now_us: u64) -> u64 {
        let policy = call.policy(&self.service, head.path());
        let matches = |route: &HeaderRoute| selects(head, route);
        let availability = |index: usize| match self.members[index].stats.is_unreachable(now_us) {
            true => Availability::Unreachable,
            false => Availability::Available,
        };
        self.subsets.confinement(&RoutedCall {
            policy,
            turn,
            key: call.key,
            matches: &matches,
            availability: &availability,
        })
    }
}

fn selects(head: &impl Head, route: &HeaderRoute) -> bool {
    head.header_values(&route.header).any(|value| route_matches(route, value))
}

impl CallRouter {
    /// Returns the fault to inject into a call, if any.
    pub(crate) fn fault(&self, service: &Service, call: &CallSpec<'_>, path: &str, turn: u64) -> Option<Fault> {
        Fault::select(&call.policy(service, path), turn, || self.host.wall()).filter(|_| !is_reflection(call, path))
    }

    /// Delays a call, aborts it, or both.
    ///
    /// # Errors
    /// `UNREACHABLE` for an abort, `DEADLINE` if the delay outlasts the call's deadline, or `Gone`.
    pub(crate) async fn inject<P: Protocol>(
        &self,
        fault: Fault,
        call: &CallSpec<'_>,
        client: &mut impl CallClient<P>,
    ) -> Result<(), CallError> {
        self.shared.metrics.traffic.faults.inc();
        if fault.delay_ms > 0 {
            let end = Instant::now() + Duration::from_millis(fault.delay_ms.into());
            let deadline = call.deadline.filter(|deadline| *deadline <= end);
            while_connected(client, pin!(sleep_until(deadline.unwrap_or(end)))).await?;
            if deadline.is_some() {
                return Err(CallError::deadline_exceeded());
            }
        }
        if fault.abort {
            let message =
                format!("the call to {} was aborted by fault injection; see `weft service fault`", call.service);
            return Err(CallError::refused(ErrorCode::Unreachable, message));
        }
        Ok(())
    }
}
