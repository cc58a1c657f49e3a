//! The `[handlers]` section of the configuration.

use std::path::PathBuf;

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};
use weft_host::InvalidSetting;

/// Settings of handlers (push subscriptions) and webhooks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HandlersConfig {
    /// Maximum number of concurrent handler calls from this node per webhook host, or per instance of a service. Further events
    /// wait. One consumer group can use at most half, and less if other groups are busy.
    pub calls_max: u32,
    /// Maximum bytes of events in concurrent handler calls, shared like `calls_max`. A single call can exceed it.
    pub bytes_max: ByteSize,
    /// Origin name that the node sends to webhooks, in the validation handshake and with every event.
    pub webhook_origin: String,
    /// PEM file of the CAs trusted for HTTPS webhooks. If empty, the system's trust store is used.
    pub webhook_tls_ca: PathBuf,
    /// Whether webhooks can use loopback and link-local addresses.
    pub webhook_local: bool,
}

impl Default for HandlersConfig {
    fn default() -> Self {
        HandlersConfig {
            calls_max: 128,
            bytes_max: ByteSize::mib(16),
            webhook_origin: "weft".into(),
            webhook_tls_ca: PathBuf::new(),
            webhook_local: true,
        }
    }
}

impl HandlersConfig {
    /// Validates the settings.
    ///
    /// # Errors
    /// Returns the first invalid key and how to fix it.
    pub fn check(&self) -> Result<(), InvalidSetting> {
        let origin = &self.webhook_origin;
        let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-');
        if !(1..=253).contains(&origin.len()) || !origin.chars().all(plain) {
            return Err(InvalidSetting::new(
                "handlers.webhook_origin",
                format!("is {origin:?}; use a host name such as events.shop.example"),
            ));
        }
        if !(1..=65_536).contains(&self.calls_max) {
            return Err(InvalidSetting::new("handlers.calls_max", format!("is {}; use 1 to 65,536", self.calls_max)));
        }
        if !(ByteSize::kib(64)..=ByteSize::gib(1)).contains(&self.bytes_max) {
            return Err(InvalidSetting::new(
                "handlers.bytes_max",
                format!("is {}; use 64 KiB to 1 GiB", self.bytes_max),
            ));
        }
        Ok(())
    }
}
