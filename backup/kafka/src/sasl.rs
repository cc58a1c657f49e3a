//! The client's side of SASL PLAIN (RFC 4616), SCRAM (RFC 5802) and OAUTHBEARER (RFC 7628).

use std::num::NonZeroU32;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::rand::{SecureRandom, SystemRandom};
use ring::{digest, hmac, pbkdf2};
use weft_kafka_wire::messages::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use weft_kafka_wire::messages::sasl_handshake::SaslHandshakeRequest;

use crate::connection::BrokerConnection;
use crate::error::SourceError;
use crate::login::{PasswordLogin, SaslLogin, SaslMechanism};

/// Fewer iterations would help an impostor to guess the password, and more would stall the mirror.
const ITERATIONS: RangeInclusive<u32> = 4_096..=1_000_000;

impl SaslLogin {
    /// Logs in, and returns the session's lifetime if it is limited.
    pub(crate) async fn authenticate(
        &self,
        connection: &mut BrokerConnection,
    ) -> Result<Option<Duration>, SourceError> {
        let last = match self {
            SaslLogin::Password(login) => login.exchange(connection).await?,
            SaslLogin::TokenFile(file) => send_token(connection, file).await?,
        };
        Ok(u64::try_from(last.session_lifetime_ms).ok().filter(|ms| *ms > 0).map(Duration::from_millis))
    }
}

async fn choose_mechanism(connection: &mut BrokerConnection, name: &str) -> Result<(), SourceError> {
    let offer = connection.call(1..=1, &SaslHandshakeRequest { mechanism: name.to_owned() }).await?;
    if offer.error_code.is_error() {
        let offered = offer.mechanisms;
        return Err(SourceError::Blocked(format!(
            "cannot log in to Kafka: the port offers the mechanisms {offered:?}, not {name}"
        )));
    }
    Ok(())
}

async fn send_token(connection: &mut BrokerConnection, file: &Path) -> Result<SaslAuthenticateResponse, SourceError> {
    let failed = |cause: &str| {
        SourceError::Blocked(format!("cannot log in to Kafka with the token in {}: {cause}", file.display()))
    };
    let text = tokio::fs::read_to_string(file).await.map_err(|error| failed(&error.to_string()))?;
    let message = bearer_message(&text).ok_or_else(|| failed("the file must have only an access token"))?;

    choose_mechanism(connection, "OAUTHBEARER").await?;
    let response = connection.call(0..=2, &SaslAuthenticateRequest { auth_bytes: message.into() }).await?;
    if response.error_code.is_error() {
        return Err(failed(response.error_message.as_deref().unwrap_or(response.error_code.name())));
    }
    // A broker rejects a token with a challenge that has the reason, and without an error code.
    if !response.auth_bytes.is_empty() {
        let reason = String::from_utf8_lossy(&response.auth_bytes);
        return Err(failed(&format!("the broker returned {}; renew the token", reason.replace(char::is_control, " "))));
    }
    Ok(response)
}

/// Returns `None` unless the text is one token, in the syntax of RFC 6750.
fn bearer_message(text: &str) -> Option<String> {
    let token = text.trim();
    let is_token = !token.is_empty() && token.chars().all(|it| it.is_ascii_alphanumeric() || "-._~+/=".contains(it));
    is_token.then(|| format!("n,,\x01auth=Bearer {token}\x01\x01"))
}

impl PasswordLogin {
    async fn exchange(&self, connection: &mut BrokerConnection) -> Result<SaslAuthenticateResponse, SourceError> {
        let name = match self.mechanism {
            SaslMechanism::Plain => "PLAIN",
            SaslMechanism::ScramSha256 => "SCRAM-SHA-256",
            SaslMechanism::ScramSha512 => "SCRAM-SHA-512",
        };
        choose_mechanism(connection, name).await?;
        match self.mechanism {
            SaslMechanism::Plain => self.send(connection, format!("\0{}\0{}", self.user, self.password)).await,
            _ => self.scram(connection).await,
        }
    }

    async fn scram(&self, connection: &mut BrokerConnection) -> Result<SaslAuthenticateResponse, SourceError> {
        let mut random = [0; 24];
        SystemRandom::new().fill(&mut random).map_err(|_| self.failed("the system has no random numbers"))?;
        let nonce = STANDARD.encode(random);

        let challenge = self.send(connection, format!("n,,{}", self.first_message(&nonce))).await?;
        let proof = self.prove(&nonce, &String::from_utf8_lossy(&challenge.auth_bytes));
        let proof = proof.ok_or_else(|| self.failed("the broker's SCRAM challenge is invalid"))?;

        let last = self.send(connection, proof.message).await?;
        if last.auth_bytes.split(|byte| *byte == b',').next() != Some(proof.expected_response.as_bytes()) {
            return Err(self.failed("the broker did not prove that it knows the password"));
        }
        Ok(last)
    }

