//! The `[decisions]` section of the configuration.

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};
use weft_host::InvalidSetting;

/// Settings of the decision log behind `weft why`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DecisionsConfig {
    /// Memory for the decision log, 64 KiB to 64 MiB. The oldest entries are dropped first.
    pub bytes_max: ByteSize,
}

impl Default for DecisionsConfig {
    fn default() -> Self {
        DecisionsConfig { bytes_max: ByteSize::mib(1) }
    }
}

impl DecisionsConfig {
    /// Validates the settings.
    ///
    /// # Errors
    /// Returns the first invalid key and how to fix it.
    pub fn check(&self) -> Result<(), InvalidSetting> {
        if !(ByteSize::kib(64)..=ByteSize::mib(64)).contains(&self.bytes_max) {
            return Err(InvalidSetting::new(
                "decisions.bytes_max",
                format!("is {}; use 64 KiB to 64 MiB", self.bytes_max),
            ));
        }
        Ok(())
    }
}
