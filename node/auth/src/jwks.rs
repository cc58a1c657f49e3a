//! Parses a JSON Web Key Set and verifies signatures with its keys.
//!
//! Source: RFC 7517 (sets of keys), RFC 7518 §3 and §6 (algorithms), RFC 8037 and RFC 9864 (Ed25519).

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};
use serde::Deserialize;
use serde_json::Value;

/// The accepted signature algorithms. All are asymmetric.
pub(super) const ALGORITHMS: [&str; 10] =
    ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA", "Ed25519"];

/// A public key that verifies signatures.
#[derive(Debug)]
pub(super) struct Key {
    id: Option<String>,
    algorithm: Option<String>,
    public: Public,
}

#[derive(Debug)]
enum Public {
    /// The modulus and the exponent. An RSA key works with several algorithms.
    Rsa(Vec<u8>, Vec<u8>),
    /// A key that works with only the named algorithm.
    SingleAlgorithm(&'static str, &'static dyn VerificationAlgorithm, Vec<u8>),
}

#[derive(Deserialize)]
struct Set {
    /// Required, but providers written in Go encode an empty list as `null`.
    #[serde(deserialize_with = "Option::deserialize")]
    keys: Option<Vec<Value>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Jwk {
    kty: String,
    #[serde(rename = "use")]
    usage: Option<String>,
    key_ops: Option<Vec<String>>,
    kid: Option<String>,
    alg: Option<String>,
    crv: String,
    n: String,
    e: String,
    x: String,
    y: String,
}

/// Returns the signature keys of a set. There may be none, which withdraws all earlier keys.
///
/// # Errors
/// Returns a message if the input is not a key set.
pub(super) fn read(set: &[u8]) -> Result<Vec<Key>, String> {
    let wrong = |error: serde_json::Error| {
        format!("not a JSON Web Key Set: error at line {}, column {}", error.line(), error.column())
    };
    let text = weft_common::text::decode(set).map_err(|error| error.to_string())?;
    let set: Set = serde_json::from_str(&text).map_err(wrong)?;
    // A set may also contain keys for other purposes, and of unknown types.
    Ok(set.keys.into_iter().flatten().filter_map(|key| Key::read(serde_json::from_value(key).ok()?)).collect())
}

/// Checks that a key set can verify some token. A key file that cannot is a configuration error at startup.
pub(super) fn check_usable(keys: &[Key]) -> Result<(), String> {
    match keys {
        [] => Err(format!("the key set has no signature key for any of {}", ALGORITHMS.join(", "))),
        _ => Ok(()),
    }
}

/// Maps the two names of the Ed25519 algorithm to one.
fn canonical(algorithm: &str) -> &str {
    if algorithm == "Ed25519" { "EdDSA" } else { algorithm }
}

impl Key {
    fn read(jwk: Jwk) -> Option<Key> {
        let is_for_signatures = jwk.usage.as_deref().is_none_or(|usage| usage == "sig")
            && jwk.key_ops.as_ref().is_none_or(|all| all.iter().any(|it| it == "verify" || it == "sign"));
        if !is_for_signatures {
            return None;
        }
        let public = match (&*jwk.kty, &*jwk.crv) {
            ("RSA", _) => Public::Rsa(number(&jwk.n)?, number(&jwk.e)?),
            ("EC", "P-256") => Public::SingleAlgorithm("ES256", &signature::ECDSA_P256_SHA256_FIXED, point(&jwk, 32)?),
            ("EC", "P-384") => Public::SingleAlgorithm("ES384", &signature::ECDSA_P384_SHA384_FIXED, point(&jwk, 48)?),
            ("OKP", "Ed25519") => Public::SingleAlgorithm("EdDSA", &signature::ED25519, decoded(&jwk.x)?),
            _ => return None,
        };
        Some(Key { id: jwk.kid, algorithm: jwk.alg, public })
    }

