//! Recognises idempotency keys that no two callers share.
//!
//! The result selects a call's record, so it must not change between versions. The formats are narrow, because two callers can
//! derive the same digest or name from equal requests.

const UUID_CHARS: usize = 36;
const COMPACT_UUID_CHARS: usize = 32;
const ULID_CHARS: usize = 26;

/// Returns whether a key contains a random UUID, with or without hyphens, or a ULID.
pub(super) fn has_random_id(key: &str) -> bool {
    let key = key.as_bytes();
    let mut words = key.split(|byte| !byte.is_ascii_alphanumeric());
    key.windows(UUID_CHARS).any(is_uuid) || words.any(|word| is_compact_uuid(word) || is_ulid(word))
}

/// Accepts the versions that are not derived from a name (RFC 9562).
fn is_uuid(text: &[u8]) -> bool {
    text.iter().enumerate().all(|(index, byte)| match index {
        8 | 13 | 18 | 23 => *byte == b'-',
        14 => b"1467".contains(byte),
        _ => byte.is_ascii_hexdigit(),
    })
}

/// An MD5 digest has the same length. Requiring version 4 or 7 and the variant excludes 31 of 32 digests.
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
