//! Runs a policy's circuit breaker on this node, and reports its changes.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::stats::ServiceMeter;
use weft_cluster_base::errors::{error, with_retry_after};
use weft_cluster_routing::route::{self, CallTraits, Circuit, CircuitChange, CircuitOutcome, CircuitPass};
use weft_proto::internal::v1::ServiceRecord;
use weft_proto::v1::{CircuitBreaker, Error, ErrorCode};

pub(super) struct Breaker {
    /// The `method` of the policy.
    method: String,
    circuit: Mutex<Circuit>,
    meter: Arc<ServiceMeter>,
    created: Instant,
}

/// An admitted call. Its outcome is recorded when it is dropped, so that a probe that a later limit rejects is replaced.
pub(super) struct BreakerPass {
    breaker: Arc<Breaker>,
    settings: CircuitBreaker,
    pass: CircuitPass,
    outcome: CircuitOutcome,
}

impl Breaker {
    pub(super) fn new(method: &str, meter: Arc<ServiceMeter>) -> Breaker {
        Breaker { method: method.to_owned(), circuit: Mutex::default(), meter, created: Instant::now() }
    }

    fn now_us(&self) -> u64 {
        self.created.elapsed().as_micros() as u64
    }

    /// Admits a call.
    ///
    /// # Errors
    /// `UNREACHABLE` if the circuit is open, with the time until the next probe.
    pub(super) fn admit(
        self: &Arc<Self>,
        service: &ServiceRecord,
        settings: CircuitBreaker,
        traits: CallTraits,
    ) -> Result<BreakerPass, Error> {
        let admitted = self.circuit.lock().admit(&settings, traits, self.now_us());
        let pass = admitted.map_err(|wait| {
            let subject = route::policy_subject(service, &self.method);
            let wait_ms = wait.as_micros().div_ceil(1_000);
            let message = format!(
                "the circuit breaker of {subject} is open because too many calls failed; retry in {wait_ms} ms"
            );
            with_retry_after(error(ErrorCode::Unreachable, message), wait)
        })?;
        Ok(BreakerPass { breaker: self.clone(), settings, pass, outcome: CircuitOutcome::Neutral })
    }

    fn record(&self, settings: &CircuitBreaker, pass: CircuitPass, outcome: CircuitOutcome) {
        // The lock is held while the change is reported, so that reports arrive in the order of the changes.
        let mut circuit = self.circuit.lock();
        let reason = match circuit.record(settings, pass, outcome, self.now_us()) {
            None => return,
            Some(CircuitChange::Closed) if circuit.is_open() => return,
            Some(CircuitChange::Closed) => return self.meter.circuit_closed(&self.method),
            Some(CircuitChange::Opened { failures, calls, scope }) => {
                format!("{failures} of the last {calls} calls failed; it rejects {scope}")
            }
            Some(CircuitChange::ProbeFailed) => "the probe call failed".to_owned(),
        };
        self.meter.circuit_opened(&self.method, Circuit::open_time(settings), &reason);
    }
}

impl BreakerPass {
    pub(super) fn finish(mut self, outcome: CircuitOutcome) {
        self.outcome = outcome;
    }
}

impl Drop for BreakerPass {
    fn drop(&mut self) {
        self.breaker.record(&self.settings, self.pass, self.outcome);
    }
}
