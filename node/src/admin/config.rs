//! What operators can set: `[admin]` in weft.toml.

use std::time::Duration;

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};
use weft_tls::ServerTlsConfig;

/// The door for operators.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AdminConfig {
    /// TLS of the port.
    pub tls: ServerTlsConfig,
    /// Connections open at once; one more waits.
    pub connections_max: u32,
    /// Of these, clients that have said nothing or not made their TLS handshake; when one more comes, the oldest goes.
    pub handshakes_max: u32,
    /// Bytes of a request's headers.
    pub headers_bytes_max: ByteSize,
    /// A client that has not made its TLS handshake, or sent its request's headers, after this is cut off.
    #[serde(with = "humantime_serde")]
    pub headers_timeout: Duration,
    /// A connection is closed in order after this, so that none is held for ever.
    #[serde(with = "humantime_serde")]
    pub connection_lifetime: Duration,
    /// And cut off when it does not end within this: a client that never reads.
    #[serde(with = "humantime_serde")]
    pub close_timeout: Duration,
    /// Whether the console is there, at /console. Unless access is enforced, whoever reaches this port sees events, can publish some
    /// and call services.
    pub console: bool,
    /// Domain names under which browsers may open it. Addresses and names without a dot need not be listed; any other name may be
    /// that of a web site that was made to lead here.
    pub console_hosts: Vec<String>,
}

impl Default for AdminConfig {
    fn default() -> Self {
        AdminConfig {
            tls: ServerTlsConfig::default(),
            connections_max: 64,
            handshakes_max: 32,
            headers_bytes_max: ByteSize::kib(16),
            headers_timeout: Duration::from_secs(5),
            connection_lifetime: Duration::from_secs(60),
            close_timeout: Duration::from_secs(5),
            console: true,
            console_hosts: Vec::new(),
        }
    }
}

impl AdminConfig {
    /// Checks ranges.
    ///
    /// # Errors
    /// The first key that is out of its range, and what would be right.
    pub(crate) fn check(&self) -> Result<(), String> {
        self.tls.check("admin.tls")?;
        for (key, value) in [("connections_max", self.connections_max), ("handshakes_max", self.handshakes_max)] {
            if value == 0 {
                return Err(format!("admin.{key} is 0, but must be at least 1"));
            }
        }
        // The HTTP library reads into one buffer of at least 8 KiB.
        if !(8 << 10..=1 << 20).contains(&self.headers_bytes_max.as_u64()) {
            return Err(format!("admin.headers_bytes_max is {}, but must be 8 KiB to 1 MiB", self.headers_bytes_max));
        }
        for (key, value) in [
            ("headers_timeout", self.headers_timeout),
            ("connection_lifetime", self.connection_lifetime),
            ("close_timeout", self.close_timeout),
        ] {
            if value.is_zero() {
                return Err(format!("admin.{key} is 0, but must be longer, for example 5s"));
            }
        }
        match self.console_hosts.iter().find(|name| name.is_empty() || name.contains([':', '/'])) {
            Some(name) => {
                Err(format!("admin.console_hosts has {name:?}, but must have names alone, as \"weft.example.com\""))
            }
            None => Ok(()),
        }
    }
}
