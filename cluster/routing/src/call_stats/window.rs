//! The calls of the last minute on one node, in slots of five seconds.

use std::collections::VecDeque;

use weft_proto::internal::v1::CallCounts;
use weft_proto::v1::CallResult;

use super::histogram::bucket_of;

/// The window of a query that specifies none, in milliseconds.
pub const WINDOW_MS_DEFAULT: u32 = 10_000;
/// The longest window, in milliseconds.
pub const WINDOW_MS_MAX: u32 = 60_000;
const SLOT_MS: u64 = 5_000;
/// The slots of the longest window, and the one that is being filled.
const SLOTS_MAX: usize = (WINDOW_MS_MAX as u64 / SLOT_MS) as usize + 1;
/// Keeps the first calls after a start from showing as a huge rate.
const SPAN_MS_MIN: u64 = 1_000;

/// A number of calls, by result and by latency.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CallSample {
    /// Calls that succeeded.
    pub successes: u32,
    /// Calls that failed.
    pub failures: u32,
    /// Calls that Weft rejected.
    pub rejections: u32,
    /// The failures that roles or network rules caused.
    pub denials: u32,
    /// Calls that were cancelled.
    pub cancellations: u32,
    /// The latency buckets that are not empty, in ascending order, each with its number of calls.
    pub latency: Vec<(u8, u32)>,
}

impl CallSample {
    /// Counts a call. The latency of a denied, rejected or cancelled call does not reflect the service, and is ignored.
    pub(super) fn record(&mut self, result: CallResult, latency_us: u64) {
        let (counter, is_timed) = match result {
            CallResult::Success | CallResult::ClientError => (&mut self.successes, true),
            CallResult::Failure => (&mut self.failures, true),
            CallResult::Denied => {
                self.denials = self.denials.saturating_add(1);
                (&mut self.failures, false)
            }
            CallResult::Rejected => (&mut self.rejections, false),
            CallResult::Cancelled | CallResult::Unspecified => (&mut self.cancellations, false),
        };
        *counter = counter.saturating_add(1);
        if is_timed {
            self.add_latency(u8::try_from(bucket_of(latency_us)).unwrap_or(u8::MAX), 1);
        }
    }

    pub(super) fn add(&mut self, other: &CallSample) {
        self.successes = self.successes.saturating_add(other.successes);
        self.failures = self.failures.saturating_add(other.failures);
        self.rejections = self.rejections.saturating_add(other.rejections);
        self.denials = self.denials.saturating_add(other.denials);
        self.cancellations = self.cancellations.saturating_add(other.cancellations);
        for &(bucket, count) in &other.latency {
            self.add_latency(bucket, count);
        }
    }

    fn add_latency(&mut self, bucket: u8, count: u32) {
        match self.latency.binary_search_by_key(&bucket, |entry| entry.0) {
            Ok(at) => self.latency[at].1 = self.latency[at].1.saturating_add(count),
            Err(at) => self.latency.insert(at, (bucket, count)),
        }
    }
}

/// The slots that a query covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WindowSpan {
    first_slot: u64,
    length_ms: u64,
}

/// Numbers the slots that all windows of a node share, and records when each began. Time starts at 0.
#[derive(Debug)]
pub struct WindowClock {
    current_slot: u64,
    /// Newest first.
    starts_ms: VecDeque<u64>,
}

impl Default for WindowClock {
    fn default() -> WindowClock {
        WindowClock { current_slot: 0, starts_ms: [0].into() }
    }
}

impl WindowClock {
    /// Starts the next slot if the current one is complete. Add all earlier calls to their windows first.
    pub fn advance(&mut self, now_ms: u64) {
        if now_ms >= self.starts_ms[0] + SLOT_MS {
            self.current_slot += 1;
            self.starts_ms.push_front(now_ms);
            self.starts_ms.truncate(SLOTS_MAX);
        }
    }

    /// Returns the fewest slots that cover the last `window_ms`, or all slots if they cover less.
    pub fn span(&self, now_ms: u64, window_ms: u32) -> WindowSpan {
        let covers = |start_ms: &u64| start_ms + u64::from(window_ms) <= now_ms;
        let age = self.starts_ms.iter().position(covers).unwrap_or(self.starts_ms.len() - 1);
        let length_ms = now_ms.saturating_sub(self.starts_ms[age]).max(SPAN_MS_MIN);
        WindowSpan { first_slot: self.current_slot - age as u64, length_ms }
    }
}

/// The recent calls to one service or instance. It takes no memory while there are none.
#[derive(Debug, Default)]
pub struct CallWindow {
    /// The slots with calls, by number, oldest first.
    slots: VecDeque<(u64, CallSample)>,
}

impl CallWindow {
    /// Adds calls to the current slot.
    pub fn add(&mut self, clock: &WindowClock, sample: CallSample) {
        match self.slots.back_mut() {
            Some((slot, current)) if *slot == clock.current_slot => current.add(&sample),
            _ => self.slots.push_back((clock.current_slot, sample)),
        }
    }

    /// Adds the calls of another window.
    pub(super) fn absorb(&mut self, other: CallWindow) {
        for (slot, sample) in other.slots {
            match self.slots.binary_search_by_key(&slot, |entry| entry.0) {
                Ok(at) => self.slots[at].1.add(&sample),
                Err(at) => self.slots.insert(at, (slot, sample)),
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Frees the slots that no query can cover any more.
    pub fn expire(&mut self, clock: &WindowClock) {
        self.slots.retain(|(slot, _)| slot + SLOTS_MAX as u64 > clock.current_slot);
        if self.slots.is_empty() {
            self.slots.shrink_to_fit();
        }
    }

    /// Returns the calls in `span`, or `None` if there are none.
    pub fn counts(&self, span: WindowSpan, with_latency: bool) -> Option<CallCounts> {
        let mut found: Option<CallCounts> = None;
        for (_, sample) in self.slots.iter().filter(|(slot, _)| *slot >= span.first_slot) {
            let counts = found.get_or_insert_default();
            counts.successes += u64::from(sample.successes);
            counts.failures += u64::from(sample.failures);
            counts.rejections += u64::from(sample.rejections);
            counts.denials += u64::from(sample.denials);
            counts.cancellations += u64::from(sample.cancellations);
            for &(bucket, count) in sample.latency.iter().filter(|_| with_latency) {
                *counts.latency.entry(bucket.into()).or_default() += u64::from(count);
            }
        }
        let mut counts = found?;
        let calls = counts.successes + counts.failures + counts.rejections + counts.cancellations;
        counts.calls_per_second = calls as f64 * 1_000.0 / span.length_ms as f64;
        Some(counts)
    }

    /// Returns the heap memory in use, in bytes.
    pub fn bytes(&self) -> usize {
        let buckets: usize = self.slots.iter().map(|(_, sample)| sample.latency.capacity()).sum();
        self.slots.capacity() * size_of::<(u64, CallSample)>() + buckets * size_of::<(u8, u32)>()
    }
}
