//! Encodes bytes as text: as UTF-8 if valid, otherwise as base64. Hashes are hex.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use data_encoding::HEXLOWER;
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};

/// Puts bytes into an object: under `name` if they are UTF-8, else in base64 under `name` + `_base64`.
pub fn put(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), text.into()),
        Err(_) => object.insert(format!("{name}_base64"), STANDARD.encode(bytes).into()),
    };
}

/// Formats bytes for display: valid UTF-8 with only its control characters escaped, and anything else as `base64:…`.
pub fn show(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => super::terminal::cell(text),
        Err(_) => format!("base64:{}", STANDARD.encode(bytes)),
    }
}

/// Bytes to base64.
pub fn encode(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// Base64 to bytes.
pub fn decode(text: &str) -> Result<Vec<u8>, String> {
    STANDARD.decode(text).map_err(|error| format!("not base64: {error}"))
}

/// SHA-256 in hex.
pub fn sha256(bytes: &[u8]) -> String {
    HEXLOWER.encode(&Sha256::digest(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_control_characters_are_escaped() {
        assert_eq!(show(b"{\"a\":\t'b'}\n"), "{\"a\":\\t'b'}\\n");
        assert_eq!(show(b"{\"a\":1}"), "{\"a\":1}");
        assert_eq!(show(&[0xff]), "base64:/w==");
    }
}
