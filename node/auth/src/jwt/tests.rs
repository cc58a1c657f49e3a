//! Tests with valid, invalid and forged JSON Web Tokens.

use ring::hmac;
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde_json::json;

use super::*;
use crate::jwks;

/// The current time in these tests: 1,000 s after the Unix epoch.
pub(crate) const NOW: Millis = Millis(1_000_000);

/// A provider with one key, `k`.
pub(crate) struct Issuer(Ed25519KeyPair);

impl Issuer {
    pub(crate) fn new(seed: u8) -> Issuer {
        Issuer(Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).expect("32 bytes"))
    }

    /// Its key set as JSON, with the key ID `id`.
    pub(crate) fn key_set(&self, id: &str) -> String {
        let x = URL_SAFE_NO_PAD.encode(self.0.public_key());
        json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "alg": "EdDSA", "kid": id, "x": x}]}).to_string()
    }

    /// Its parsed key set.
    pub(crate) fn keys(&self) -> Vec<Key> {
        jwks::read(self.key_set("k").as_bytes()).expect("a set")
    }

    /// A token with these claims.
    pub(crate) fn token(&self, claims: &Value) -> String {
        self.signed(&json!({"alg": "EdDSA", "kid": "k"}), claims)
    }

    pub(crate) fn signed(&self, header: &Value, claims: &Value) -> String {
        sealed(header, claims, |text| self.0.sign(text).as_ref().to_vec())
    }
}

fn sealed(header: &Value, claims: &Value, sign: impl Fn(&[u8]) -> Vec<u8>) -> String {
    let [header, claims] = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
    let text = format!("{header}.{claims}");
    format!("{text}.{}", URL_SAFE_NO_PAD.encode(sign(text.as_bytes())))
}

pub(crate) fn config() -> JwtConfig {
    let issuer = "https://id".to_owned();
    let audience = "weft".to_owned();
    JwtConfig { jwks: "keys.json".into(), issuer, audience, ..JwtConfig::default() }
}

/// Returns the claims of a valid token with `changes` applied. A null removes a claim.
pub(crate) fn claims(changes: Value) -> Value {
    let mut claims = json!({"iss": "https://id", "aud": "weft", "sub": "alice", "exp": 1_100, "groups": ["ops"]});
    let all = claims.as_object_mut().expect("an object");
    all.extend(changes.as_object().cloned().unwrap_or_default());
    all.retain(|_, value| !value.is_null());
    claims
}

fn fault(token: &str) -> RejectReason {
    let TokenRejection(fault, why) = verify(token, &Issuer::new(1).keys(), &config(), NOW).expect_err("it is refused");
    assert!(!why.contains(token.rsplit('.').next().filter(|it| !it.is_empty()).unwrap_or("eyJ")), "{why}");
    fault
}

#[test]
fn valid_token_yields_principal_and_groups() {
    let issuer = Issuer::new(1);
    let groups = |changes: Value, config: &JwtConfig| {
        let caller = verify(&issuer.token(&claims(changes)), &issuer.keys(), config, NOW).expect("it is good");
        assert_eq!(&*caller.principal, "alice");
        let Credential::Claims(claims) = caller.credential else { panic!("claims") };
        assert_eq!(claims.until, Millis(1_130_000), "with the leeway");
        claims.groups.clone()
    };
    assert_eq!(groups(json!({"aud": ["others", "weft"], "nbf": 1_020}), &config()), ["ops"]);
    assert_eq!(groups(json!({"groups": "staff"}), &config()), ["staff"]);
    assert!(groups(json!({"groups": 7}), &config()).is_empty());
    let within = JwtConfig { groups_claim: "realm_access.roles".into(), ..config() };
    assert_eq!(groups(json!({"realm_access": {"roles": ["ops", "dev"]}}), &within), ["ops", "dev"]);
}

#[test]
fn rejects_each_invalid_claim_with_its_reason() {
    let issuer = Issuer::new(1);
    for (changes, wanted) in [
        (json!({"exp": 969}), RejectReason::Expired),
        (json!({"exp": null}), RejectReason::Form),
        (json!({"exp": "1100"}), RejectReason::Form),
        (json!({"nbf": 1_031}), RejectReason::NotYet),
        (json!({"nbf": "1031"}), RejectReason::Form),
        (json!({"aud": "others"}), RejectReason::Audience),
        (json!({"aud": ["weft2"]}), RejectReason::Audience),
        (json!({"aud": null}), RejectReason::Audience),
        (json!({"iss": "https://id/other"}), RejectReason::Issuer),
        (json!({"cnf": {"jkt": "thumbprint"}}), RejectReason::Bound),
        (json!({"cnf": {"x5t#S256": "thumbprint"}}), RejectReason::Bound),
        (json!({"events": {"http://schemas.openid.net/event/backchannel-logout": {}}}), RejectReason::Purpose),
        (json!({"sub": null}), RejectReason::Subject),
        (json!({"sub": "node:n1"}), RejectReason::Subject),
        (json!({"sub": "handler:default/orders"}), RejectReason::Subject),
        (json!({"sub": "anonymous"}), RejectReason::Subject),
    ] {
        assert_eq!(fault(&issuer.token(&claims(changes.clone()))), wanted, "{changes}");
    }
}

