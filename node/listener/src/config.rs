//! The `[api]` section of the configuration.

use std::time::Duration;

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};
use weft_host::{ConnectionLimits, ConnectionSettings, InvalidSetting};
use weft_tls::ServerTlsConfig;

/// Settings of the client listener.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ApiConfig {
    /// TLS on the client port.
    pub tls: ServerTlsConfig,
    /// Address of the listener for browsers, which serves only public routes. If empty, there is none.
    pub public_listen: String,
    /// TLS on the public listener.
    pub public_tls: ServerTlsConfig,
    /// The IP addresses and CIDR ranges whose forwarding headers are kept. `*` stands for all clients, except those of
    /// the public listener.
    pub trusted_proxies: Vec<String>,
    /// Maximum number of connections, including WebSockets over HTTP/2. Further connections get an error and are closed.
    pub connections_max: u32,
    /// Maximum number of connections that have not sent their first bytes or completed the TLS handshake. A new one displaces the
    /// oldest.
    pub handshakes_max: u32,
    /// Maximum number of concurrent HTTP/2 streams (calls) per connection.
    pub streams_max: u32,
    /// Memory limit for flow-control windows, headers and send buffers. Above half of it, new connections get small windows. At the
    /// limit, new connections and calls are rejected.
    pub memory_max: ByteSize,
    /// Maximum flow-control window of a stream.
    pub stream_window: ByteSize,
    /// Maximum flow-control window of a connection. The window starts smaller and grows on demand. Requests that are not being read
    /// get extra space within `memory_max`, so they do not block other requests.
    pub connection_window: ByteSize,
    /// Maximum response bytes buffered per stream.
    pub send_buffer_max: ByteSize,
    /// Maximum size of an HTTP/2 frame from a client.
    pub frame_bytes_max: ByteSize,
    /// Maximum total size of a request's headers, counted as names, values and 32 bytes per header (4 bytes in HTTP/1.1).
    pub header_bytes_max: ByteSize,
    /// Maximum size of a request message, such as a batch of events with its envelope.
    pub message_bytes_max: ByteSize,
    /// Time that a new connection has to send its first bytes and complete the TLS handshake and HTTP/2 preface.
    #[serde(with = "humantime_serde")]
    pub handshake_timeout: Duration,
    /// A connection without calls for this long is closed gracefully.
    #[serde(with = "humantime_serde")]
    pub idle_timeout: Duration,
    /// A connection that is silent for this long is pinged. Protocols without pings use TCP keepalive.
    #[serde(with = "humantime_serde")]
    pub keepalive_interval: Duration,
    /// A connection is closed if a ping gets no response within this time.
    #[serde(with = "humantime_serde")]
    pub keepalive_timeout: Duration,
    /// An HTTP/2 connection is closed if it has pending output and nothing can be written for this long.
    #[serde(with = "humantime_serde")]
    pub write_timeout: Duration,
    /// A response is aborted if the client reads none of it for this long. HTTP/1.1 uses `write_timeout` if that is longer.
    #[serde(with = "humantime_serde")]
    pub stream_write_timeout: Duration,
    /// An HTTP request fails if no part of its body arrives for this long. Does not apply to gRPC.
    /// Requests from agents use `api.idle_timeout` if that is longer.
    #[serde(with = "humantime_serde")]
    pub body_timeout: Duration,
    /// Origins allowed to make cross-origin (CORS) requests, such as `https://shop.example`. `*` allows all origins.
    pub cors_origins: Vec<String>,
    /// Whether to serve other machines without TLS or access control, on the client and Thrift ports. For trusted networks only.
    pub insecure: bool,
    /// Number of streams that a client can reset in a burst. Exceeding it closes the connection.
    pub resets_burst: u32,
    /// Number of streams per second that a client can reset after using up `resets_burst`.
    pub resets_per_second: u32,
    /// Maximum number of streams that the client has reset before the node accepted them. Exceeding it closes the connection.
    pub resets_pending_max: u32,
    /// Maximum number of streams that the node resets for protocol errors. Exceeding it closes the connection.
    pub resets_error_max: u32,
}

impl Default for ApiConfig {
    fn default() -> Self {
        ApiConfig {
            tls: ServerTlsConfig::default(),
            public_listen: String::new(),
            trusted_proxies: vec!["*".into()],
            public_tls: ServerTlsConfig::default(),
            connections_max: 10_000,
            handshakes_max: 1_000,
            streams_max: 1_000,
            memory_max: ByteSize::gib(1),
            stream_window: ByteSize::mib(4),
            connection_window: ByteSize::mib(8),
            send_buffer_max: ByteSize::kib(64),
            frame_bytes_max: ByteSize::kib(128),
            header_bytes_max: ByteSize::kib(32),
            message_bytes_max: ByteSize::mib(10),
            handshake_timeout: Duration::from_secs(5),
            idle_timeout: Duration::from_secs(15 * 60),
            keepalive_interval: Duration::from_secs(20),
            keepalive_timeout: Duration::from_secs(10),
            write_timeout: Duration::from_secs(30),
            stream_write_timeout: Duration::from_secs(5 * 60),
            body_timeout: Duration::from_secs(30),
            cors_origins: Vec::new(),
            insecure: false,
            resets_burst: 1_000,
            resets_per_second: 200,
            resets_pending_max: 200,
            resets_error_max: 200,
        }
    }
}

