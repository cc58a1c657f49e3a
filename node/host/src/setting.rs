//! The error that the checks of configuration sections return.

use std::fmt::{self, Display};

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
