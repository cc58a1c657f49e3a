//! Adapts a group's concurrent handler calls from this node to what the application can run, as for queued calls.
//!
//! A job that waits in a server's listen backlog delays the server's other requests, and can time out without having run. So it waits
//! in the group instead. The shards of a group share one limit, and take turns when it is reached.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use weft_cluster_base::ids::GroupId;
use weft_cluster_routing::durable::{AdaptiveConcurrency, CallTicket};

use super::timeouts::{TimedCall, TimeoutGuard};

type SharedState = watch::Sender<PacerState>;

/// The limits of the groups that this node pushes to one callee.
#[derive(Default)]
pub(super) struct GroupPacers(Mutex<BTreeMap<GroupId, Weak<SharedState>>>);

struct PacerState {
    concurrency: AdaptiveConcurrency,
    guard: TimeoutGuard,
    /// The shards that wait for the limit, ordered by the number of their last call.
    line: BTreeSet<(u64, u32)>,
    calls: u64,
    /// Whether a call in flight has an event that may crash the handler.
    runs_suspect: bool,
}

/// One shard's access to its group's limit.
pub(super) struct ShardPacer {
    state: Arc<SharedState>,
    changes: watch::Receiver<PacerState>,
    /// The number of its last call, and its first partition.
    position: (u64, u32),
    is_waiting: bool,
    /// When the limit lets a call start even if none ends.
    retry_at: Option<Instant>,
}

/// A call within the limit, until it is dropped.
pub(super) struct PacedCall {
    state: Arc<SharedState>,
    ticket: CallTicket,
    pub(super) call: TimedCall,
    latency: Option<Duration>,
    is_suspect: bool,
    /// It exceeds the limit after a timeout, to find out whether the server or only the earlier jobs hang.
    pub(super) is_probe: bool,
}

impl GroupPacers {
    pub(super) fn join(&self, group: GroupId, first_partition: u32) -> ShardPacer {
        let mut groups = self.0.lock();
        groups.retain(|_, state| state.strong_count() > 0);
        let state = groups.get(&group).and_then(Weak::upgrade).unwrap_or_else(|| {
            let concurrency = AdaptiveConcurrency::new(Instant::now().into_std());
            Arc::new(watch::Sender::new(PacerState {
                concurrency,
                guard: TimeoutGuard::default(),
                line: BTreeSet::new(),
                calls: 0,
                runs_suspect: false,
            }))
        });
        groups.insert(group, Arc::downgrade(&state));
        let changes = state.subscribe();
        ShardPacer { state, changes, position: (0, first_partition), is_waiting: false, retry_at: None }
    }
}

impl ShardPacer {
    /// Whether the next suspect must wait for the call of another.
    pub(super) fn runs_suspect(&self) -> bool {
        self.state.borrow().runs_suspect
    }

    /// Returns the number of calls in flight, if they keep any other from starting, and none has ended for `silence`.
    pub(super) fn stalled_calls(&self, silence: Duration) -> Option<usize> {
        self.state.borrow().concurrency.stalled_calls(Instant::now().into_std(), silence)
    }

    /// Starts a call that must end within `timeout`, or else waits in line until `leave_line`.
    pub(super) fn try_start(&mut self, timeout: Duration, is_suspect: bool) -> Option<PacedCall> {
        let started = Instant::now();
        let mut ticket = None;
        let mut is_probe = false;
        self.retry_at = None;
        self.changes.mark_unchanged();
        self.state.send_if_modified(|state| {
            let ahead = state.line.range(..self.position).count();
            let exceeds_limit = state.concurrency.free_slots() == 0;
            if let Some(until) = state.guard.blocked_until(started, exceeds_limit) {
                self.retry_at = Some(until);
            } else if (ahead == 0 || ahead < state.concurrency.free_slots()) && !(is_suspect && state.runs_suspect) {
                match state.concurrency.start(started.into_std(), timeout) {
                    Ok(granted) => {
                        let call = state.guard.start(started, timeout, exceeds_limit);
                        is_probe = call.is_probe || exceeds_limit && state.guard.has_timed_out(started);
                        ticket = Some((granted, call));
                    }
                    Err(retry_at) => self.retry_at = Some(retry_at.into()),
                }
            }
            if ticket.is_none() {
                state.line.insert(self.position);
                return false;
            }
            let was_in_line = state.line.remove(&self.position);
            state.calls += 1;
            state.runs_suspect |= is_suspect;
            self.position.0 = state.calls;
            was_in_line
        });
        self.is_waiting = ticket.is_none();
        let (ticket, call) = ticket?;
        Some(PacedCall { state: self.state.clone(), ticket, call, latency: None, is_suspect, is_probe })
    }

    /// Lets the other shards pass, because this one has no call to start.
    pub(super) fn leave_line(&mut self) {
        if std::mem::take(&mut self.is_waiting) {
            self.state.send_if_modified(|state| state.line.remove(&self.position));
        }
    }

    /// Resolves when a shard that waits in line should try again. Cancel-safe.
    pub(super) async fn ready(&mut self) {
        match (self.is_waiting, self.retry_at) {
            (false, _) => std::future::pending().await,
            (true, Some(at)) => drop(tokio::time::timeout_at(at, self.changes.changed()).await),
            (true, None) => drop(self.changes.changed().await),
        }
    }
}

impl Drop for ShardPacer {
    fn drop(&mut self) {
        self.leave_line();
    }
}

impl PacedCall {
    /// Ends a call that the handler has run and responded to.
    pub(super) fn responded(mut self) {
        self.latency = Some(self.call.started.elapsed());
    }
}

impl Drop for PacedCall {
    fn drop(&mut self) {
        let now = Instant::now();
        self.state.send_modify(|state| {
            state.concurrency.finish(now.into_std(), self.ticket, self.latency);
            state.runs_suspect &= !self.is_suspect;
            state.guard.finish(now, self.call, self.latency.is_some());
        });
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    #[tokio::test(start_paused = true)]
    async fn calls_that_all_hang_are_reported() {
        let mut pacer = GroupPacers::default().join(GroupId(1), 0);
        let mut calls = Vec::new();
        for _ in 0..120 {
            calls.extend(pacer.try_start(TIMEOUT * 100, false));
            assert!(calls.len() == 32 || pacer.stalled_calls(Duration::ZERO).is_none());
            tokio::time::advance(TIMEOUT).await;
        }
        assert_eq!(pacer.stalled_calls(TIMEOUT), Some(32));
        calls.pop();
        assert_eq!(pacer.stalled_calls(Duration::ZERO), None);
    }

    #[tokio::test(start_paused = true)]
    async fn shards_take_turns_for_their_groups_limit() {
        let pacers = GroupPacers::default();
        let [mut first, mut second] = [0, 1].map(|partition| pacers.join(GroupId(1), partition));
        let call = first.try_start(TIMEOUT, false).expect("the limit starts at one call");
        assert!(first.try_start(TIMEOUT, false).is_none() && second.try_start(TIMEOUT, false).is_none());
        assert!(pacers.join(GroupId(2), 0).try_start(TIMEOUT, false).is_some(), "another group has its own limit");

        assert!(second.ready().now_or_never().is_none());
        drop(call);
        assert!(second.ready().now_or_never().is_some());
        assert!(first.try_start(TIMEOUT, false).is_none(), "the other shard has waited longer");
        drop(second);
        assert!(first.ready().now_or_never().is_some() && first.try_start(TIMEOUT, false).is_some());
    }
}
