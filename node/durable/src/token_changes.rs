//! Notices calls that run again only because their opaque token has changed.
//!
//! Such a call is indistinguishable from another caller's, so it must run, and the operator must configure how callers are identified.
//! A shared record would cost each call another commit, so a node compares only the latest calls that it has received itself.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use weft_cluster_base::ids::Millis;

use crate::DurableCalls;
use crate::fingerprint::FieldHasher;
use crate::lookup::KeyLookup;

/// The number of calls that a node remembers. Each takes about 200 bytes.
const CALLS_MAX: usize = 4_096;

/// The latest calls with an opaque token that have run.
#[derive(Default)]
pub(crate) struct RecentRuns {
    by_request: BTreeMap<Bytes, Run>,
    /// The keys of `by_request`, oldest first.
    order: VecDeque<Bytes>,
}

struct Run {
    /// The key of the call's record, which depends on its token.
    record: Bytes,
    expires_ms: i64,
}

impl RecentRuns {
    /// Adds a run, and returns whether the same request has run under another token within its window.
    fn add(&mut self, request: Bytes, run: Run, now: Millis) -> bool {
        let record = run.record.clone();
        if let Some(earlier) = self.by_request.insert(request.clone(), run) {
            return earlier.record != record && now.0 < earlier.expires_ms;
        }
        self.order.push_back(request);
        if self.order.len() > CALLS_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.by_request.remove(&oldest);
        }
        false
    }
}

impl DurableCalls {
    /// Records that a call has run or is queued, and reports it if only its token differs from an earlier one.
    pub(crate) fn note_run(&self, lookup: &KeyLookup) {
        let Some(tokenless_key) = &lookup.tokenless_key else { return };
        let namespace = &lookup.key.namespace;
        let service = &lookup.key.service;
        let mut request = FieldHasher::default();
        request.add(namespace);
        request.add(service);
        request.add(tokenless_key);
        request.add(&lookup.digests.fingerprint);

        let now = self.0.parts.host.wall();
        let expires_ms = now.0.saturating_add_unsigned(lookup.new.window_ms.into());
        let run = Run { record: lookup.key.digest.clone(), expires_ms };
        if !self.0.recent_runs.lock().add(request.finish(), run, now) {
            return;
        }

        let metrics = &self.0.metrics;
        metrics.token_changes.inc();
        let now_s = now.0 / 1_000;
        let previous_s = metrics.last_token_change.set(now_s);
        // At most one warning per minute.
        if previous_s / 60 != now_s / 60 {
            tracing::warn!(
                namespace,
                service,
                "a call with the same idempotency key ran again because its Authorization header changed; if tokens are \
                 renewed, set the service's --caller-header, --caller-cookie or --caller-claim"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(runs: &mut RecentRuns, request: usize, record: &'static str, now_ms: i64) -> bool {
        let run = Run { record: record.into(), expires_ms: now_ms + 100 };
        runs.add(request.to_string().into(), run, Millis(now_ms))
    }

    #[test]
    fn only_another_token_within_the_window_is_a_change() {
        let runs = &mut RecentRuns::default();
        assert!(!add(runs, 1, "one", 0));
        assert!(!add(runs, 1, "one", 10), "the token is the same");
        assert!(!add(runs, 2, "two", 10), "the request differs");
        assert!(add(runs, 1, "two", 109));
        assert!(!add(runs, 1, "three", 209), "the key has expired");
    }

    #[test]
    fn the_oldest_call_is_forgotten() {
        let runs = &mut RecentRuns::default();
        for request in 0..=CALLS_MAX {
            add(runs, request, "one", 0);
        }
        assert!(add(runs, 1, "two", 0));
        assert!(!add(runs, 0, "two", 0));
        assert_eq!((runs.by_request.len(), runs.order.len()), (CALLS_MAX, CALLS_MAX));
    }
}
