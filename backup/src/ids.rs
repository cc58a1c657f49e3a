//! The IDs of backups and locks, and the times and random numbers in them.

use std::hash::{BuildHasher, RandomState};
use std::time::SystemTime;

/// Whether a name has the form of a backup's ID, such as `20261220T020000Z-3f9a`.
pub(crate) fn is_id(name: &str) -> bool {
    const FORM: &[u8] = b"99999999T999999Z-ffff";
    let matches = |(byte, form): (u8, &u8)| match form {
        b'9' => byte.is_ascii_digit(),
        b'f' => byte.is_ascii_hexdigit(),
        _ => byte == *form,
    };
    name.len() == FORM.len() && name.bytes().zip(FORM).all(matches)
}

/// Returns a new ID, made of the current time and a random suffix, and that time as Unix time in milliseconds.
pub(crate) fn new_id() -> (String, u64) {
    let now = SystemTime::now();
    let date = humantime::format_rfc3339_seconds(now).to_string().replace([':', '-'], "");
    let chance = random() & 0xffff;
    (format!("{date}-{chance:04x}"), unix_ms(now))
}

/// Converts a time to Unix time in milliseconds.
pub(crate) fn unix_ms(time: SystemTime) -> u64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Returns a random number that is not suitable for secrets.
pub(crate) fn random() -> u64 {
    RandomState::new().hash_one(())
}
