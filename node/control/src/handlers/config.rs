//! The keys of `[handlers]` in weft.toml.

use std::path::PathBuf;

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};

/// How handlers are told events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HandlersConfig {
    /// Calls with events that this node makes at a time to one host of webhooks, or to a service for each of its
    /// instances: more events wait. One group has at most half of them, and less where others have many.
    pub calls_max: u32,
    /// Bytes of events in these calls, shared in the same way; one call may exceed it.
    pub bytes_max: ByteSize,
    /// Who webhooks are told that the events are from, when they are asked whether they take them.
    pub webhook_origin: String,
    /// Who may have signed the certificates of webhooks, a PEM file; empty: whom this machine trusts.
    pub webhook_tls_ca: PathBuf,
    /// Whether webhooks may be on this machine (loopback) or at link-local addresses.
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
    /// Checks the ranges.
    ///
    /// # Errors
    /// One sentence that names the key and what would be right.
    pub fn check(&self) -> Result<(), String> {
        let origin = &self.webhook_origin;
        let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-');
        if !(1..=253).contains(&origin.len()) || !origin.chars().all(plain) {
            return Err(format!(
                "handlers.webhook_origin is {origin:?}; use a name as of a host, like events.shop.example"
            ));
        }
        if !(1..=65_536).contains(&self.calls_max) {
            return Err(format!("handlers.calls_max is {}; use 1 to 65,536", self.calls_max));
        }
        if !(ByteSize::kib(64)..=ByteSize::gib(1)).contains(&self.bytes_max) {
            return Err(format!("handlers.bytes_max is {}; use 64 KiB to 1 GiB", self.bytes_max));
        }
        Ok(())
    }
}
