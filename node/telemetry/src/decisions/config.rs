//! The keys of `[decisions]` in weft.toml.

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};

/// What `weft why` can tell.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DecisionsConfig {
    /// Memory for what this node has decided lately; the oldest goes first.
    pub bytes_max: ByteSize,
}

impl Default for DecisionsConfig {
    fn default() -> Self {
        DecisionsConfig { bytes_max: ByteSize::mib(1) }
    }
}

impl DecisionsConfig {
    /// Checks the ranges.
    ///
    /// # Errors
    /// One sentence that names the key and what would be right.
    pub fn check(&self) -> Result<(), String> {
        if !(ByteSize::kib(64)..=ByteSize::mib(64)).contains(&self.bytes_max) {
            return Err(format!("decisions.bytes_max is {}; use 64 KiB to 64 MiB", self.bytes_max));
        }
        Ok(())
    }
}