    /// Whether this key matches a token's algorithm and key ID. The algorithm must fit the key's type, which prevents
    /// algorithm confusion, such as using a public key as an HMAC secret.
    pub(super) fn matches(&self, algorithm: &str, id: Option<&str>) -> bool {
        let algorithm = canonical(algorithm);
        let is_its_kind = match &self.public {
            Public::Rsa(..) => rsa(algorithm).is_some(),
            Public::SingleAlgorithm(own, ..) => *own == algorithm,
        };
        is_its_kind
            && self.algorithm.as_deref().is_none_or(|own| canonical(own) == algorithm)
            && id.is_none_or(|id| self.id.as_deref() == Some(id))
    }

    /// Verifies a signature with this key.
    pub(super) fn verifies(&self, algorithm: &str, message: &[u8], signature: &[u8]) -> bool {
        let checked = match &self.public {
            Public::Rsa(n, e) => match rsa(algorithm) {
                Some(parameters) => RsaPublicKeyComponents { n, e }.verify(parameters, message, signature),
                None => return false,
            },
            Public::SingleAlgorithm(own, ..) if *own != canonical(algorithm) => return false,
            Public::SingleAlgorithm(_, scheme, key) => UnparsedPublicKey::new(*scheme, key).verify(message, signature),
        };
        checked.is_ok()
    }
}

fn rsa(algorithm: &str) -> Option<&'static RsaParameters> {
    Some(match algorithm {
        "RS256" => &signature::RSA_PKCS1_2048_8192_SHA256,
        "RS384" => &signature::RSA_PKCS1_2048_8192_SHA384,
        "RS512" => &signature::RSA_PKCS1_2048_8192_SHA512,
        "PS256" => &signature::RSA_PSS_2048_8192_SHA256,
        "PS384" => &signature::RSA_PSS_2048_8192_SHA384,
        "PS512" => &signature::RSA_PSS_2048_8192_SHA512,
        _ => return None,
    })
}

fn decoded(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text).ok().filter(|bytes| !bytes.is_empty())
}

/// Decodes a big-endian integer, and strips the leading zeros that some providers add.
fn number(text: &str) -> Option<Vec<u8>> {
    let bytes = decoded(text)?;
    let begins = bytes.iter().position(|byte| *byte != 0)?;
    Some(bytes[begins..].to_vec())
}

