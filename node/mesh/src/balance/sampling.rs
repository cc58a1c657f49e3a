//! Samples calls for `weft why`: one per service at intervals, and some failed ones. Other calls only compare an existing
//! timestamp.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;
use weft_cluster_base::ids::InstanceId;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::route;
use weft_proto::internal::v1::DecisionRecord;
use weft_proto::v1::Balance;

use super::balancer::{BalancerPool, Member};
use super::direct::Reach;
use super::selection::Choice;
use crate::CallRouter;
use crate::call::CallSpec;

/// Minimum time between two recorded choices of one service.
const CHOICES_EVERY: Duration = Duration::from_secs(10);
/// Minimum time between two recorded failures, across all services.
const FAILURES_EVERY: Duration = Duration::from_millis(50);

/// Lets one event pass per interval.
#[derive(Debug, Default)]
pub(crate) struct IntervalSampler {
    next_us: AtomicU64,
}

impl IntervalSampler {
    fn take(&self, now_us: u64, every: Duration) -> bool {
        let next = self.next_us.load(Ordering::Relaxed);
        let later = now_us + every.as_micros() as u64;
        now_us >= next && self.next_us.compare_exchange(next, later, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }
}

impl CallRouter {
    /// Records the first instance of a sampled call, and why it was chosen.
    pub(crate) fn note_choice(&self, call: &CallSpec<'_>, rotation: &BalancerPool, choice: Choice, now_us: u64) {
        if !rotation.state.choices.take(now_us, CHOICES_EVERY) {
            return;
        }
        let view = self.view.borrow().clone();
        let member = &rotation.members[choice.index];
        let why = match (rotation.active(), rotation.service.record().balance()) {
            _ if choice.is_probe => "it is ejected, and this call probes it".to_owned(),
            _ if choice.index >= rotation.callable => {
                "it is busy or draining, but no other instance is eligible".to_owned()
            }
            (1, _) => "it is the only available instance".to_owned(),
            (count, Balance::Keyed) if call.key.is_some() => {
                format!("selected from {count} instances by the call's key")
            }
            (count, Balance::RoundRobin) => format!("selected from {count} instances by round robin"),
            (count, Balance::Random) => format!("selected from {count} instances at random"),
            (count, Balance::Weighted) => format!("selected from {count} instances at random by weight"),
            (count, _) => format!("the less loaded of two picked at random from {count} instances"),
        };
        let direct = if matches!(member.reach, Reach::Direct { .. }) { "directly or " } else { "" };
        let text =
            format!("sends a call to {} {direct}via {}: {why}", member.instance.address, view.name_of(member.home));
        self.note(&view, call, text);
    }

    /// Records a sample of the calls that got no response.
    pub(crate) fn note_failure(&self, call: &CallSpec<'_>, tried: &[InstanceId], cause: &str, now: Instant) {
        if !self.failures.take(self.micros(now), FAILURES_EVERY) {
            return;
        }
        let view = self.view.borrow().clone();
        let address = |id: &InstanceId| view.registry.instance(*id).map(|instance| instance.address.as_str());
        let tried: Vec<&str> = tried.iter().filter_map(address).collect();
        let at = if tried.is_empty() { "no instance was tried".into() } else { format!("tried {}", tried.join(", ")) };
        self.note(&view, call, format!("got no response to a call: {cause}; {at}"));
    }

    /// Records that an instance is avoided for `calls.instance_backoff`.
    pub(crate) fn note_unreachable(&self, call: &CallSpec<'_>, member: &Member, why: &str) {
        let address = &member.instance.address;
        let backoff = self.shared.config.instance_backoff;
        let text = format!("sends no calls to {address} for {backoff:?}: {why}");
        self.note(&self.view.borrow().clone(), call, text);
    }

    fn note(&self, view: &ClusterView, call: &CallSpec<'_>, text: String) {
        let service = route::service(view, call.namespace, call.service);
        let service = service.map_or(call.service, |service| &service.record().name).to_owned();
        let namespace = weft_cluster_registry::registry::names::namespace_or_default(call.namespace).to_owned();
        let trace = call.caller.trace.id().unwrap_or_default().to_owned();
        let method = if call.method.is_empty() { "-" } else { call.method }.to_owned();
        self.decisions.record(DecisionRecord { text, namespace, service, method, trace, ..DecisionRecord::default() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passes_one_event_per_interval() {
        let turns = IntervalSampler::default();
        let passed: Vec<u64> = (0..100).filter(|now| turns.take(*now, Duration::from_micros(30))).collect();
        assert_eq!(passed, [0, 30, 60, 90]);
    }
}