#[test]
fn rejects_tokens_not_signed_by_provider() {
    let issuer = Issuer::new(1);
    let good = claims(json!({}));
    let none = sealed(&json!({"alg": "none"}), &good, |_| Vec::new());
    assert_eq!(fault(&none), RejectReason::Algorithm);
    // Algorithm confusion: the public key must not work as an HMAC secret.
    let public = issuer.0.public_key().as_ref().to_vec();
    let confused = |text: &[u8]| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &public), text).as_ref().to_vec();
    assert_eq!(fault(&sealed(&json!({"alg": "HS256", "kid": "k"}), &good, confused)), RejectReason::Algorithm);
    assert_eq!(fault(&issuer.signed(&json!({"alg": "RS256", "kid": "k"}), &good)), RejectReason::Key);
    assert_eq!(fault(&issuer.signed(&json!({"alg": "EdDSA", "kid": "other"}), &good)), RejectReason::Key);
    assert_eq!(fault(&issuer.signed(&json!({"alg": "EdDSA", "crit": ["b64"]}), &good)), RejectReason::Form);
    assert_eq!(fault(&Issuer::new(2).token(&good)), RejectReason::Signature);
    let token = issuer.token(&good);
    let admin = issuer.token(&claims(json!({"sub": "root"})));
    let (_, signature) = token.rsplit_once('.').expect("three parts");
    let (text, _) = admin.rsplit_once('.').expect("three parts");
    assert_eq!(fault(&format!("{text}.{signature}")), RejectReason::Signature);
    for unreadable in ["", "a", "a.b.c", "..", &token[..20], &"a.".repeat(BYTES_MAX)] {
        let refused = verify(unreadable, &issuer.keys(), &config(), NOW).expect_err("no token");
        assert_eq!(refused.0, RejectReason::Form);
    }
}

#[test]
fn only_access_tokens_and_id_tokens_are_accepted() {
    let issuer = Issuer::new(1);
    let token = |media_type: &str| issuer.signed(&json!({"alg": "EdDSA", "typ": media_type}), &claims(json!({})));
    for media_type in ["logout+jwt", "application/Logout+JWT", "secevent+jwt", "dpop+jwt"] {
        assert_eq!(fault(&token(media_type)), RejectReason::Purpose, "{media_type}");
    }
    for media_type in ["JWT", "at+jwt", "application/at+jwt", "JOSE"] {
        verify(&token(media_type), &issuer.keys(), &config(), NOW).expect(media_type);
    }
}

#[test]
fn both_names_of_ed25519_are_accepted_for_tokens_and_keys() {
    let issuer = Issuer::new(1);
    for of_key in ["EdDSA", "Ed25519"] {
        let keys = jwks::read(issuer.key_set("k").replace("EdDSA", of_key).as_bytes()).expect("a set");
        for of_token in ["EdDSA", "Ed25519"] {
            let token = issuer.signed(&json!({"alg": of_token, "kid": "k"}), &claims(json!({})));
            verify(&token, &keys, &config(), NOW).expect(of_token);
        }
    }
}

#[test]
fn a_subject_may_have_spaces_and_non_ascii_letters() {
    let issuer = Issuer::new(1);
    let token = issuer.token(&claims(json!({"sub": "Büro Zürich"})));
    assert_eq!(&*verify(&token, &issuer.keys(), &config(), NOW).expect("a valid token").principal, "Büro Zürich");
}

#[test]
fn fuzz_json_web_tokens() {
    let issuer = Issuer::new(1);
    let good = issuer.token(&claims(json!({})));
    let keys = issuer.keys();
    let config = config();
    weft_fuzz::run(&[good.clone().into()], |input| {
        let text = String::from_utf8_lossy(input);
        // The last base64 digit has unused bits, but the decoder rejects changes to those too.
        assert!(text == good || verify(&text, &keys, &config, NOW).is_err(), "{text}");
    });
}
