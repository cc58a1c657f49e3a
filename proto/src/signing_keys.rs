//! Keeps the keys of webhooks out of any log line or panic message that formats a command or a group.

use std::fmt;

use crate::internal::v1::SigningKeys;

impl fmt::Debug for SigningKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SigningKeys({} hidden)", self.keys.len())
    }
}