    fn first_message(&self, nonce: &str) -> String {
        format!("n={},r={nonce}", self.user.replace('=', "=3D").replace(',', "=2C"))
    }

    /// Returns `None` if the challenge is malformed or unsafe.
    fn prove(&self, nonce: &str, challenge: &str) -> Option<ScramProof> {
        let mut fields = challenge.split(',');
        let nonces = fields.next()?.strip_prefix("r=").filter(|it| it.starts_with(nonce))?;
        let salt = STANDARD.decode(fields.next()?.strip_prefix("s=")?).ok()?;
        let iterations = fields.next()?.strip_prefix("i=")?.parse().ok().filter(|it| ITERATIONS.contains(it))?;

        let (derivation, algorithm) = match self.mechanism {
            SaslMechanism::ScramSha512 => (pbkdf2::PBKDF2_HMAC_SHA512, hmac::HMAC_SHA512),
            _ => (pbkdf2::PBKDF2_HMAC_SHA256, hmac::HMAC_SHA256),
        };
        let sign = |key: &[u8], text: &str| hmac::sign(&hmac::Key::new(algorithm, key), text.as_bytes());
        let mut salted = vec![0; algorithm.digest_algorithm().output_len()];
        pbkdf2::derive(derivation, NonZeroU32::new(iterations)?, &salt, self.password.as_bytes(), &mut salted);

        let unsigned = format!("c=biws,r={nonces}");
        let transcript = format!("{},{challenge},{unsigned}", self.first_message(nonce));
        let client_key = sign(&salted, "Client Key");
        let signature = sign(digest::digest(algorithm.digest_algorithm(), client_key.as_ref()).as_ref(), &transcript);
        let proof: Vec<u8> = client_key.as_ref().iter().zip(signature.as_ref()).map(|(key, mask)| key ^ mask).collect();
        Some(ScramProof {
            message: format!("{unsigned},p={}", STANDARD.encode(proof)),
            expected_response: format!(
                "v={}",
                STANDARD.encode(sign(sign(&salted, "Server Key").as_ref(), &transcript))
            ),
        })
    }

    async fn send(
        &self,
        connection: &mut BrokerConnection,
        message: String,
    ) -> Result<SaslAuthenticateResponse, SourceError> {
        let response = connection.call(0..=2, &SaslAuthenticateRequest { auth_bytes: message.into() }).await?;
        if response.error_code.is_error() {
            return Err(self.failed(response.error_message.as_deref().unwrap_or(response.error_code.name())));
        }
        Ok(response)
    }

    fn failed(&self, cause: &str) -> SourceError {
        SourceError::Blocked(format!("cannot log in to Kafka as {:?}: {cause}", self.user))
    }
}

struct ScramProof {
    message: String,
    expected_response: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sends_only_a_single_token() {
        assert_eq!(bearer_message("e30.e30.c2ln\n").as_deref(), Some("n,,\x01auth=Bearer e30.e30.c2ln\x01\x01"));
        for text in ["\n", "one\ntwo", "one\x01key=value", r#"{"access_token":"e30"}"#] {
            assert_eq!(bearer_message(text), None, "{text:?}");
        }
    }

    #[test]
    fn rejects_unsafe_and_malformed_challenges() {
        let login = PasswordLogin { mechanism: SaslMechanism::ScramSha256, user: "a=b,c".into(), password: "p".into() };
        assert_eq!(login.first_message("ours"), "n=a=3Db=2Cc,r=ours");

        let valid = "r=ours+theirs,s=c2FsdA==,i=4096";
        assert!(login.prove("ours", valid).is_some_and(|proof| proof.message.starts_with("c=biws,r=ours+theirs,p=")));
        for length in 0..valid.len() {
            assert!(login.prove("ours", &valid[..length]).is_none(), "{length}");
        }
        for (part, replacement) in [("ours", "other"), ("4096", "4000000000"), ("c2Fs", "!"), ("r=", "m=x,r=")] {
            assert!(login.prove("ours", &valid.replace(part, replacement)).is_none(), "{replacement}");
        }
    }
}
