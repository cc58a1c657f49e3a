//! The `[link]` table of the configuration.

use std::time::Duration;

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};
use weft_host::InvalidSetting;

/// The smallest MTU that QUIC allows.
pub const MTU_MIN: u16 = 1_200;
/// The largest MTU. One system call sends ten datagrams, which must total at most 64 KiB.
pub const MTU_MAX: u16 = 6_500;

/// Settings of the links between nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LinkConfig {
    /// Upper limit on the UDP payload size in bytes, 1,200 to 6,500, or 0 for none. Each link discovers the largest size that its
    /// path supports.
    pub mtu: u16,
    /// Whether events and calls use TLS over TCP, which needs less CPU time than QUIC. They use QUIC while TCP
    /// does not work, or if either node disables this.
    pub tcp: bool,
    /// Requested size of the UDP socket's receive and send buffers. A smaller grant is logged.
    pub socket_buffer: ByteSize,
    /// How long a peer may be silent before it is suspect and gets no new requests.
    #[serde(with = "humantime_serde")]
    pub suspect_after: Duration,
    /// A peer that was silent for this long is pinged.
    #[serde(with = "humantime_serde")]
    pub ping_after: Duration,
    /// A link that receives nothing for this long is closed and redialled.
    #[serde(with = "humantime_serde")]
    pub idle_timeout: Duration,
    /// The round trip assumed until one is measured.
    #[serde(with = "humantime_serde")]
    pub initial_rtt: Duration,
    /// Timeout of an outgoing or incoming handshake.
    #[serde(with = "humantime_serde")]
    pub handshake_timeout: Duration,
    /// Maximum number of incoming handshakes in progress. Further ones are rejected.
    pub handshakes_max: usize,
    /// The first pause before a lost link is dialled again; it doubles with jitter.
    #[serde(with = "humantime_serde")]
    pub backoff_min: Duration,
    /// The longest pause between two dials.
    #[serde(with = "humantime_serde")]
    pub backoff_max: Duration,
    /// Maximum number of requests queued per peer and traffic class. Further callers wait.
    pub queue_requests_max: usize,
    /// Maximum bytes of requests queued per peer and traffic class.
    pub queue_bytes_max: ByteSize,
    /// Upper limit on a frame of state, such as a snapshot or statistics, 256 bytes to 16 MiB. Larger messages are sent in pieces.
    pub frame_bytes_max: ByteSize,
    /// Bytes a peer may send on one stream before this node has read them.
    pub stream_window: ByteSize,
    /// Bytes a peer may send on all streams before this node has read them.
    pub connection_window: ByteSize,
    /// If a shard leader's wall clock differs from the median of the shard's voters by more than this, it uses the
    /// median as log time.
    #[serde(with = "humantime_serde")]
    pub clock_tolerance: Duration,
    /// A link with an edge node is closed after being unused for this long, except for the link through which the edge
    /// node follows the cluster.
    #[serde(with = "humantime_serde")]
    pub unused_after: Duration,
}

impl Default for LinkConfig {
    fn default() -> Self {
        LinkConfig {
            mtu: 0,
            tcp: true,
            socket_buffer: ByteSize::mib(4),
            suspect_after: Duration::from_millis(600),
            ping_after: Duration::from_millis(200),
            idle_timeout: Duration::from_secs(10),
            initial_rtt: Duration::from_millis(20),
            handshake_timeout: Duration::from_secs(2),
            handshakes_max: 256,
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_secs(2),
            queue_requests_max: 4_096,
            queue_bytes_max: ByteSize::mib(32),
            frame_bytes_max: ByteSize::mib(16),
            stream_window: ByteSize::mib(16),
            connection_window: ByteSize::mib(512),
            clock_tolerance: Duration::from_secs(60),
            unused_after: Duration::from_secs(60),
        }
    }
}

/// The maximum of `calm_pace`.
const CALM_PACE_MAX: u128 = 5;

