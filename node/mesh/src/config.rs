//! The `[calls]` section of the configuration.

use std::path::PathBuf;
use std::time::Duration;

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};
use weft_host::InvalidSetting;
use weft_net::endpoint::InstanceEndpoint;

const CONNECTIONS_MAX_DEFAULT: usize = 16;
/// Upper bound for `hops_max`, because nodes encode the hop count with two digits.
pub(crate) const HOPS_MOST: u32 = 99;
/// Upper bound for `header_bytes_max`.
pub(crate) const HEADER_BYTES_MOST: u64 = 128 << 10;

/// Which gRPC and HTTP calls go straight to their instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DirectCalls {
    /// Those that this exposes on no further network path.
    Secure,
    /// Also those in plaintext.
    All,
    /// Only those of instances whose home is this node.
    Off,
}

/// Limits and timeouts for proxying calls to instances.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CallsConfig {
    /// Which gRPC and HTTP instances this node calls without their home node. `secure`: those with TLS or an agent, and all in
    /// a cluster on loopback. `all`: also the others, in plaintext instead of over an encrypted link. `off`: none.
    pub direct: DirectCalls,
    /// Time limit for connecting to an instance (DNS, TCP, TLS and the first HTTP/2 response), and for waiting for a peer
    /// connection to its home node. An agent has 15 s more once TCP has connected. The call itself is limited by the client's
    /// deadline or the service's timeout.
    #[serde(with = "humantime_serde")]
    pub connect_timeout: Duration,
    /// Maximum number of HTTP/2 connections per instance. Calls beyond their capacity wait. Unless it is changed, an
    /// instance with an agent can have half of `calls.connections_total_max`.
    pub connections_max: usize,
    /// Maximum number of connections per instance on which it has stopped reading requests. They do not count towards
    /// `calls.connections_max`. At the limit, the requests that have waited longest are aborted.
    pub stalled_connections_max: usize,
    /// Maximum number of connections from this node to all instances. A call that needs another one waits for up to
    /// `calls.room_timeout`. Reduced if `ulimit -n` is too low.
    pub connections_total_max: u32,
    /// Maximum number of connections per Thrift instance. Each carries one call at a time, and further calls wait.
    pub thrift_connections_max: usize,
    /// A connection to a Thrift instance is closed after this long without calls, because it may occupy one of the server's
    /// threads. Increase it for non-blocking servers to save handshakes. `calls.idle_timeout` also applies.
    #[serde(with = "humantime_serde")]
    pub thrift_idle_timeout: Duration,
    /// Maximum number of connections per HTTP instance. Each carries one request at a time, and further requests wait.
    /// 0 means 256, or for an instance with an agent, half of `calls.connections_total_max`.
    pub http_connections_max: usize,
    /// How long a call waits for capacity on the connections to an instance before it is rejected.
    #[serde(with = "humantime_serde")]
    pub room_timeout: Duration,
    /// Another HTTP/2 connection to an instance is opened when every existing one has this many calls.
    pub connection_calls: usize,
    /// Maximum number of calls that wait for capacity on the connections to one instance. Further calls are rejected. The same
    /// limit applies to calls that wait on this node for any instance of a service.
    pub waiting_max: usize,
    /// A connection to an instance is closed after this long without calls.
    #[serde(with = "humantime_serde")]
    pub idle_timeout: Duration,
    /// A connection to an instance that is silent for this long is pinged. If it stays silent for as long again, new calls use
    /// other connections.
    #[serde(with = "humantime_serde")]
    pub keepalive_interval: Duration,
    /// A connection to an instance that is silent for this long despite pings is closed, and its calls fail. More than twice
    /// `calls.keepalive_interval`.
    #[serde(with = "humantime_serde")]
    pub keepalive_timeout: Duration,
    /// Interval between DNS lookups of an instance's host name. Connections to outdated addresses get no new calls. Thrift and
    /// HTTP/1 connections to a host name are reopened at this interval.
    #[serde(with = "humantime_serde")]
    pub resolve_interval: Duration,
    /// Flow-control window of a call: the bytes that an instance can send before the node has forwarded them. 64 KiB to 1 GiB.
    pub stream_window: ByteSize,
    /// Memory limit for call data that a client or an instance is not reading, across all calls and not counting 64 KiB per
    /// call. A call that would exceed it is aborted.
    pub unread_bytes_max: ByteSize,
    /// Maximum size of an instance's response headers, and separately of its trailers, counted as in HTTP/2: names, values and
    /// 32 bytes per header. 8 KiB to 128 KiB.
    pub header_bytes_max: ByteSize,
    /// PEM file of the CAs trusted for TLS instances that are registered without a CA of their own. If empty, no CA is trusted
    /// for them.
    pub tls_ca: PathBuf,
    /// PEM file of the client certificate that the node presents to TLS instances. If empty, none is presented.
    pub tls_cert: PathBuf,
    /// PEM file of the private key of `tls_cert`.
    pub tls_key: PathBuf,
    /// Maximum number of attempts per call, including the first. A retry moves on to the next instance.
    pub attempts_max: u32,
    /// Retry budget: the percentage of a service's calls that can be retries of calls that may already have run. Only methods
    /// marked as idempotent are retried in that case.
    pub retry_percent: u32,
    /// Number of retries per second that the retry budget always allows, regardless of `calls.retry_percent`.
    pub retry_per_second_min: u32,
    /// How long a call waits, within its deadline, if no healthy instance is reachable. This covers a node's startup and the
    /// replacement of a failed home node.
    #[serde(with = "humantime_serde")]
    pub instance_wait: Duration,
    /// Maximum number of times that a call can re-enter Weft, through an instance that is itself a node or that forwards the
    /// call's metadata. A further hop is rejected as a loop.
    pub hops_max: u32,
    /// Whether statistics and metrics name HTTP routes after the paths of requests, with `*` for IDs. If false, they show only
    /// the paths of a service's routes and policies. Turn it off if paths hold confidential words.
    pub learn_routes: bool,
    /// How long an unreachable instance is excluded from load balancing, if the service has other instances.
    #[serde(with = "humantime_serde")]
    pub instance_backoff: Duration,
}

