//! Tokens: `weft_`, an id by which the registry finds them, `_`, and a secret of which the registry has a hash alone.
//!
//! The secret is 256 random bits. Nobody can go through so many, so one SHA-256 does: slow hashes are for passwords, which people choose,
//! and would cost each request more than its work.

use std::fmt::Write;

use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;
use weft_cluster_base::caller::{Caller, Proof};
use weft_cluster_base::errors::error;
use weft_proto::internal::v1::TokenRecord;
use weft_proto::v1::{Error, ErrorCode};

use crate::registry::State;

/// What begins each token, so that it is told from tokens of others, also by programs that look for secrets in public.
const PREFIX: &str = "weft_";
/// Hex digits of the id.
const ID_DIGITS: usize = 16;
/// Hex digits of the secret.
const SECRET_DIGITS: usize = 64;

/// Whether a text is meant for a node. Tokens of users' own services are not.
pub fn is_token(text: &str) -> bool {
    text.starts_with(PREFIX)
}

/// A text in which each token, whole or cut short, is replaced by its id. People give tokens where a name is asked for.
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

/// The text of a token, which is read well.
#[derive(Clone, Copy)]
pub struct Token<'a> {
    id: &'a str,
    secret: &'a str,
}

impl<'a> Token<'a> {
    /// Writes a token. Both numbers are random, the secret from a source fit for keys.
    pub fn write(id: u64, secret: &[u8; SECRET_DIGITS / 2]) -> String {
        let mut text = format!("{PREFIX}{id:016x}_");
        for byte in secret {
            write!(text, "{byte:02x}").expect("a String takes every write");
        }
        text
    }

    /// Reads a token; `None` if its form is wrong.
    pub fn read(text: &'a str) -> Option<Token<'a>> {
        let (id, secret) = text.strip_prefix(PREFIX)?.split_once('_')?;
        let is_hex = |text: &str| text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        let is_whole = id.len() == ID_DIGITS && secret.len() == SECRET_DIGITS && is_hex(id) && is_hex(secret);
        is_whole.then_some(Token { id, secret })
    }

    /// What the registry keeps of it.
    pub fn record(&self, principal: String, groups: Vec<String>) -> TokenRecord {
        let secret_sha256 = self.hash().to_vec().into();
        TokenRecord { id: self.id.to_owned(), principal, groups, secret_sha256, created_ms: 0, expires_ms: 0 }
    }

    /// Who shows it.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`: the registry does not have it.
    pub fn holder(&self, registry: &State) -> Result<Caller, Error> {
        let record = registry.token(self.id).filter(|record| self.hash()[..].ct_eq(&record.secret_sha256).into());
        let record = record.ok_or_else(|| {
            let message = format!("the token {} is not known: it was revoked or belongs to another cluster", self.id);
            error(ErrorCode::Unauthenticated, message)
        })?;
        Ok(Caller::proven(&record.principal, Proof::Token(self.id.into())))
    }

    fn hash(&self) -> [u8; 32] {
        Sha256::digest(self.secret.as_bytes()).into()
    }
}
