//! The server side of SCRAM (RFC 5802), without channel binding.
//!
//! As in Kafka, names and passwords are UTF-8 without SASLprep. Only the functions that derive a key from a password are expensive.

use std::num::NonZeroU32;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use ring::{digest, hmac, pbkdf2};
use subtle::ConstantTimeEq;
use weft_cluster_registry::registry::{State, names};
use weft_proto::v1::{SavedUser, ScramCredential, ScramMechanism};

/// The default of Kafka's tools. Clients repeat this work for every connection.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(4_096).expect("the number is not zero");
/// The length of a client's first message, which is kept until its second.
const MESSAGE_BYTES_MAX: usize = 4 << 10;
/// Kafka's tools generate salts of about this many digits in base 36.
const SALT_DIGITS: usize = 25;

/// Why an exchange has failed. No retry can succeed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScramError {
    /// A message violates the syntax, or does not continue the exchange.
    #[error("the SCRAM message is malformed: check the client's SASL settings")]
    Malformed,
    /// The client requires the named feature.
    #[error("SCRAM does not support {0}: check the client's SASL settings")]
    Unsupported(&'static str),
    /// The user with this name does not exist, lacks the mechanism, or has another password.
    #[error("the user name {} or its password for this mechanism is wrong: check both, or run `weft user set`", names::shown(.0))]
    Rejected(String),
}

/// An exchange that awaits the client's proof.
pub struct ScramExchange {
    mechanism: ScramMechanism,
    name: String,
    /// The GS2 header in base64, which the client must repeat.
    binding: String,
    client_nonce: String,
    nonce: String,
    /// The two first messages, with which the signed text begins.
    transcript: String,
}

impl ScramExchange {
    /// Reads the client's first message, and returns the server's. `random` must come from a cryptographic source.
    ///
    /// # Errors
    /// Fails only because of the message's form. An unknown user gets a false salt, which is the same on every node.
    pub fn start(
        registry: &State,
        mechanism: ScramMechanism,
        message: &[u8],
        random: &[u8; 32],
    ) -> Result<(ScramExchange, String), ScramError> {
        ScramExchange::start_with_nonce(registry, mechanism, message, &base_36(random))
    }

    fn start_with_nonce(
        registry: &State,
        mechanism: ScramMechanism,
        message: &[u8],
        server_nonce: &str,
    ) -> Result<(ScramExchange, String), ScramError> {
        let ClientFirst { header, bare, name, nonce: client_nonce } = ClientFirst::parse(message)?;
        let decoy = decoy(registry, mechanism, &name);
        let credential = find(registry, mechanism, &name).map_or(&decoy, |(_, credential)| credential);

        let nonce = format!("{client_nonce}{server_nonce}");
        let challenge = format!("r={nonce},s={},i={}", BASE64_STANDARD.encode(&credential.salt), credential.iterations);
        let exchange = ScramExchange {
            mechanism,
            name,
            binding: BASE64_STANDARD.encode(header),
            client_nonce: client_nonce.to_owned(),
            nonce,
            transcript: format!("{bare},{challenge}"),
        };
        Ok((exchange, challenge))
    }

