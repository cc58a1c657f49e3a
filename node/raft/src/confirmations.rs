//! Confirms leadership for reads: a quorum must accept messages that were sent after the read began.
//!
//! openraft's own check is not enough. It matches a response to requests by log position, so with several appends in flight it credits
//! the response to an old append with the time of a later, empty one. A paused leader that reads old responses when it resumes would
//! then serve reads although it has a successor.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Numbers the appends of one replica in the order in which they are sent, and tracks which of them each peer has accepted. Clones
/// share the state.
#[derive(Clone, Default)]
pub(super) struct Confirmations(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    next_number: u64,
    /// For each replica, the term and number of the latest append whose sender it accepted as leader.
    accepted: BTreeMap<u64, (u64, u64)>,
}

impl Confirmations {
    /// Returns a number that is above those of all earlier calls.
    pub(super) fn next_number(&self) -> u64 {
        let mut state = self.0.state.lock();
        state.next_number += 1;
        state.next_number
    }

    /// Records that `replica` knew no term above `term` when it received append `number`.
    pub(super) fn record(&self, replica: u64, term: u64, number: u64) {
        {
            let mut state = self.0.state.lock();
            let latest = state.accepted.entry(replica).or_default();
            *latest = (*latest).max((term, number));
        }
        self.0.changed.notify_waiters();
    }

    /// Whether `replica` has accepted an append of `term` that was sent after `number` was taken.
    pub(super) fn has_confirmed(&self, replica: u64, term: u64, number: u64) -> bool {
        self.0.state.lock().accepted.get(&replica).is_some_and(|(of, latest)| *of == term && *latest > number)
    }

    /// Waits until `is_confirmed` holds. It is evaluated after each response.
    pub(super) async fn wait_until(&self, is_confirmed: impl Fn() -> bool) {
        loop {
            let changed = self.0.changed.notified();
            if is_confirmed() {
                return;
            }
            changed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn only_a_later_append_of_the_same_term_confirms_a_read() {
        let confirmations = Confirmations::default();
        let before = confirmations.next_number();
        let read = confirmations.next_number();
        let after = confirmations.next_number();
        let mut confirmed = Box::pin(confirmations.wait_until(|| confirmations.has_confirmed(2, 5, read)));
        for (replica, term, number) in [(2, 4, after), (2, 5, before), (3, 5, after)] {
            confirmations.record(replica, term, number);
            assert_eq!(confirmed.as_mut().now_or_never(), None);
        }
        confirmations.record(2, 5, after);
        confirmations.record(2, 5, before);
        assert_eq!(confirmed.now_or_never(), Some(()), "responses may arrive in any order");
    }
}