/// Encodes the key's curve point in uncompressed form. Each coordinate must have `bytes` bytes.
fn point(jwk: &Jwk, bytes: usize) -> Option<Vec<u8>> {
    let x = decoded(&jwk.x)?;
    let y = decoded(&jwk.y)?;
    (x.len() == bytes && y.len() == bytes).then(|| [&[4], &*x, &*y].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An RSA modulus, and its RS256 and PS256 signatures of "a message".
    const RSA: [&str; 3] = [
        "5RhF8tiZcDVS2tUvfM_1UmhnFGt-OGpIVcWV-pi-RubXbpBgv7gDdAyl7B6J2m0Ac8X7B3hU7WlkYVLFuK9eqqjMJmRMy_LiRcAB\
         eqIIG_2JfujbErzPrCZysGeOKhhx1aO880O39VmV00Waggx7nz42w7QPJzBBNU_Gd6LHBIpLUwtYOHDCZ_EzHx1JLNO0nu5d_4fl\
         htA-CtxvhvTpA2xhKVFa2DY68AFQgV3_OPirfeWnQP7qx7DEhYicgXgpCvXYmcmF0ckde1bBKsvgSF1SR_XUBGdVWnckdDUdN4KK\
         rY_Hnkw0Ko2Jv7s0Qa4lpVHmfrwzWendpl4Qdsh_mw",
        "mtb0N3BGSa34nLGWLGX66Y_kGzUIVZK_s8ljZRqRP79Cvh52u1IQ4uII5RcNh5hkDJ_-m_5nG5GqdfUgU4-zj6mFPAcYxZsHokCV\
         HD4uy0lu3UrTPMVBqnQ1vobJUSnp6hC4Vsv83e5AOUaht3fT6N9vF8LBONQqa8QF2xWG9LUVhBCsBvKg9ChSdrNf31CASvt3-Ur1\
         Oh7618XWmB9dNLL1doWUimP4A5_zZK70_kJYrJooQMp7eeu23aZA1n8U42MD9csscf3WsF-T4Luwhs0xOWZvmW9yHE4bumZCF66X\
         CLOnhHm92JzQiI6aSeyZNHNCJaHkhLF5SGX3noXGsA",
        "ia1lli1rN48PIaA13uBtsyjIgGakNc0iUgBKx6EGLs20J3R7-04tpjqkgtRkM7FgPI7jkJHpDNvGL0qdrRZCOlTwxPnFhJGKsLBd\
         sWHdogU5Z_0FkO_Bc2RhA_1_D8AJA7mV2tDM_sML00fsVO6gEVOmMqAv1AlsYgF1kQttpt24OudG9iL0K0Q4S4-_hOouK6GS9LBz\
         Z4B2EXaV8LDhYl7aeVdGnzGY1nKjBNGADFvEiFQPQz4iIcO0hHb5UQJUVCmELDty6WgZL3jII2Qvmyq3iafJJu7oVTF0RZYUCkR3\
         hPaPQttaf8v2HrOcVvgliOLI4NuCF3AZepQ3LDd4Jw",
    ];

    #[test]
    fn signatures_are_checked_by_the_algorithm_of_their_key() {
        let [n, pkcs1, pss] = RSA;
        let set = format!(
            r#"{{"keys":[{{"kty":"oct","k":"c2VjcmV0"}},{{"kty":"RSA","kid":"a","key_ops":["verify"],"n":"{n}","e":"AQAB"}}]}}"#
        );
        let keys = read(set.as_bytes()).expect("a set");
        let [key] = &keys[..] else { panic!("secrets are no public keys: {keys:?}") };
        let has_signed = |algorithm: &str, signature: &str, message: &str| {
            key.verifies(algorithm, message.as_bytes(), &decoded(signature).expect("base64"))
        };
        assert!(has_signed("RS256", pkcs1, "a message") && has_signed("PS256", pss, "a message"));
        assert!(!has_signed("RS256", pkcs1, "another") && !has_signed("RS256", pss, "a message"));
        for foreign in ["HS256", "none", "ES256", ""] {
            assert!(!key.matches(foreign, None) && !has_signed(foreign, pkcs1, "a message"), "{foreign}");
        }
        assert!(key.matches("RS256", Some("a")) && !key.matches("RS256", Some("b")));
    }

    #[test]
    fn invalid_key_set_error_does_not_leak_content() {
        for (set, part) in [
            ("secret", "not a JSON Web Key Set: error at line 1"),
            (r#"{"keys":"secret"}"#, "not a JSON Web Key Set"),
            (r#"{"error":"secret"}"#, "not a JSON Web Key Set"),
            (r#"{"keys":null}"#, "has no signature key"),
            (r#"{"keys":[{"kty":"oct","k":"secret"}]}"#, "has no signature key for any of RS256"),
            (r#"{"keys":[{"kty":"RSA","use":"enc","n":"AQAB","e":"AQAB"}]}"#, "has no signature key"),
            (r#"{"keys":[{"kty":"RSA","key_ops":["encrypt"],"n":"AQAB","e":"AQAB"}]}"#, "has no signature key"),
            (r#"{"keys":[{"kty":"RSA","key_ops":["wrapKey"],"n":"AQAB","e":"AQAB"}]}"#, "has no signature key"),
        ] {
            let refused = read(set.as_bytes()).and_then(|keys| check_usable(&keys)).expect_err(set);
            assert!(refused.contains(part) && !refused.contains("secret"), "{refused}");
        }
    }

    #[test]
    fn fuzz_key_sets() {
        let good = format!(r#"{{"keys":[{{"kty":"RSA","n":"{}","e":"AQAB"}}]}}"#, RSA[0]);
        weft_fuzz::run(&[good.into()], |input| {
            for key in read(input).unwrap_or_default() {
                key.verifies("RS256", b"a message", &[7; 256]);
            }
        });
    }
}
