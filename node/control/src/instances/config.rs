//! The `[instances]` section of the configuration.

use serde::{Deserialize, Serialize};
use weft_host::InvalidSetting;

/// Limits of a home node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct InstancesConfig {
    /// Maximum number of concurrent health checks. Further ones wait.
    pub checks_max: u32,
    /// Maximum number of concurrent registrations, each of which starts with a health check. Further ones wait.
    pub registrations_max: u32,
}

impl Default for InstancesConfig {
    fn default() -> Self {
        InstancesConfig { checks_max: 256, registrations_max: 64 }
    }
}

impl InstancesConfig {
    /// Validates the settings.
    ///
    /// # Errors
    /// Returns the first invalid key and how to fix it.
    pub fn check(&self) -> Result<(), InvalidSetting> {
        for (key, value) in [("checks_max", self.checks_max), ("registrations_max", self.registrations_max)] {
            if !(1..=65_536).contains(&value) {
                return Err(InvalidSetting::new(format!("instances.{key}"), format!("is {value}; use 1 to 65,536")));
            }
        }
        Ok(())
    }
}
