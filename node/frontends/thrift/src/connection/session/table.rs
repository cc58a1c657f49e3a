//! The calls of a session that wait for a response, in the order of their arrival.
//!
//! A client may match responses by their order alone, so one of Weft's own responses waits for those of all earlier calls.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;
use weft_cluster_base::caller::Caller;
use weft_mesh::{CallError, SessionCall};
use weft_telemetry::GaugeGuard;
use weft_thrift_wire::Envelope;

use super::append;
use crate::route::RoutedCall;

/// The most memory that a table uses, which suffices for about 15,000 calls.
const BYTES_MAX: usize = 16 << 20;
/// An upper bound of an entry's fixed size.
const ENTRY_BYTES: usize = 1 << 10;
/// How often running calls are checked against their callers' roles. Watching the registry would wake every idle session.
const ACCESS_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A call that has been admitted.
pub(super) struct RunningCall {
    pub(super) routed: RoutedCall,
    pub(super) caller: Caller,
    pub(super) seqid: i32,
    /// The request's envelope, without its headers.
    pub(super) envelope: Envelope,
    pub(super) deadline: Option<Instant>,
    pub(super) admitted: SessionCall,
    pub(super) _open: GaugeGuard,
}

struct Entry {
    seqid: i32,
    bytes: usize,
    state: EntryState,
}

enum EntryState {
    Running(Box<RunningCall>),
    /// One of Weft's own responses, encoded.
    Local(Vec<u8>),
    /// The method of a call that has missed its deadline or lost its permission. Its response must not reach the client, which has got an error.
    Failed(String),
}

/// The call that a server's response belongs to.
pub(super) enum Match {
    Running(Box<RunningCall>),
    Failed,
    Unknown,
}

/// The result of [`CallTable::evict`].
pub(super) enum Eviction {
    NotNeeded,
    /// The oldest entry was removed. If that was a running call, its response is relayed as an unknown one.
    Removed(Option<Box<RunningCall>>),
    /// The oldest entry is a response that the client has not read.
    Blocked,
}

pub(super) struct CallTable {
    entries: VecDeque<Entry>,
    bytes: usize,
    /// No running call has an earlier deadline or access check.
    next_sweep: Option<Instant>,
    enforces_access: bool,
    /// Whether calls that need a response may still start.
    pub(super) accepts_calls: bool,
}

impl CallTable {
    pub(super) fn new(accepts_calls: bool, enforces_access: bool) -> CallTable {
        CallTable { entries: VecDeque::new(), bytes: 0, next_sweep: None, enforces_access, accepts_calls }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn next_sweep(&self) -> Option<Instant> {
        self.next_sweep
    }

    /// Whether the client has all responses that it will get.
    pub(super) fn is_finished(&self) -> bool {
        !self.accepts_calls && !self.owes_response()
    }

    /// Returns whether the client still waits for a response.
    pub(super) fn owes_response(&self) -> bool {
        self.entries.iter().any(|entry| !matches!(entry.state, EntryState::Failed(_)))
    }

    /// Adds a call whose text has `text_bytes`. Returns whether that has moved the next sweep.
    pub(super) fn push_running(&mut self, call: RunningCall, text_bytes: usize) -> bool {
        let before = self.next_sweep;
        self.schedule_sweep(&call, call.admitted.sent());
        self.push(call.seqid, text_bytes, EntryState::Running(Box::new(call)));
        self.next_sweep != before
    }

    pub(super) fn push_local(&mut self, response: Vec<u8>) {
        self.push(0, response.len(), EntryState::Local(response));
    }

    fn push(&mut self, seqid: i32, text_bytes: usize, state: EntryState) {
        let bytes = ENTRY_BYTES + text_bytes;
        self.bytes += bytes;
        self.entries.push_back(Entry { seqid, bytes, state });
    }

    fn remove(&mut self, index: usize) -> Option<EntryState> {
        let entry = self.entries.remove(index)?;
        self.bytes -= entry.bytes;
        Some(entry.state)
    }

    /// Makes room in a full table. Waiting would block a client forever whose oneway calls are not marked as such.
    pub(super) fn evict(&mut self) -> Eviction {
        if self.bytes < BYTES_MAX {
            return Eviction::NotNeeded;
        }
        if matches!(self.entries[0].state, EntryState::Local(_)) {
            return Eviction::Blocked;
        }
        match self.remove(0) {
            Some(EntryState::Running(call)) => Eviction::Removed(Some(call)),
            _ => Eviction::Removed(None),
        }
    }

    /// Removes the oldest call that a response can belong to. Many clients always send the sequence ID 0, and some servers omit the
    /// method from an exception.
    pub(super) fn take_match(&mut self, seqid: i32, method: &str) -> Match {
        let is_match = |entry: &Entry| match &entry.state {
            _ if entry.seqid != seqid => false,
            EntryState::Running(call) => method.is_empty() || call.routed.method() == method,
            EntryState::Failed(failed) => method.is_empty() || failed == method,
            EntryState::Local(_) => false,
        };
        match self.entries.iter().position(is_match).and_then(|index| self.remove(index)) {
            Some(EntryState::Running(call)) => Match::Running(call),
            Some(_) => Match::Failed,
            None => Match::Unknown,
        }
    }

    /// Moves to `output` the own responses that no running call precedes.
    pub(super) fn take_local(&mut self, output: &mut Vec<u8>) {
        let mut index = 0;
        while let Some(entry) = self.entries.get(index) {
            match entry.state {
                EntryState::Running(_) => break,
                EntryState::Failed(_) => index += 1,
                EntryState::Local(_) => {
                    if let Some(EntryState::Local(response)) = self.remove(index) {
                        append(output, response);
                    }
                }
            }
        }
    }

    /// Replaces each call that `check` rejects with the response that `fail` returns for it.
    pub(super) fn sweep(
        &mut self,
        now: Instant,
        check: impl Fn(&RunningCall) -> Result<(), CallError>,
        fail: impl Fn(RunningCall, CallError) -> Vec<u8>,
    ) {
        self.bytes = 0;
        self.next_sweep = None;
        for Entry { seqid, bytes, state } in std::mem::take(&mut self.entries) {
            let text_bytes = bytes - ENTRY_BYTES;
            let EntryState::Running(call) = state else {
                self.push(seqid, text_bytes, state);
                continue;
            };
            match check(&call) {
                Ok(()) => {
                    self.schedule_sweep(&call, now);
                    self.push(seqid, text_bytes, EntryState::Running(call));
                }
                Err(failure) => {
                    let method = call.routed.method().to_owned();
                    self.push_local(fail(*call, failure));
                    self.push(seqid, method.len(), EntryState::Failed(method));
                }
            }
        }
    }

    fn schedule_sweep(&mut self, call: &RunningCall, now: Instant) {
        let access_check = self.enforces_access.then(|| now + ACCESS_CHECK_INTERVAL);
        self.next_sweep = [self.next_sweep, call.deadline, access_check].into_iter().flatten().min();
    }

    /// Empties the table, and returns its running calls.
    pub(super) fn take_running(&mut self) -> Vec<RunningCall> {
        self.bytes = 0;
        let running = |entry: Entry| match entry.state {
            EntryState::Running(call) => Some(*call),
            EntryState::Local(_) | EntryState::Failed(_) => None,
        };
        self.entries.drain(..).filter_map(running).collect()
    }
}
