//! Samples calls for `weft why`: one per service at intervals, and some failed ones. Other calls only compare an existing
//! timestamp.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;
use weft_cluster::route;
use weft_cluster::view::ClusterView;
use weft_proto::internal::v1::DecisionRecord;
use weft_proto::v1::Balance;

use super::CallRouter;
use super::balancer::{Member, Rotation};
use super::call::CallSpec;
use super::failure::CallError;
use super::proxy::Tries;

/// Between two calls of a service of which it is noted where they go.
const CHOICES_EVERY: Duration = Duration::from_secs(10);
/// Between two failed ones, of whatever service.
const FAILURES_EVERY: Duration = Duration::from_millis(50);

/// Lets one pass in a while.
#[derive(Debug, Default)]
pub(super) struct Turns {
    next_us: AtomicU64,
}

impl Turns {
    fn take(&self, now_us: u64, every: Duration) -> bool {
        let next = self.next_us.load(Ordering::Relaxed);
        let later = now_us + every.as_micros() as u64;
        now_us >= next && self.next_us.compare_exchange(next, later, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }
}

impl CallRouter {
    /// Notes where a call goes first, and why there, if its service has a turn.
    pub(super) fn note_choice(&self, call: &CallSpec<'_>, rotation: &Rotation, chosen: usize, now_us: u64) {
        if !rotation.tally.choices.take(now_us, CHOICES_EVERY) {
            return;
        }
        let (view, member) = (self.view.borrow().clone(), &rotation.members[chosen]);
        let why = match (rotation.members.len(), rotation.service.record().balance()) {
            (1, _) => "it is the only available instance".to_owned(),
            (count, Balance::Keyed) if call.key.is_some() => {
                format!("selected from {count} instances by the call's key")
            }
            (count, Balance::RoundRobin) => format!("selected from {count} instances by round robin"),
            (count, Balance::Random) => format!("selected from {count} instances at random"),
            (count, Balance::Weighted) => format!("selected from {count} instances at random by weight"),
            (count, _) => format!("the less loaded of two picked at random from {count} instances"),
        };
        let text = format!("sends a call to {} via {}: {why}", member.instance.address, view.name_of(member.home));
        self.note(&view, call, text);
    }

    /// Notes that an instance gets no calls for a while.
    pub(super) fn note_left_out(&self, call: &CallSpec<'_>, member: &Member, why: &str) {
        let (address, backoff) = (&member.instance.address, self.shared.config.instance_backoff);
        let text = format!("sends no calls to {address} for {backoff:?}: {why}");
        self.note(&self.view.borrow().clone(), call, text);
    }

    fn note(&self, view: &ClusterView, call: &CallSpec<'_>, text: String) {
        let service = route::service(view, call.namespace, call.service);
        let service = service.map_or(call.service, |service| &service.record().name).to_owned();
        let namespace = weft_cluster::registry::names::namespace_or_default(call.namespace).to_owned();
        let trace = call.caller.trace.id().unwrap_or_default().to_owned();
        let method = if call.method.is_empty() { "-" } else { call.method }.to_owned();
        self.decisions.note(DecisionRecord { text, namespace, service, method, trace, ..DecisionRecord::default() });
    }
}

/// A call that is not over. Who makes it drops it at its deadline.
pub(super) struct Open<'a> {
    router: &'a CallRouter,
    call: &'a CallSpec<'a>,
    pub(super) tries: Tries,
    is_over: bool,
}

impl<'a> Open<'a> {
    pub(super) fn new(router: &'a CallRouter, call: &'a CallSpec<'a>, tries: Tries) -> Open<'a> {
        Open { router, call, tries, is_over: false }
    }

    /// It is over; a failure may be noted.
    pub(super) fn end(&mut self, ended: &Result<(), CallError>) {
        self.is_over = true;
        if let Err(CallError::Failed(failed)) = ended {
            self.note_failure(&failed.error.message);
        }
    }

    fn note_failure(&self, why: &str) {
        let router = self.router;
        if !router.failures.take(router.now_us(), FAILURES_EVERY) {
            return;
        }
        let view = router.view.borrow().clone();
        let address = |id| view.registry.instance(id).map(|instance| instance.address.clone());
        let tried: Vec<String> = self.tries.tried().filter_map(address).collect();
        let at = if tried.is_empty() { "no instance was tried".into() } else { format!("tried {}", tried.join(", ")) };
        router.note(&view, self.call, format!("got no response to a call: {why}; {at}"));
    }
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        if !self.is_over && self.call.deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            self.note_failure("its deadline passed");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_passes_in_a_while() {
        let turns = Turns::default();
        let passed: Vec<u64> = (0..100).filter(|now| turns.take(*now, Duration::from_micros(30))).collect();
        assert_eq!(passed, [0, 30, 60, 90]);
    }
}
