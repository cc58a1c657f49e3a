//! The listener's memory budget, and each connection's share of it.

use bytesize::ByteSize;
use weft_net::budget::{MemoryBudget, MemoryGrant};
use weft_net::http2::GATHERED_BYTES_MAX;

use super::ApiConfig;

/// What a connection costs beside its window: buffers of the codec, HPACK tables, its task; and what it gathers to send.
const CONNECTION_BYTES: u32 = (32 << 10) + GATHERED_BYTES_MAX as u32;
/// The smallest window: the one that every HTTP/2 connection begins with (RFC 9113 §6.9.2), in round numbers.
pub(super) const WINDOW_BYTES_MIN: u32 = 64 << 10;
/// The window of a new connection while there is room.
const WINDOW_BYTES_START: u32 = 1 << 20;
/// The largest window (RFC 9113 §6.9.1).
const WINDOW_BYTES_MOST: u32 = u32::MAX >> 1;
/// What a request costs beside its headers and its send buffer: its task and the stream's state.
const REQUEST_BYTES: u64 = 4 << 10;

/// A connection's share: what it costs, and the window that it may grant its client.
pub(super) struct Share {
    grant: MemoryGrant,
    window: u32,
    window_max: u32,
}

/// What a request costs while it is served: its headers, what may wait in its send buffer, and its state.
pub(super) fn request(budget: &MemoryBudget, headers_bytes: usize, config: &ApiConfig) -> Option<MemoryGrant> {
    budget.take(REQUEST_BYTES + headers_bytes as u64 + config.send_buffer_max.as_u64())
}

impl Share {
    /// The share of a new connection: with a small window when less than half of the budget is left, none when all is
    /// gone.
    pub(super) fn new(budget: &MemoryBudget, config: &ApiConfig) -> Option<Share> {
        let window_max = bytes(config.connection_window);
        let start = if budget.left() > budget.bytes_max() / 2 { WINDOW_BYTES_START } else { WINDOW_BYTES_MIN };
        let window = start.min(window_max);
        let grant = budget.take(u64::from(CONNECTION_BYTES + window))?;
        Some(Share { grant, window, window_max })
    }

    /// What is left of it for a connection without HTTP/2, which has no windows.
    pub(super) fn without_window(mut self) -> MemoryGrant {
        // It is less than before.
        self.grant.resize(u64::from(CONNECTION_BYTES));
        self.grant
    }

    /// Bytes that the client may send on this connection before they are read.
    pub(super) fn window(&self) -> u32 {
        self.window
    }

    /// Bytes that the client may send on one stream: half of the connection's window, so that one whose call does not read
    /// holds up no other. What is more than `api.connection_window` is there for what nobody reads: the more of that, the
    /// less each stream gets.
    pub(super) fn stream_window(&self, config: &ApiConfig) -> u32 {
        let shrunk = u64::from(self.window_max) * u64::from(self.window_max) / u64::from(self.window) / 2;
        let window = u64::from(self.window / 2).min(shrunk).max(u64::from(WINDOW_BYTES_MIN));
        u32::try_from(window).unwrap_or(u32::MAX).min(bytes(config.stream_window))
    }

    /// Whether a larger window is allowed for the sake of speed.
    pub(super) fn can_grow(&self) -> bool {
        self.window < self.window_max
    }

    /// Whether it is larger than speed needs: much of it was not read.
    pub(super) fn is_wide(&self) -> bool {
        self.window > self.window_max
    }

    /// Doubles the window for the sake of speed, if that leaves a quarter of the budget to others.
    pub(super) fn grow(&mut self) -> bool {
        self.grow_to(self.window.saturating_mul(2).min(self.window_max))
    }

    /// Doubles the window because what nobody reads has taken most of it, if that leaves a quarter of the budget to others.
    pub(super) fn widen(&mut self) -> bool {
        self.grow_to(self.window.saturating_mul(2).min(WINDOW_BYTES_MOST))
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

/// A size as HTTP/2 counts windows: at most 2^31 - 1.
pub(super) fn bytes(size: ByteSize) -> u32 {
    u32::try_from(size.as_u64()).unwrap_or(u32::MAX).min(WINDOW_BYTES_MOST)
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::gauge::Gauge;

    use super::*;

    #[test]
    fn windows_shrink_as_the_budget_does_and_all_comes_back() {
        let config = ApiConfig { memory_max: ByteSize::mib(8), ..ApiConfig::default() };
        let budget = MemoryBudget::new(config.memory_max.as_u64(), Gauge::default());
        let mut shares: Vec<Share> = std::iter::from_fn(|| Share::new(&budget, &config)).collect();
        let windows: Vec<u32> = shares.iter().map(Share::window).collect();
        assert_eq!(windows[..4], [WINDOW_BYTES_START; 4]);
        assert_eq!(windows[4], WINDOW_BYTES_MIN);
        assert!(windows.len() > 35, "{windows:?}");
        assert!(request(&budget, 100, &config).is_none() || budget.left() >= 0);
        assert!(!shares[0].grow(), "nothing is left");
        shares.truncate(1);
        assert!(shares[0].grow() && shares[0].grow());
        assert_eq!(shares[0].window(), 4 * WINDOW_BYTES_START);
        assert!(!shares[0].grow(), "a quarter is left to others");
        let held = request(&budget, 100, &config);
        assert!(held.is_some());
        drop((held, shares));
        assert_eq!(budget.left(), budget.bytes_max());
    }

    #[test]
    fn what_nobody_reads_widens_the_window_and_narrows_the_streams() {
        let config = ApiConfig::default();
        let budget = MemoryBudget::new(config.memory_max.as_u64(), Gauge::default());
        let mut share = Share::new(&budget, &config).expect("there is room");
        let mut seen = Vec::new();
        loop {
            seen.push((share.window() >> 20, share.stream_window(&config) >> 10));
            if !share.widen() {
                break;
            }
        }
        // MiB of the connection, KiB of each stream.
        let wide = [(16, 2_048), (32, 1_024), (64, 512), (128, 256), (256, 128), (512, 64)];
        assert_eq!(seen, [&[(1, 512), (2, 1_024), (4, 2_048), (8, 4_096)][..], &wide].concat());
        assert!(share.is_wide() && !share.can_grow() && !share.grow());
        assert!(budget.left() >= budget.bytes_max() / 4);
    }
}
