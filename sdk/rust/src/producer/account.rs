//! The memory, flushes, counts and errors of one producer, which stay separate while producers share a session.

use std::collections::BTreeMap;

use super::Published;
use crate::error::{Error, ErrorCode};

/// Identifies a producer within its session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AccountId(pub(crate) u64);

/// The producer of an event, and the flush that waits for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Origin {
    pub(crate) account: AccountId,
    pub(crate) generation: u64,
}

/// Consecutive events of a batch that have one origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Share {
    pub(crate) origin: Origin,
    pub(crate) events: u32,
    /// The bytes that the events count against `in_flight_bytes_max`.
    pub(crate) bytes: usize,
}

/// Keeps the shares of the first `events` events, and returns the others.
pub(crate) fn split_shares(shares: &mut Vec<Share>, mut events: u32) -> Vec<Share> {
    let mut later = Vec::new();
    shares.retain_mut(|share| {
        let kept = share.events.min(events);
        let kept_bytes = (share.bytes as u64 * u64::from(kept) / u64::from(share.events)) as usize;
        if kept < share.events {
            later.push(Share { events: share.events - kept, bytes: share.bytes - kept_bytes, ..*share });
        }
        events -= kept;
        share.events = kept;
        share.bytes = kept_bytes;
        kept > 0
    });
    later
}

#[derive(Default)]
pub(crate) struct Account {
    /// Bytes of the events that have not completed.
    pub(crate) bytes: usize,
    /// The current flush generation.
    pub(crate) generation: u64,
    /// The number of incomplete events in each generation that has any.
    incomplete: BTreeMap<u64, u64>,
    pub(crate) counts: Published,
    /// The first error since the last report.
    pub(crate) first_error: Option<Error>,
    /// No more events are accepted.
    pub(crate) is_closed: bool,
}

impl Account {
    /// Adds events to the current generation.
    pub(crate) fn add(&mut self, events: u32, bytes: usize) {
        self.bytes += bytes;
        *self.incomplete.entry(self.generation).or_default() += u64::from(events);
    }

    /// Records the final result of some events.
    pub(crate) fn complete(&mut self, share: &Share, error: Option<&Error>) {
        let events = u64::from(share.events);
        self.bytes -= share.bytes;
        if let Some(left) = self.incomplete.get_mut(&share.origin.generation) {
            *left -= events;
            if *left == 0 {
                self.incomplete.remove(&share.origin.generation);
            }
        }
        match error {
            None => self.counts.events += events,
            Some(error) => {
                let is_unknown = error.code() == ErrorCode::OutcomeUnknown;
                *if is_unknown { &mut self.counts.unknown } else { &mut self.counts.failed } += events;
                self.first_error.get_or_insert_with(|| error.clone());
            }
        }
    }

    /// Returns whether every event up to and including `generation` has completed.
    pub(crate) fn is_flushed(&self, generation: u64) -> bool {
        self.incomplete.first_key_value().is_none_or(|(first, _)| *first > generation)
    }

    /// Returns the first error since the last call, or else the counts.
    pub(crate) fn report(&mut self) -> Result<Published, Error> {
        self.first_error.take().map_or(Ok(self.counts), Err)
    }
}
