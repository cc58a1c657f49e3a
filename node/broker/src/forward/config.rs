//! The `[forward]` section of weft.toml.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use weft_host::InvalidSetting;

/// Timeouts for forwarded requests.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ForwardConfig {
    /// How long a publish is retried, including failovers, if its client sets no deadline.
    #[serde(with = "humantime_serde")]
    pub publish_timeout: Duration,
    /// Timeout for one attempt at a shard leader. At least 100 ms.
    #[serde(with = "humantime_serde")]
    pub attempt_timeout: Duration,
}

impl Default for ForwardConfig {
    fn default() -> Self {
        ForwardConfig { publish_timeout: Duration::from_secs(30), attempt_timeout: Duration::from_secs(10) }
    }
}

impl ForwardConfig {
    /// Validates the settings.
    ///
    /// # Errors
    ///
    /// Returns the first invalid key and its valid values.
    pub fn check(&self) -> Result<(), InvalidSetting> {
        if self.attempt_timeout < Duration::from_millis(100) {
            let timeout = humantime_serde::re::humantime::format_duration(self.attempt_timeout);
            return Err(InvalidSetting::new("forward.attempt_timeout", format!("is {timeout}; use at least 100ms")));
        }
        Ok(())
    }
}
