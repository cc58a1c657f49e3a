//! The `[admin]` section of the configuration.

use std::time::Duration;

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};
use weft_host::InvalidSetting;
use weft_tls::ServerTlsConfig;

/// Settings of the admin listener.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AdminConfig {
    /// TLS on the admin port.
    pub tls: ServerTlsConfig,
    /// Maximum number of connections. Further connections wait.
    pub connections_max: u32,
    /// Maximum number of connections that have not sent their first bytes or completed the TLS handshake. A new one displaces the
    /// oldest.
    pub handshakes_max: u32,
    /// Maximum total size of a request's headers.
    pub headers_bytes_max: ByteSize,
    /// Time that a client has to complete the TLS handshake or to send a request's headers.
    #[serde(with = "humantime_serde")]
    pub headers_timeout: Duration,
    /// A connection is closed gracefully at this age, so that no client holds a slot permanently.
    #[serde(with = "humantime_serde")]
    pub connection_lifetime: Duration,
    /// A connection is aborted if its graceful close takes longer than this.
    #[serde(with = "humantime_serde")]
    pub close_timeout: Duration,
    /// Whether to serve the web console at `/console`. Unless access control is enforced, anyone who can reach the port can then
    /// read and publish events and call services.
    pub console: bool,
    /// Domain names under which browsers can open the console. IP addresses and names without a dot are always allowed. Other names
    /// are rejected to prevent DNS rebinding.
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
    /// Validates the section.
    ///
    /// # Errors
    /// Returns the first key that is out of range, with the valid range.
    pub(crate) fn check(&self) -> Result<(), InvalidSetting> {
        self.tls.check("admin.tls")?;
        for (key, value) in [("connections_max", self.connections_max), ("handshakes_max", self.handshakes_max)] {
            if value == 0 {
                return Err(InvalidSetting::new(format!("admin.{key}"), "is 0, but must be at least 1"));
            }
        }
        // The HTTP library reads into one buffer of at least 8 KiB.
        if !(8 << 10..=1 << 20).contains(&self.headers_bytes_max.as_u64()) {
            return Err(InvalidSetting::new(
                "admin.headers_bytes_max",
                format!("is {}, but must be 8 KiB to 1 MiB", self.headers_bytes_max),
            ));
        }
        for (key, value) in [
            ("headers_timeout", self.headers_timeout),
            ("connection_lifetime", self.connection_lifetime),
            ("close_timeout", self.close_timeout),
        ] {
            if value.is_zero() {
                return Err(InvalidSetting::new(format!("admin.{key}"), "is 0, but must be longer, for example 5s"));
            }
        }
        match self.console_hosts.iter().find(|name| name.is_empty() || name.contains([':', '/'])) {
            Some(name) => Err(InvalidSetting::new(
                "admin.console_hosts",
                format!(
                    "has {name:?}, but each entry must be a host name such as \
                 \"weft.example.com\""
                ),
            )),
            None => Ok(()),
        }
    }
}