impl Default for CallsConfig {
    fn default() -> Self {
        CallsConfig {
            direct: DirectCalls::Secure,
            connect_timeout: Duration::from_secs(1),
            connections_max: CONNECTIONS_MAX_DEFAULT,
            stalled_connections_max: 256,
            connections_total_max: 4_096,
            thrift_connections_max: 256,
            thrift_idle_timeout: Duration::from_millis(100),
            http_connections_max: 0,
            room_timeout: Duration::from_secs(5),
            connection_calls: 64,
            waiting_max: 4_096,
            idle_timeout: Duration::from_secs(300),
            keepalive_interval: Duration::from_secs(2),
            keepalive_timeout: Duration::from_secs(10),
            resolve_interval: Duration::from_secs(30),
            stream_window: ByteSize::kib(256),
            unread_bytes_max: ByteSize::mib(512),
            header_bytes_max: ByteSize::kib(64),
            tls_ca: PathBuf::new(),
            tls_cert: PathBuf::new(),
            tls_key: PathBuf::new(),
            attempts_max: 3,
            retry_percent: 20,
            retry_per_second_min: 10,
            instance_wait: Duration::from_secs(1),
            hops_max: 8,
            learn_routes: true,
            instance_backoff: Duration::from_millis(500),
        }
    }
}

impl CallsConfig {
    /// Returns an instance's limit of HTTP/2 connections. An application had none before it got an agent.
    pub(crate) fn connections_max_for(&self, endpoint: &InstanceEndpoint) -> usize {
        match self.connections_max {
            CONNECTIONS_MAX_DEFAULT if endpoint.is_agent() => {
                CONNECTIONS_MAX_DEFAULT.max(self.connections_total_max as usize / 2)
            }
            chosen => chosen,
        }
    }

    /// Validates the settings.
    ///
    /// # Errors
    /// Returns the first invalid key and how to fix it.
    pub fn check(&self) -> Result<(), InvalidSetting> {
        for (key, value) in [
            ("connect_timeout", self.connect_timeout),
            ("room_timeout", self.room_timeout),
            ("idle_timeout", self.idle_timeout),
            ("keepalive_interval", self.keepalive_interval),
            ("keepalive_timeout", self.keepalive_timeout),
            ("resolve_interval", self.resolve_interval),
            ("instance_wait", self.instance_wait),
            ("instance_backoff", self.instance_backoff),
        ] {
            if value.is_zero() || value > Duration::from_secs(3_600) {
                return Err(InvalidSetting::new(
                    format!("calls.{key}"),
                    format!("is {value:?}, but must be above 0 and at most 1 hour"),
                ));
            }
        }
        for (key, value) in [
            ("connections_max", self.connections_max),
            ("stalled_connections_max", self.stalled_connections_max),
            ("connections_total_max", self.connections_total_max as usize),
            ("thrift_connections_max", self.thrift_connections_max),
            ("http_connections_max", self.http_connections_max.max(1)),
            ("connection_calls", self.connection_calls),
            ("waiting_max", self.waiting_max),
            ("attempts_max", self.attempts_max as usize),
        ] {
            if !(1..=1_000_000).contains(&value) {
                return Err(InvalidSetting::new(
                    format!("calls.{key}"),
                    format!("is {value}, but must be 1 to 1,000,000"),
                ));
            }
        }
        for (key, value) in [("retry_percent", self.retry_percent), ("retry_per_second_min", self.retry_per_second_min)]
        {
            if value > 10_000 {
                return Err(InvalidSetting::new(
                    format!("calls.{key}"),
                    format!("is {value}, but must be 0 to 10,000"),
                ));
            }
        }
        if self.tls_cert.as_os_str().is_empty() != self.tls_key.as_os_str().is_empty() {
            return Err(InvalidSetting::verbatim(
                "calls.tls_cert",
                "only one of calls.tls_cert and calls.tls_key is set: set both, or neither",
            ));
        }
        if !(1..=HOPS_MOST).contains(&self.hops_max) {
            return Err(InvalidSetting::new(
                "calls.hops_max",
                format!("is {}, but must be 1 to {}", self.hops_max, HOPS_MOST),
            ));
        }
        if self.keepalive_timeout <= 2 * self.keepalive_interval {
            return Err(InvalidSetting::new(
                "calls.keepalive_timeout",
                format!(
                    "is {:?}, but must be more than twice calls.keepalive_interval, {:?}",
                    self.keepalive_timeout, self.keepalive_interval
                ),
            ));
        }
        if !(ByteSize::kib(64)..=ByteSize::gib(1)).contains(&self.stream_window) {
            return Err(InvalidSetting::new(
                "calls.stream_window",
                format!("is {}, but must be 64 KiB to 1 GiB", self.stream_window),
            ));
        }
        if !((8 << 10)..=HEADER_BYTES_MOST).contains(&self.header_bytes_max.as_u64()) {
            return Err(InvalidSetting::new(
                "calls.header_bytes_max",
                format!("is {}, but must be 8 KiB to 128 KiB", self.header_bytes_max),
            ));
        }
        Ok(())
    }
}
