//! The keys of `[api]` in weft.toml.

use std::time::Duration;

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};
use weft_tls::ServerTlsConfig;

/// The door for clients.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ApiConfig {
    /// TLS of the port.
    pub tls: ServerTlsConfig,
    /// Connections served at once, with WebSockets over HTTP/2; one more is told so and closed.
    pub connections_max: u32,
    /// Of these, clients that have not said what they speak or not made their TLS handshake; when one more comes, the oldest goes.
    pub handshakes_max: u32,
    /// Streams (calls) open at once on one connection.
    pub streams_max: u32,
    /// Bytes that connections and their calls may take: windows granted to clients, headers, send buffers. When half
    /// is taken, new connections get small windows; when all is taken, connections and calls are refused.
    pub memory_max: ByteSize,
    /// Bytes that a client may send on one stream before it must wait for us, at most.
    pub stream_window: ByteSize,
    /// Bytes that a client may send on one connection before it must wait for us, at most: a connection begins with
    /// less and gets more when it needs it. Requests that nobody reads get more beside it, as far as `memory_max` has it:
    /// they hold up no others.
    pub connection_window: ByteSize,
    /// Bytes of one stream's answer that wait for the client.
    pub send_buffer_max: ByteSize,
    /// The largest HTTP/2 frame we take.
    pub frame_bytes_max: ByteSize,
    /// All headers of one request together, as HTTP/2 counts them: names, values and 32 bytes for each.
    pub header_bytes_max: ByteSize,
    /// The largest message we take: a batch with its request around it.
    pub message_bytes_max: ByteSize,
    /// A client that has not sent its first bytes, made its TLS handshake, or sent all of the preface, after this is cut off.
    #[serde(with = "humantime_serde")]
    pub handshake_timeout: Duration,
    /// A connection without a call for this long is closed in order.
    #[serde(with = "humantime_serde")]
    pub idle_timeout: Duration,
    /// A connection that has been quiet for this long is pinged; by TCP, where its protocol has no pings.
    #[serde(with = "humantime_serde")]
    pub keepalive_interval: Duration,
    /// A ping not answered for this long closes the connection.
    #[serde(with = "humantime_serde")]
    pub keepalive_timeout: Duration,
    /// A connection on which bytes wait, and none goes out for this long, is cut off.
    #[serde(with = "humantime_serde")]
    pub write_timeout: Duration,
    /// A stream on which an answer waits, and whose client makes no room for this long, is reset.
    #[serde(with = "humantime_serde")]
    pub stream_write_timeout: Duration,
    /// A request's body, other than gRPC's, of which nothing comes for this long is given up.
    #[serde(with = "humantime_serde")]
    pub body_timeout: Duration,
    /// Pages of these origins may use the node from a browser, as `https://shop.example`; `*`: all.
    pub cors_origins: Vec<String>,
    /// Serve clients of other machines, here and at the Thrift ports, though there is no TLS or no access control: your network
    /// keeps others out.
    pub insecure: bool,
    /// Streams that one connection may reset in a burst; more end it.
    pub resets_burst: u32,
    /// And in each second after the burst.
    pub resets_per_second: u32,
    /// Streams reset by the client before we looked at them; more end the connection.
    pub resets_pending_max: u32,
    /// Streams that we reset because the client broke the protocol on them; more end the connection.
    pub resets_error_max: u32,
}

impl Default for ApiConfig {
    fn default() -> Self {
        ApiConfig {
            tls: ServerTlsConfig::default(),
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
    /// Checks the ranges.
    ///
    /// # Errors
    /// One sentence that names the key and what would be right.
    pub fn check(&self) -> Result<(), String> {
        self.tls.check("api.tls")?;
        self.check_sizes()?;
        let is_origin = |origin: &str| {
            let authority = origin.strip_prefix("https://").or_else(|| origin.strip_prefix("http://"));
            origin == "*"
                || authority
                    .is_some_and(|it| !it.is_empty() && it.bytes().all(|at| at.is_ascii_graphic() && at != b'/'))
        };
        if let Some(wrong) = self.cors_origins.iter().find(|origin| !is_origin(origin)) {
            return Err(format!("api.cors_origins has `{wrong}`, but must have origins as https://shop.example, or *"));
        }
        for (key, value) in [
            ("connections_max", self.connections_max),
            ("handshakes_max", self.handshakes_max),
            ("streams_max", self.streams_max),
            ("resets_burst", self.resets_burst),
            ("resets_per_second", self.resets_per_second),
        ] {
            if value == 0 {
                return Err(format!("api.{key} is 0, but must be at least 1"));
            }
        }
        if self.connections_max > 1_000_000 {
            return Err(format!("api.connections_max is {}, but must be at most 1,000,000", self.connections_max));
        }
        for (key, value) in [
            ("handshake_timeout", self.handshake_timeout),
            ("idle_timeout", self.idle_timeout),
            ("keepalive_interval", self.keepalive_interval),
            ("keepalive_timeout", self.keepalive_timeout),
            ("write_timeout", self.write_timeout),
            ("stream_write_timeout", self.stream_write_timeout),
            ("body_timeout", self.body_timeout),
        ] {
            if value < Duration::from_millis(10) {
                return Err(format!("api.{key} is {value:?}, but must be at least 10 ms, for example 10s"));
            }
        }
        Ok(())
    }

    fn check_sizes(&self) -> Result<(), String> {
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
                let (least, most) = (ByteSize(*range.start()), ByteSize(*range.end()));
                return Err(format!("api.{key} is {value}, but must be {least} to {most}"));
            }
        }
        if self.connection_window < self.stream_window {
            return Err("api.connection_window must be at least api.stream_window".into());
        }
        Ok(())
    }
}
