//! API tokens, of the form `weft_ID_SECRET`. The registry finds a token by its ID, and stores only a hash of the
//! secret.
//!
//! The secret is 256 random bits and cannot be guessed, so a single SHA-256 suffices. Slow hashes are for passwords,
//! and would cost more than the request itself.

use data_encoding::HEXLOWER;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;
use weft_cluster_base::caller::{Caller, Credential};
use weft_cluster_base::errors::error;
use weft_proto::internal::v1::TokenRecord;
use weft_proto::v1::{Error, ErrorCode};

use crate::registry::State;

/// The prefix that distinguishes Weft's tokens from others, also for secret scanners.
const PREFIX: &str = "weft_";
/// Hex digits of the id.
const ID_DIGITS: usize = 16;
/// Hex digits of the secret.
const SECRET_DIGITS: usize = 64;

/// Whether a credential is a Weft token, rather than one for the user's own services.
pub fn is_token(text: &str) -> bool {
    text.starts_with(PREFIX)
}

/// Replaces each token in a text, complete or truncated, with its ID. Users sometimes pass a token in place of a name.
pub fn without_secrets(text: &str) -> String {
    let digits = |text: &str| text.bytes().take_while(u8::is_ascii_hexdigit).count();
    let mut pieces = text.split(PREFIX);
    let mut shown = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        match piece.split_once('_').filter(|(id, _)| id.len() == ID_DIGITS && digits(id) == ID_DIGITS) {
            Some((id, rest)) => shown.extend([id, &rest[digits(rest)..]]),
            None => shown.extend([PREFIX, piece]),
        }
    }
    shown
}

/// A well-formed token.
#[derive(Clone, Copy)]
pub struct Token<'a> {
    id: &'a str,
    secret: &'a str,
}

impl<'a> Token<'a> {
    /// Formats a token. Both inputs must be random, and the secret must come from a cryptographic source.
    pub fn write(id: u64, secret: &[u8; SECRET_DIGITS / 2]) -> String {
        format!("{PREFIX}{id:016x}_{}", HEXLOWER.encode(secret))
    }

    /// Parses a token. Returns `None` if it is malformed.
    pub fn read(text: &'a str) -> Option<Token<'a>> {
        let (id, secret) = text.strip_prefix(PREFIX)?.split_once('_')?;
        let is_hex = |text: &str| text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        let is_whole = id.len() == ID_DIGITS && secret.len() == SECRET_DIGITS && is_hex(id) && is_hex(secret);
        is_whole.then_some(Token { id, secret })
    }

    /// Returns the record that the registry stores for this token.
    pub fn record(&self, principal: String, groups: Vec<String>) -> TokenRecord {
        let secret_sha256 = self.hash().to_vec().into();
        TokenRecord { id: self.id.to_owned(), principal, groups, secret_sha256, created_ms: 0, expires_ms: 0 }
    }

    /// Authenticates the token's bearer.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` if the registry has no token with this ID and secret.
    pub fn authenticate(&self, registry: &State) -> Result<Caller, Error> {
        let record = registry.token(self.id).filter(|record| self.hash()[..].ct_eq(&record.secret_sha256).into());
        let record = record.ok_or_else(|| {
            let message = format!("the token {} is not known: it was revoked or belongs to another cluster", self.id);
            error(ErrorCode::Unauthenticated, message)
        })?;
        Ok(Caller::authenticated(&record.principal, Credential::Token(self.id.into())))
    }

    fn hash(&self) -> [u8; 32] {
        Sha256::digest(self.secret.as_bytes()).into()
    }
}
