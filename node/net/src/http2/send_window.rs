//! Shares the send window of an HTTP/2 connection among its streams.
//!
//! A peer that stops reading one stream would block all others on the connection (RFC 9113 §5.2.2). Streams that have sent a
//! lot therefore leave part of the window to those that have sent little.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use tokio::sync::Notify;

use super::IoStats;

/// A request of fewer bytes is small and can use the reserve. A full DATA frame of the default size is not small, because more
/// usually follows.
const SMALL_REQUEST_BYTES: u64 = 16 << 10;
/// One part in this many of the window is reserved for small requests. It must be less than half, because a peer sends
/// a window update only after it has read half of the window.
const RESERVED_PART: i64 = 4;

/// The send window of one connection.
#[derive(Debug)]
pub struct SendWindow {
    stats: Arc<IoStats>,
    /// The total bytes handed to the connection, and the value of that total when the connection last had nothing left
    /// to write.
    handed: AtomicU64,
    written: AtomicU64,
    /// The largest send window that the peer has granted.
    largest: AtomicI64,
    /// Notified when the window exceeds the reserve.
    grown: Notify,
    /// Notified to abort the waiting streams, because their capacity is needed for others.
    needed: Notify,
}

impl SendWindow {
    /// Creates the window of the connection whose frames `stats` counts.
    pub fn new(stats: Arc<IoStats>) -> Arc<SendWindow> {
        let largest = AtomicI64::new(stats.send_window_bytes());
        let handed = AtomicU64::new(0);
        let written = AtomicU64::new(0);
        Arc::new(SendWindow { stats, handed, written, largest, grown: Notify::new(), needed: Notify::new() })
    }

    /// Returns whether only the reserve for small calls is left, because the peer is not reading.
    pub fn is_stalled(&self) -> bool {
        self.unreserved_bytes(self.handed.load(Ordering::Relaxed)) <= 0
    }

    /// Aborts the streams that are waiting for capacity.
    pub fn shed(&self) {
        self.needed.notify_waiters();
    }

    /// Marks the start of a poll of the connection's task. Pass the result to [`SendWindow::turn_ends`].
    pub fn turn_begins(&self) -> u64 {
        self.handed.load(Ordering::Acquire)
    }

    /// Marks the end of a poll. `handed` is the result of [`SendWindow::turn_begins`].
    pub fn turn_ends(&self, handed: u64) {
        // Unless writes are blocked, all handed data has been written or was dropped with its stream, so none is
        // pending.
        if !self.stats.is_blocked() {
            self.written.store(handed, Ordering::Release);
        }
        self.largest.fetch_max(self.stats.send_window_bytes(), Ordering::Relaxed);
        if !self.is_stalled() {
            self.grown.notify_waiters();
        }
    }

    /// Takes up to `bytes` of the window and returns how many it took. `known_bytes` is the size of the request so far,
    /// including data that is waiting to be sent.
    pub(super) fn take(&self, known_bytes: u64, bytes: usize) -> usize {
        // A request that is known to be large gets none of the reserve, or a burst of uploads would exhaust it.
        let free = if known_bytes < SMALL_REQUEST_BYTES { bytes } else { 0 };
        let mut handed = self.handed.load(Ordering::Acquire);
        loop {
            let open = usize::try_from(self.unreserved_bytes(handed)).unwrap_or(0);
            let taken = bytes.min(open.max(free));
            if taken == 0 {
                return 0;
            }
            let more = handed + taken as u64;
            match self.handed.compare_exchange_weak(handed, more, Ordering::AcqRel, Ordering::Acquire) {
                Ok(_) => return taken,
                Err(now) => handed = now,
            }
        }
    }

    /// Takes all of `bytes` if the request so far fits in one DATA frame of the default size and the peer is reading.
    pub(super) fn take_small(&self, known_bytes: u64, bytes: usize) -> bool {
        known_bytes <= SMALL_REQUEST_BYTES && !self.is_stalled() && self.take(0, bytes) == bytes
    }

    /// Resolves when capacity may be available again.
    pub(super) fn grown(&self) -> impl Future<Output = ()> + '_ {
        self.grown.notified()
    }

    /// Resolves when the waiting streams must be aborted.
    pub(super) fn needed(&self) -> impl Future<Output = ()> + '_ {
        self.needed.notified()
    }

    /// Returns the free window beyond the reserve, given that `handed` bytes have been handed to the connection.
    fn unreserved_bytes(&self, handed: u64) -> i64 {
        let waiting = handed.saturating_sub(self.written.load(Ordering::Acquire));
        let left = self.stats.send_window_bytes() - i64::try_from(waiting).unwrap_or(i64::MAX);
        left - self.largest.load(Ordering::Relaxed) / RESERVED_PART
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_requests_leave_the_reserve_to_small_ones() {
        // No frames have been exchanged, so the window has its initial size.
        let window = SendWindow::new(Arc::default());
        let all = 65_535;
        let reserved = 65_535 / 4;
        assert_eq!(window.take(1 << 20, 1 << 20), all - reserved);
        assert!(window.is_stalled());
        assert_eq!(window.take(SMALL_REQUEST_BYTES, 1), 0);
        assert_eq!((window.take(100, 100), window.take(SMALL_REQUEST_BYTES - 1, 5)), (100, 5));
        // Nothing was written, as if the data had been dropped with its streams.
        window.turn_ends(window.turn_begins());
        assert!(!window.is_stalled());
        assert_eq!(window.take(1 << 20, 1 << 20), all - reserved);
    }
}
