//! A resumable SHA-256, so that one node can save the hash state of an upload and another can continue it.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use data_encoding::HEXLOWER;
use sha2::digest::common::hazmat::{SerializableState, SerializedState};
use sha2::{Digest, Sha256};

/// The SHA-256 state over the bytes received so far.
#[derive(Clone, Default)]
pub(super) struct Hash(Sha256);

impl Hash {
    pub(super) fn update(&mut self, data: &[u8]) {
        self.0.update(data);
    }

    /// Returns the digest in hexadecimal.
    pub(super) fn digest(&self) -> String {
        HEXLOWER.encode(&self.0.clone().finalize())
    }

    /// Serializes the state as base64.
    pub(super) fn encode(&self) -> String {
        STANDARD.encode(self.0.serialize())
    }

    /// Parses the output of `encode`. Returns `None` if `text` is not a valid state.
    pub(super) fn decode(text: &str) -> Option<Hash> {
        let state = STANDARD.decode(text).ok()?;
        let state = SerializedState::<Sha256>::try_from(state.as_slice()).ok()?;
        Sha256::deserialize(&state).ok().map(Hash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resumes_from_encoded_state() {
        let mut hash = Hash::default();
        hash.update(b"a");
        let mut other = Hash::decode(&hash.encode()).expect("the state is valid");
        other.update(b"bc");
        // FIPS 180-2, B.1.
        assert_eq!(other.digest(), "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
    }

    #[test]
    fn fuzz_encoded_hash_state() {
        weft_fuzz::run(&[Hash::default().encode().into_bytes()], |input| {
            if let Some(mut hash) = Hash::decode(&String::from_utf8_lossy(input)) {
                hash.update(b"more");
                let _ = hash.digest();
            }
        });
    }
}
