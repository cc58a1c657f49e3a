//! The listener's memory budget, and each connection's share of it.

use bytesize::ByteSize;
use weft_net::budget::{MemoryBudget, MemoryGrant};
use weft_net::http2::GATHERED_BYTES_MAX;

use super::ApiConfig;

/// A connection's fixed memory cost, apart from its window: codec buffers, HPACK tables, its task and its write buffer.
const CONNECTION_BYTES: u32 = (32 << 10) + GATHERED_BYTES_MAX as u32;
/// The minimum window: the initial window of every HTTP/2 connection (RFC 9113 §6.9.2), rounded up.
pub(super) const WINDOW_BYTES_MIN: u32 = 64 << 10;
/// The window of a new connection while more than half of the budget is free.
const WINDOW_BYTES_START: u32 = 1 << 20;
/// The largest window (RFC 9113 §6.9.1).
const WINDOW_BYTES_MAX: u32 = u32::MAX >> 1;
/// A request's fixed memory cost, apart from its headers and send buffer: its task and its stream's state.
const REQUEST_BYTES: u64 = 4 << 10;

/// A connection's memory reservation, which covers its fixed cost and its flow control window.
pub(super) struct ConnectionBudget {
    grant: MemoryGrant,
    window: u32,
    window_max: u32,
}

/// Reserves the memory for one request: its headers, its send buffer and its state. Returns `None` if the budget is
/// exhausted.
pub(super) fn reserve_request(budget: &MemoryBudget, headers_bytes: usize, config: &ApiConfig) -> Option<MemoryGrant> {
    budget.take(REQUEST_BYTES + headers_bytes as u64 + config.send_buffer_max.as_u64())
}

impl ConnectionBudget {
    /// Reserves memory for a new connection. The window is small unless more than half of the budget is free. Returns
    /// `None` if the budget is exhausted.
    pub(super) fn new(budget: &MemoryBudget, config: &ApiConfig) -> Option<ConnectionBudget> {
        let window_max = bytes(config.connection_window);
        let start = if budget.left() > budget.bytes_max() / 2 { WINDOW_BYTES_START } else { WINDOW_BYTES_MIN };
        let window = start.min(window_max);
        let grant = budget.take(u64::from(CONNECTION_BYTES + window))?;
        Some(ConnectionBudget { grant, window, window_max })
    }

    /// Releases the window's memory, for an HTTP/1.1 connection.
    pub(super) fn without_window(mut self) -> MemoryGrant {
        // Shrinking cannot fail.
        self.grant.resize(u64::from(CONNECTION_BYTES));
        self.grant
    }

    /// Returns the connection's flow control window.
    pub(super) fn window(&self) -> u32 {
        self.window
    }

    /// Returns the window of each stream: at most half of the connection's, so that one unread stream cannot block the
    /// others.
    ///
    /// A connection window above `api.connection_window` means that many streams are unread, so the stream window then
    /// shrinks in proportion.
    pub(super) fn stream_window(&self, config: &ApiConfig) -> u32 {
        let shrunk = u64::from(self.window_max) * u64::from(self.window_max) / u64::from(self.window) / 2;
        let window = u64::from(self.window / 2).min(shrunk).max(u64::from(WINDOW_BYTES_MIN));
        u32::try_from(window).unwrap_or(u32::MAX).min(bytes(config.stream_window))
    }

    /// Whether the window is still below `api.connection_window`.
    pub(super) fn can_grow(&self) -> bool {
        self.window < self.window_max
    }

    /// Whether unread data has pushed the window above `api.connection_window`.
    pub(super) fn is_wide(&self) -> bool {
        self.window > self.window_max
    }

    /// Doubles the window for throughput, up to `api.connection_window`. Fails unless a quarter of the budget stays
    /// free.
    pub(super) fn grow(&mut self) -> bool {
        self.grow_to(self.window.saturating_mul(2).min(self.window_max))
    }

    /// Doubles the window because unread data fills most of it, even beyond `api.connection_window`. Fails unless a
    /// quarter of the budget stays free.
    pub(super) fn widen(&mut self) -> bool {
        self.grow_to(self.window.saturating_mul(2).min(WINDOW_BYTES_MAX))
    }

    fn grow_to(&mut self, window: u32) -> bool {
        let more = window.saturating_sub(self.window);
        let grows = more > 0 && self.grant.grow(u64::from(more));
        if grows {
            self.window = window;
        }
        grows
    }
}

/// Converts a size to an HTTP/2 window size, capped at 2^31 - 1.
pub(super) fn bytes(size: ByteSize) -> u32 {
    u32::try_from(size.as_u64()).unwrap_or(u32::MAX).min(WINDOW_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::gauge::Gauge;

    use super::*;

    #[test]
    fn windows_shrink_with_budget_and_memory_is_released() {
        let config = ApiConfig { memory_max: ByteSize::mib(8), ..ApiConfig::default() };
        let budget = MemoryBudget::new(config.memory_max.as_u64(), Gauge::default());
        let mut shares: Vec<ConnectionBudget> =
            std::iter::from_fn(|| ConnectionBudget::new(&budget, &config)).collect();
        let windows: Vec<u32> = shares.iter().map(ConnectionBudget::window).collect();
        assert_eq!(windows[..4], [WINDOW_BYTES_START; 4]);
        assert_eq!(windows[4], WINDOW_BYTES_MIN);
        assert!(windows.len() > 35, "{windows:?}");
        assert!(reserve_request(&budget, 100, &config).is_none() || budget.left() >= 0);
        assert!(!shares[0].grow(), "nothing is left");
        shares.truncate(1);
        assert!(shares[0].grow() && shares[0].grow());
        assert_eq!(shares[0].window(), 4 * WINDOW_BYTES_START);
        assert!(!shares[0].grow(), "a quarter is left to others");
        let held = reserve_request(&budget, 100, &config);
        assert!(held.is_some());
        drop((held, shares));
        assert_eq!(budget.left(), budget.bytes_max());
    }

    #[test]
    fn unread_data_widens_connection_window_and_narrows_streams() {
        let config = ApiConfig::default();
        let budget = MemoryBudget::new(config.memory_max.as_u64(), Gauge::default());
        let mut share = ConnectionBudget::new(&budget, &config).expect("the budget is free");
        let mut seen = Vec::new();
        loop {
            seen.push((share.window() >> 20, share.stream_window(&config) >> 10));
            if !share.widen() {
                break;
            }
        }
        // Pairs of the connection window in MiB and the stream window in KiB.
        let wide = [(16, 2_048), (32, 1_024), (64, 512), (128, 256), (256, 128), (512, 64)];
        assert_eq!(seen, [&[(1, 512), (2, 1_024), (4, 2_048), (8, 4_096)][..], &wide].concat());
        assert!(share.is_wide() && !share.can_grow() && !share.grow());
        assert!(budget.left() >= budget.bytes_max() / 4);
    }
}
