//! The trusted headers of Thrift calls.

use weft_thrift_wire::Headers;

use crate::call::trusted::{TrustedHeaders, is_trusted_header};

/// The Thrift header with the client's deadline.
const THRIFT_TIMEOUT: &[u8] = b"weft-timeout-ms";

impl TrustedHeaders<'_> {
    /// Returns a Thrift call's headers with the trusted ones replaced, or `None` if they need no change.
    pub(crate) fn rewrite_thrift(self, headers: &Headers) -> Option<Headers> {
        let mut rewritten = Headers::new();
        self.for_each(|name, value| rewritten.push((name.into(), value.into())));
        if rewritten.is_empty() && !headers.iter().any(|(name, _)| is_trusted_header(name)) {
            return None;
        }
        let is_removed = |name: &[u8]| is_trusted_header(name) || (self.is_serial() && name == THRIFT_TIMEOUT);
        rewritten.extend(headers.iter().filter(|(name, _)| !is_removed(name)).cloned());
        Some(rewritten)
    }
}