impl LinkConfig {
    /// The factor by which the ping and suspicion timeouts are extended on an on-demand link with no request in flight.
    /// It is small enough that pings still prevent the idle timeout.
    pub(super) fn calm_pace(&self) -> u32 {
        let pace = self.idle_timeout.as_millis() / (self.ping_after.as_millis() * 3).max(1);
        u32::try_from(pace.clamp(1, CALM_PACE_MAX)).expect("it is small")
    }

    /// Validates the settings. The error names the key and its valid values.
    pub fn check(&self) -> Result<(), InvalidSetting> {
        if self.mtu != 0 && !(MTU_MIN..=MTU_MAX).contains(&self.mtu) {
            return Err(InvalidSetting::new(
                "link.mtu",
                format!(
                    "is {}, but must be {MTU_MIN} to {MTU_MAX}, or 0 for automatic: one system call sends ten datagrams and at most 64 KiB, so larger \
                 ones would be dropped silently",
                    self.mtu
                ),
            ));
        }
        if self.ping_after.is_zero() || self.suspect_after < self.ping_after * 2 {
            return Err(InvalidSetting::new(
                "link.suspect_after",
                format!(
                    "is {:?}, but must be at least twice link.ping_after ({:?}), which must not be 0",
                    self.suspect_after, self.ping_after
                ),
            ));
        }
        if self.idle_timeout <= self.suspect_after || self.idle_timeout > Duration::from_secs(600) {
            return Err(InvalidSetting::new(
                "link.idle_timeout",
                format!(
                    "is {:?}, but must be above link.suspect_after ({:?}) and at most 10 minutes",
                    self.idle_timeout, self.suspect_after
                ),
            ));
        }
        if self.backoff_min.is_zero() || self.backoff_max < self.backoff_min {
            return Err(InvalidSetting::new(
                "link.backoff_max",
                format!(
                    "is {:?}, but must be at least link.backoff_min ({:?}), which must not be 0",
                    self.backoff_max, self.backoff_min
                ),
            ));
        }
        for (key, value) in [("handshakes_max", self.handshakes_max), ("queue_requests_max", self.queue_requests_max)] {
            if !(1..=1_000_000).contains(&value) {
                return Err(InvalidSetting::new(
                    format!("link.{key}"),
                    format!("is {value}, but must be 1 to 1,000,000"),
                ));
            }
        }
        for (key, value, least) in [
            ("socket_buffer", self.socket_buffer, ByteSize::kib(64)),
            ("queue_bytes_max", self.queue_bytes_max, ByteSize::mib(16)),
            ("stream_window", self.stream_window, ByteSize::kib(64)),
            ("connection_window", self.connection_window, self.stream_window),
        ] {
            if value < least || value > ByteSize::gib(1) {
                return Err(InvalidSetting::new(
                    format!("link.{key}"),
                    format!("is {value}, but must be {least} to 1 GiB"),
                ));
            }
        }
        if !(ByteSize(256)..=ByteSize::mib(16)).contains(&self.frame_bytes_max) {
            return Err(InvalidSetting::new(
                "link.frame_bytes_max",
                format!("is {}, but must be 256 bytes to 16 MiB", self.frame_bytes_max),
            ));
        }
        if self.initial_rtt.is_zero() || self.handshake_timeout.is_zero() {
            return Err(InvalidSetting::new("link.initial_rtt", "and link.handshake_timeout must not be 0"));
        }
        if self.clock_tolerance < Duration::from_secs(1) {
            return Err(InvalidSetting::new(
                "link.clock_tolerance",
                format!("is {:?}, but must be at least 1s", self.clock_tolerance),
            ));
        }
        if self.unused_after < Duration::from_secs(1) {
            return Err(InvalidSetting::new(
                "link.unused_after",
                format!("is {:?}, but must be at least 1s", self.unused_after),
            ));
        }
        Ok(())
    }
}