    /// Verifies the client's final message against the user's current credential. Returns the user and the server's final message.
    ///
    /// # Errors
    /// See [`ScramError`].
    pub fn finish<'a>(self, registry: &'a State, message: &[u8]) -> Result<(&'a SavedUser, String), ScramError> {
        let (unproven, proof) = self.parse_final(message).ok_or(ScramError::Malformed)?;
        let signed = format!("{},{unproven}", self.transcript);

        // An unknown user costs the same work as a known one.
        let decoy = decoy(registry, self.mechanism, &self.name);
        let found = find(registry, self.mechanism, &self.name);
        let credential = found.map_or(&decoy, |(_, credential)| credential);
        let signature = sign(self.mechanism, &credential.stored_key, &signed);
        let matches = hash(self.mechanism, &xor(&proof, &signature))[..].ct_eq(&credential.stored_key);

        match found {
            Some((user, _)) if bool::from(matches) && proof.len() == signature.len() => Ok((
                user,
                format!("v={}", BASE64_STANDARD.encode(sign(self.mechanism, &credential.server_key, &signed))),
            )),
            _ => Err(ScramError::Rejected(self.name)),
        }
    }

    /// Returns the message without its proof, and the proof.
    fn parse_final<'a>(&self, message: &'a [u8]) -> Option<(&'a str, Vec<u8>)> {
        let (unproven, proof) = str::from_utf8(message).ok()?.rsplit_once(",p=")?;
        let mut attributes = unproven.split(',');
        let binding = attributes.next()?.strip_prefix("c=")?;
        let prefix = attributes.next()?.strip_prefix("r=")?.strip_suffix(&self.nonce)?;
        // librdkafka before 2.6.1 puts its own nonce before the combined one.
        let continues = binding == self.binding && (prefix.is_empty() || prefix == self.client_nonce);
        continues.then_some((unproven, BASE64_STANDARD.decode(proof).ok()?))
    }
}

struct ClientFirst<'a> {
    header: &'a str,
    /// The message without its header.
    bare: &'a str,
    name: String,
    nonce: &'a str,
}

impl ClientFirst<'_> {
    fn parse(message: &[u8]) -> Result<ClientFirst<'_>, ScramError> {
        let text =
            str::from_utf8(message).ok().filter(|text| text.len() <= MESSAGE_BYTES_MAX).ok_or(ScramError::Malformed)?;
        let attributes: Vec<&str> = text.split(',').collect();
        let &[binding, acts_as, name, nonce, ref extensions @ ..] = attributes.as_slice() else {
            return Err(ScramError::Malformed);
        };
        if !matches!(binding, "n" | "y") {
            return Err(ScramError::Unsupported("channel binding"));
        }
        if extensions.iter().any(|extension| extension.eq_ignore_ascii_case("tokenauth=true")) {
            return Err(ScramError::Unsupported("delegation tokens"));
        }

        let name = name.strip_prefix("n=").and_then(unescape).ok_or(ScramError::Malformed)?;
        let nonce = nonce.strip_prefix("r=").filter(|nonce| !nonce.is_empty()).ok_or(ScramError::Malformed)?;
        if !acts_as.is_empty() && acts_as.strip_prefix("a=").and_then(unescape).as_ref() != Some(&name) {
            return Err(ScramError::Unsupported("an authorization ID other than the user name"));
        }
        let (header, bare) = text.split_at(binding.len() + acts_as.len() + 2);
        Ok(ClientFirst { header, bare, name, nonce })
    }
}

fn unescape(escaped: &str) -> Option<String> {
    let is_valid = escaped.split('=').skip(1).all(|rest| rest.starts_with("2C") || rest.starts_with("3D"));
    (is_valid && !escaped.is_empty()).then(|| escaped.replace("=2C", ",").replace("=3D", "="))
}

/// Derives a credential from a password, which takes milliseconds. `random` becomes the salt.
pub fn credential_of_password(mechanism: ScramMechanism, password: &str, random: &[u8; 32]) -> ScramCredential {
    let salt = base_36(&random[..SALT_DIGITS]);
    derive(mechanism, ITERATIONS.get(), salt.as_bytes(), &salted(mechanism, password, salt.as_bytes(), ITERATIONS))
}

/// Derives a credential from a salted password. Returns `None` if that does not have the length of the mechanism's hash.
pub fn credential_of_salted(
    mechanism: ScramMechanism,
    iterations: u32,
    salt: &[u8],
    salted_password: &[u8],
) -> Option<ScramCredential> {
    let credential = derive(mechanism, iterations, salt, salted_password);
    (salted_password.len() == credential.stored_key.len()).then_some(credential)
}

