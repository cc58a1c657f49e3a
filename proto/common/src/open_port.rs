//! A port that an agent's packet rules leave open, as flags and annotations name it.

use std::fmt;
use std::str::FromStr;

const UDP_SUFFIX: &str = "/udp";

/// `PORT`, or `PORT/udp`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OpenPort {
    /// Its number.
    pub number: u16,
    /// Whether TCP stays closed.
    pub is_udp_only: bool,
}

impl OpenPort {
    /// Returns the number if TCP is open too.
    pub fn for_tcp(&self) -> Option<u16> {
        (!self.is_udp_only).then_some(self.number)
    }
}

impl FromStr for OpenPort {
    type Err = String;

    fn from_str(text: &str) -> Result<OpenPort, String> {
        let number = text.strip_suffix(UDP_SUFFIX);
        let parsed = number.unwrap_or(text).parse().map_err(|_| "use a port number, such as 9090 or 53/udp")?;
        Ok(OpenPort { number: parsed, is_udp_only: number.is_some() })
    }
}

impl fmt::Display for OpenPort {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}{}", self.number, if self.is_udp_only { UDP_SUFFIX } else { "" })
    }
}
