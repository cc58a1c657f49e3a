//! The error that the checks of configuration sections return, and the settings that client listeners share.

use std::fmt::{self, Display};
use std::time::Duration;

use super::{ConnectionLimits, Listener};

/// A configuration key with an invalid value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidSetting {
    /// The key, as `link.mtu`.
    pub key: String,
    /// The problem and its remedy.
    pub problem: String,
    /// The text between the key and the problem in the message. `None` if the problem is the whole message.
    separator: Option<&'static str>,
}

impl InvalidSetting {
    /// Creates an error that is displayed as `<key> <problem>`.
    pub fn new(key: impl Into<String>, problem: impl Display) -> InvalidSetting {
        InvalidSetting { key: key.into(), problem: problem.to_string(), separator: Some(" ") }
    }

    /// Creates an error that is displayed as `<key>: <problem>`.
    pub fn with_colon(key: impl Into<String>, problem: impl Display) -> InvalidSetting {
        InvalidSetting { separator: Some(": "), ..InvalidSetting::new(key, problem) }
    }

    /// Creates an error that is displayed as `<problem>`, which must name the key itself.
    pub fn verbatim(key: impl Into<String>, problem: impl Display) -> InvalidSetting {
        InvalidSetting { separator: None, ..InvalidSetting::new(key, problem) }
    }
}

impl Display for InvalidSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(separator) = self.separator {
            write!(f, "{}{separator}", self.key)?;
        }
        f.write_str(&self.problem)
    }
}

impl std::error::Error for InvalidSetting {}

/// The settings that the `[api]`, `[thrift]` and `[kafka]` sections share. Each field is named after its key.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionSettings {
    pub limits: ConnectionLimits,
    pub handshake_timeout: Duration,
    pub idle_timeout: Duration,
    pub keepalive_interval: Duration,
    pub keepalive_timeout: Duration,
    pub write_timeout: Duration,
}

impl ConnectionSettings {
    /// Checks the ranges of these settings and of the section's `other_timeouts`. Maximums apply only if `is_capped`.
    pub fn check(
        &self,
        section: &str,
        other_timeouts: &[(&str, Duration)],
        is_capped: bool,
    ) -> Result<(), InvalidSetting> {
        let invalid = |key: &str, problem: String| Err(InvalidSetting::new(format!("{section}.{key}"), problem));
        let ConnectionLimits { connections_max, handshakes_max } = self.limits;
        for (key, value) in [("connections_max", connections_max), ("handshakes_max", handshakes_max)] {
            if value == 0 || (is_capped && value > 1_000_000) {
                let range = if is_capped { "1 to 1,000,000" } else { "at least 1" };
                return invalid(key, format!("is {value}, but must be {range}"));
            }
        }
        let timeouts = [
            ("handshake_timeout", self.handshake_timeout),
            ("idle_timeout", self.idle_timeout),
            ("keepalive_interval", self.keepalive_interval),
            ("keepalive_timeout", self.keepalive_timeout),
            ("write_timeout", self.write_timeout),
        ];
        for &(key, value) in timeouts.iter().chain(other_timeouts) {
            if value < Duration::from_millis(10) || (is_capped && value > Duration::from_secs(7 * 24 * 3_600)) {
                let range = if is_capped { "10 ms to 7 days" } else { "at least 10 ms" };
                return invalid(key, format!("is {value:?}, but must be {range}, for example 10s"));
            }
        }
        Ok(())
    }

    /// Enables TCP keepalive on `listener`, and returns the limits for its acceptor.
    pub fn apply(&self, listener: &mut dyn Listener) -> ConnectionLimits {
        listener.keep_alive(self.keepalive_interval, self.keepalive_timeout);
        self.limits
    }
}