/// Returns a user's credential for each mechanism. A missing one is replaced with a decoy, which costs the same work.
pub(crate) fn credentials_or_decoys(registry: &State, name: &str) -> [ScramCredential; 2] {
    [ScramMechanism::Sha256, ScramMechanism::Sha512].map(|mechanism| match find(registry, mechanism, name) {
        Some((_, credential)) => credential.clone(),
        None => decoy(registry, mechanism, name),
    })
}

/// Returns whether a credential was derived from `password`, which takes milliseconds.
pub(crate) fn is_password_of(credential: &ScramCredential, password: &str) -> bool {
    let Some(iterations) = NonZeroU32::new(credential.iterations) else { return false };
    let mechanism = credential.mechanism();
    let salted_password = salted(mechanism, password, &credential.salt, iterations);
    derive(mechanism, iterations.get(), &credential.salt, &salted_password)
        .stored_key
        .ct_eq(&credential.stored_key)
        .into()
}

/// Returns a cheap digest of a password together with a credential.
pub(crate) fn fingerprint(credential: &ScramCredential, password: &str) -> Bytes {
    sign(ScramMechanism::Sha256, &credential.stored_key, password)
}

fn derive(mechanism: ScramMechanism, iterations: u32, salt: &[u8], salted_password: &[u8]) -> ScramCredential {
    ScramCredential {
        mechanism: mechanism.into(),
        iterations,
        salt: Bytes::copy_from_slice(salt),
        stored_key: hash(mechanism, &sign(mechanism, salted_password, "Client Key")),
        server_key: sign(mechanism, salted_password, "Server Key"),
    }
}

fn find<'a>(
    registry: &'a State,
    mechanism: ScramMechanism,
    name: &str,
) -> Option<(&'a SavedUser, &'a ScramCredential)> {
    let user = registry.user(name)?;
    Some((user, user.credentials.iter().find(|credential| credential.mechanism() == mechanism)?))
}

fn decoy(registry: &State, mechanism: ScramMechanism, name: &str) -> ScramCredential {
    let stored_key = sign(mechanism, registry.decoy_key(), name);
    let salt = base_36(&stored_key[..SALT_DIGITS]).into();
    ScramCredential {
        mechanism: mechanism.into(),
        iterations: ITERATIONS.get(),
        salt,
        stored_key,
        ..ScramCredential::default()
    }
}

/// Returns one digit for each byte.
fn base_36(random: &[u8]) -> String {
    random.iter().filter_map(|byte| char::from_digit(u32::from(*byte) % 36, 36)).collect()
}

fn salted(mechanism: ScramMechanism, password: &str, salt: &[u8], iterations: NonZeroU32) -> Vec<u8> {
    let kind =
        if mechanism == ScramMechanism::Sha512 { pbkdf2::PBKDF2_HMAC_SHA512 } else { pbkdf2::PBKDF2_HMAC_SHA256 };
    let mut salted = vec![0; algorithm(mechanism).digest_algorithm().output_len()];
    pbkdf2::derive(kind, iterations, salt, password.as_bytes(), &mut salted);
    salted
}

fn algorithm(mechanism: ScramMechanism) -> hmac::Algorithm {
    if mechanism == ScramMechanism::Sha512 { hmac::HMAC_SHA512 } else { hmac::HMAC_SHA256 }
}

fn sign(mechanism: ScramMechanism, key: &[u8], text: &str) -> Bytes {
    Bytes::copy_from_slice(hmac::sign(&hmac::Key::new(algorithm(mechanism), key), text.as_bytes()).as_ref())
}

fn hash(mechanism: ScramMechanism, data: &[u8]) -> Bytes {
    Bytes::copy_from_slice(digest::digest(algorithm(mechanism).digest_algorithm(), data).as_ref())
}

fn xor(one: &[u8], other: &[u8]) -> Vec<u8> {
    one.iter().zip(other).map(|(one, other)| one ^ other).collect()
}

#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
