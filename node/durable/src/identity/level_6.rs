//! How nodes of feature level 6 find and compare a record. While a cluster can have such nodes, all must store a key in the same place,
//! or its call could run twice.

use bytes::Bytes;
use weft_proto::v1::DurableCalls;

use super::{AUTHORIZATION, COOKIE, OpaqueTokens};
use crate::fingerprint::FieldHasher;
use crate::request::BufferedCall;

const CREDENTIALS: [&str; 13] = [
    AUTHORIZATION,
    COOKIE,
    "x-api-key",
    "api-key",
    "apikey",
    "x-auth-token",
    "x-access-token",
    "x-session-token",
    "x-forwarded-user",
    "x-auth-request-user",
    "remote-user",
    "x-user-id",
    "x-tenant-id",
];
const UUID_CHARS: usize = 36;
const COMPACT_UUID_CHARS: usize = 32;
const ULID_CHARS: usize = 26;

/// Returns `CallOwner::credentials`.
pub(super) fn credentials_digest(settings: &DurableCalls, call: &BufferedCall) -> Bytes {
    let mut hasher = FieldHasher::default();
    for name in CREDENTIALS.into_iter().chain(settings.caller_headers.iter().map(String::as_str)) {
        hasher.add_header(call, name);
    }
    hasher.finish()
}

/// Opaque tokens are ignored only if the key contains a random UUID, with or without hyphens, or a ULID.
pub(crate) fn opaque_tokens(key: &str) -> OpaqueTokens {
    let key = key.as_bytes();
    let mut words = key.split(|byte| !byte.is_ascii_alphanumeric());
    if key.windows(UUID_CHARS).any(is_uuid) || words.any(|word| is_compact_uuid(word) || is_ulid(word)) {
        OpaqueTokens::Ignored
    } else {
        OpaqueTokens::Distinct
    }
}

/// Accepts the versions that are not derived from a name (RFC 9562).
fn is_uuid(text: &[u8]) -> bool {
    text.iter().enumerate().all(|(index, byte)| match index {
        8 | 13 | 18 | 23 => *byte == b'-',
        14 => b"1467".contains(byte),
        _ => byte.is_ascii_hexdigit(),
    })
}

fn is_compact_uuid(word: &[u8]) -> bool {
    word.len() == COMPACT_UUID_CHARS
        && word.iter().all(u8::is_ascii_hexdigit)
        && b"47".contains(&word[12])
        && b"89abAB".contains(&word[16])
}

/// A ULID uses Crockford's base 32, and starts with 0 until the year 3084.
fn is_ulid(word: &[u8]) -> bool {
    word.len() == ULID_CHARS
        && word[0] == b'0'
        && !word.iter().any(|byte| b"ILOU".contains(&byte.to_ascii_uppercase()))
        && !word.iter().all(u8::is_ascii_hexdigit)
}
