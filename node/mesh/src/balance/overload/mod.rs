//! Overload protection: admits a call under its service's circuit breaker, rate limits and concurrency limits, in that order.
//!
//! A call is admitted once, by the node that its client is connected to. Its retries and hedges share the admission.

mod breaker;
mod metrics;
mod slots;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_cluster_registry::registry::Service;
use weft_cluster_routing::route::{self, CallTraits, CircuitOutcome};
use weft_proto::v1::{Error, Policy};

use super::balancer::BalancerPool;
use crate::CallRouter;
use crate::call::CallSpec;
use crate::call::protocol::Head;
use crate::checks::authorization::is_reflection;
use crate::stats::ServiceMeter;
use breaker::{Breaker, BreakerPass};
pub(crate) use metrics::OverloadMetrics;
use slots::{CallSlot, CallSlots};

/// A service's state that outlives a change of its settings, by the `method` of the policy.
#[derive(Default)]
pub(crate) struct OverloadState {
    slots: Mutex<BTreeMap<String, Arc<CallSlots>>>,
    breakers: Mutex<BTreeMap<String, Arc<Breaker>>>,
}

/// The part of [`OverloadState`] that the policies of one view use.
pub(crate) struct ServiceLimits {
    slots: BTreeMap<String, Arc<CallSlots>>,
    breakers: BTreeMap<String, Arc<Breaker>>,
}

/// Holds a call's place under the concurrency limits until it is dropped.
pub(crate) struct Admission(Box<AdmissionParts>);

#[derive(Default)]
struct AdmissionParts {
    pass: Option<BreakerPass>,
    _slots: Vec<CallSlot>,
}

impl ServiceLimits {
    /// Updates `state` to the service's policies. Returns `None` if they have no limit and no circuit breaker.
    pub(crate) fn new(service: &Service, state: &OverloadState, meter: &Arc<ServiceMeter>) -> Option<ServiceLimits> {
        let policies = &service.record().policies;
        let limited = policies.iter().filter(|policy| policy.concurrency.is_some());
        let slots = retain_methods(&state.slots, limited, |_| CallSlots::default());
        let guarded = policies.iter().filter(|policy| policy.circuit_breaker.is_some());
        let breakers = retain_methods(&state.breakers, guarded, |method| Breaker::new(method, meter.clone()));

        let has_rate_limits = policies.iter().any(|policy| !policy.rate_limits.is_empty());
        (has_rate_limits || !slots.is_empty() || !breakers.is_empty()).then_some(ServiceLimits { slots, breakers })
    }

    /// Counts a call that another node has admitted under the concurrency limits.
    pub(crate) fn adopt(&self, service: &Service, call: &CallSpec<'_>) -> Admission {
        let policies = service.call_policy(&call.target(""));
        let slots = policies.matching().filter_map(|(_, policy)| self.slots.get(&policy.method));
        Admission(Box::new(AdmissionParts { pass: None, _slots: slots.map(CallSlots::occupy).collect() }))
    }
}

/// Leaves one entry in `entries` for each of `policies`, and returns a copy.
fn retain_methods<'a, T>(
    entries: &Mutex<BTreeMap<String, Arc<T>>>,
    policies: impl Iterator<Item = &'a Policy>,
    create: impl Fn(&str) -> T,
) -> BTreeMap<String, Arc<T>> {
    let mut entries = entries.lock();
    let mut previous = std::mem::take(&mut *entries);
    for Policy { method, .. } in policies {
        let entry = previous.remove(method).unwrap_or_else(|| Arc::new(create(method)));
        entries.insert(method.clone(), entry);
    }
    entries.clone()
}

impl Admission {
    /// Reports the call's final outcome to its circuit breaker.
    pub(crate) fn finish(self, outcome: CircuitOutcome) {
        if let Some(pass) = self.0.pass {
            pass.finish(outcome);
        }
    }
}

impl CallRouter {
    /// Admits a call, after waiting for a slot if a concurrency limit allows that. `turn` is the call's number, and `began` its arrival.
    ///
    /// # Errors
    /// `UNREACHABLE` if the circuit is open, or `OVERLOADED` if the call is over a limit.
    pub(crate) async fn admit(
        &self,
        limits: &ServiceLimits,
        rotation: &BalancerPool,
        call: &CallSpec<'_>,
        head: &impl Head,
        turn: u64,
        began: Instant,
    ) -> Result<Admission, Error> {
        let path = head.path();
        // Reflection precedes a JSON call. It must not use up that call's limits, or close a circuit as its probe.
        if is_reflection(call, path) {
            return Ok(Admission(Box::default()));
        }
        let metrics = &self.shared.metrics.overload;
        let service = rotation.service.record();
        let policies = rotation.service.call_policy(&call.target(path));

        let mut pass = None;
        if let Some((method, settings)) = policies.circuit_breaker()
            && let Some(breaker) = limits.breakers.get(method)
        {
            let traits = CallTraits {
                origin: call.origin(),
                subset: rotation.confinement(call, head, turn, self.micros(began)),
                target: route::key_hash(call.method.as_bytes()).rotate_left(1) ^ route::key_hash(path.as_bytes()),
                timeout_us: call.deadline.map(|deadline| (deadline - began).as_micros() as u64),
            };
            pass =
                Some(breaker.admit(service, *settings, traits).inspect_err(|_| metrics.rejected("circuit_breaker"))?);
        }

        let now = Instant::now().into_std();
        route::take_rate_limits(&self.limits, &rotation.view, service, policies, &call.caller.principal, now)
            .inspect_err(weft_host::capacity::record)
            .inspect_err(|_| metrics.rejected("rate"))?;

        // All calls take their slots in the same order, so they cannot deadlock. The whole service's policy is the first one
        // and is taken last, so that calls waiting for one method do not block the other methods.
        let mut limited: Vec<_> =
            policies.matching().filter_map(|(_, policy)| Some((&policy.method, policy.concurrency?))).collect();
        let mut slots = Vec::with_capacity(limited.len());
        let serial_key = call.key.filter(|_| rotation.service.slot_settings().is_some_and(|settings| settings.serial));
        while let Some((method, limit)) = limited.pop() {
            let Some(call_slots) = limits.slots.get(method) else { continue };
            let wait_max = self.shared.config.room_timeout;
            let slot = call_slots.acquire(limit, serial_key, wait_max, &metrics.pending).await.map_err(|full| {
                metrics.rejected("concurrency");
                full.into_error(&route::policy_subject(service, method), limit, wait_max)
            })?;
            slots.push(slot);
        }

        Ok(Admission(Box::new(AdmissionParts { pass, _slots: slots })))
    }
}