impl ApiConfig {
    pub(crate) fn connection_settings(&self) -> ConnectionSettings {
        ConnectionSettings {
            limits: ConnectionLimits { connections_max: self.connections_max, handshakes_max: self.handshakes_max },
            handshake_timeout: self.handshake_timeout,
            idle_timeout: self.idle_timeout,
            keepalive_interval: self.keepalive_interval,
            keepalive_timeout: self.keepalive_timeout,
            write_timeout: self.write_timeout,
        }
    }

    /// Checks that all values are in range.
    ///
    /// # Errors
    /// Returns the first invalid key and its valid values.
    pub fn check(&self) -> Result<(), InvalidSetting> {
        self.tls.check("api.tls")?;
        self.public_tls.check("api.public_tls")?;
        if !self.public_listen.is_empty() && self.public_listen.parse::<std::net::SocketAddr>().is_err() {
            return Err(InvalidSetting::new(
                "api.public_listen",
                "is not an address: use IP:PORT, such as 0.0.0.0:8443",
            ));
        }
        if let Err(entry) = crate::proxies::TrustedProxies::parse(&self.trusted_proxies) {
            let message =
                format!("has the invalid entry {entry:?}: use IP addresses or CIDR ranges, such as 10.0.0.0/24");
            return Err(InvalidSetting::new("api.trusted_proxies", message));
        }
        self.check_sizes()?;
        let is_origin = |origin: &str| {
            let authority = origin.strip_prefix("https://").or_else(|| origin.strip_prefix("http://"));
            origin == "*"
                || authority
                    .is_some_and(|it| !it.is_empty() && it.bytes().all(|at| at.is_ascii_graphic() && at != b'/'))
        };
        if let Some(invalid) = self.cors_origins.iter().find(|origin| !is_origin(origin)) {
            return Err(InvalidSetting::new(
                "api.cors_origins",
                format!("has `{invalid}`, but each entry must be * or an origin such as https://shop.example"),
            ));
        }
        for (key, value) in [
            ("streams_max", self.streams_max),
            ("resets_burst", self.resets_burst),
            ("resets_per_second", self.resets_per_second),
        ] {
            if value == 0 {
                return Err(InvalidSetting::new(format!("api.{key}"), "is 0, but must be at least 1"));
            }
        }
        if self.connections_max > 1_000_000 {
            return Err(InvalidSetting::new(
                "api.connections_max",
                format!("is {}, but must be at most 1,000,000", self.connections_max),
            ));
        }
        let other_timeouts = [("stream_write_timeout", self.stream_write_timeout), ("body_timeout", self.body_timeout)];
        self.connection_settings().check("api", &other_timeouts, false)
    }

    /// Returns the limits for a workload's calls to other services. It had none before it got an agent, so only its memory bounds them.
    pub(crate) fn for_workloads(&self) -> ApiConfig {
        const MANY: u32 = 100_000;
        ApiConfig {
            streams_max: self.streams_max.max(MANY),
            resets_burst: self.resets_burst.max(MANY),
            resets_per_second: self.resets_per_second.max(MANY),
            resets_pending_max: self.resets_pending_max.max(MANY / 10),
            header_bytes_max: self.header_bytes_max.max(ByteSize::kib(128)),
            ..self.clone()
        }
    }

    fn check_sizes(&self) -> Result<(), InvalidSetting> {
        let window = 64 << 10..=1u64 << 30;
        for (key, value, range) in [
            ("memory_max", self.memory_max, 4 << 20..=1 << 50),
            ("stream_window", self.stream_window, window.clone()),
            ("connection_window", self.connection_window, window),
            ("send_buffer_max", self.send_buffer_max, 16 << 10..=16 << 20),
            // RFC 9113 §6.5.2.
            ("frame_bytes_max", self.frame_bytes_max, 16 << 10..=(16 << 20) - 1),
            ("header_bytes_max", self.header_bytes_max, 4 << 10..=512 << 10),
            ("message_bytes_max", self.message_bytes_max, (9 << 20)..=(1 << 30)),
        ] {
            if !range.contains(&value.as_u64()) {
                let least = ByteSize(*range.start());
                let most = ByteSize(*range.end());
                return Err(InvalidSetting::new(
                    format!("api.{key}"),
                    format!("is {value}, but must be {least} to {most}"),
                ));
            }
        }
        if self.connection_window < self.stream_window {
            return Err(InvalidSetting::new("api.connection_window", "must be at least api.stream_window"));
        }
        Ok(())
    }
}
