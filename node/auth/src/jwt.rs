//! Validates JSON Web Tokens and extracts the caller's identity.
//!
//! Source: RFC 7519, and RFC 8725: the key determines the algorithm, and every claim is checked.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prometheus_client::encoding::EncodeLabelValue;
use serde::Deserialize;
use serde_json::{Map, Value};
use weft_cluster_base::caller::{Caller, Claims, Credential};
use weft_cluster_base::ids::Millis;
use weft_cluster_registry::registry::check_principal;
use weft_cluster_registry::registry::names::shown;

use super::config::JwtConfig;
use super::jwks::{ALGORITHMS, Key};

/// The maximum size of a token. A longer one is treated as malformed.
const BYTES_MAX: usize = 16 << 10;

/// The `typ` values of JSON Web Tokens that a provider signs with the same keys, but that grant no access.
const OTHER_TYPES: [&str; 7] = [
    "logout+jwt",
    "secevent+jwt",
    "dpop+jwt",
    "kb+jwt",
    "oauth-authz-req+jwt",
    "token-introspection+jwt",
    "client-authentication+jwt",
];

/// The reason why a token is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub(super) enum RejectReason {
    /// The token is malformed.
    Form,
    /// The algorithm is not allowed.
    Algorithm,
    /// The key set has no matching key.
    Key,
    /// The signature is invalid.
    Signature,
    /// The issuer is wrong.
    Issuer,
    /// The audience is wrong.
    Audience,
    /// The token has expired.
    Expired,
    /// The token is not valid yet.
    NotYet,
    /// The subject is not a valid principal name.
    Subject,
    /// The token has another purpose, such as a logout notification.
    Purpose,
    /// The token is valid only with proof of possession of a key.
    Bound,
    /// The pod that the token is bound to has been deleted.
    Pod,
}

impl RejectReason {
    /// Returns the explanation for the client.
    pub(super) fn text(self) -> &'static str {
        match self {
            RejectReason::Form => "it is malformed",
            RejectReason::Algorithm => "its algorithm is not allowed",
            RejectReason::Key => "its signing key is unknown",
            RejectReason::Signature => "its signature is invalid",
            RejectReason::Issuer => "it has the wrong issuer",
            RejectReason::Audience => "it has the wrong audience",
            RejectReason::Expired => "it has expired",
            RejectReason::NotYet => "it is not valid yet",
            RejectReason::Subject => "its subject is not a valid principal name",
            RejectReason::Purpose => "it is not an access token or ID token",
            RejectReason::Bound => "it is bound to a key (`cnf`), but only bearer tokens are supported",
            RejectReason::Pod => "its pod has been deleted",
        }
    }
}

/// The reason why a token is rejected, and a message for the log. The message never reveals a usable token.
#[derive(Debug)]
pub(super) struct TokenRejection(pub(super) RejectReason, pub(super) String);

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    typ: Option<Value>,
    crit: Option<Value>,
}

struct Parts<'a> {
    header: Header,
    claims: Map<String, Value>,
    signed: &'a str,
    signature: Vec<u8>,
}

impl Parts<'_> {
    fn read(token: &str) -> Option<Parts<'_>> {
        let (signed, signature) = token.rsplit_once('.').filter(|_| token.len() <= BYTES_MAX)?;
        let (header, claims) = signed.split_once('.')?;
        let decoded = |part: &str| URL_SAFE_NO_PAD.decode(part).ok();
        Some(Parts {
            header: serde_json::from_slice(&decoded(header)?).ok()?,
            claims: serde_json::from_slice(&decoded(claims)?).ok()?,
            signed,
            signature: decoded(signature)?,
        })
    }
}

/// Whether `token` claims to be from `issuer`. The signature is not verified.
pub(super) fn claims_issuer(token: &str, issuer: &str) -> bool {
    Parts::read(token).is_some_and(|parts| parts.claims.get("iss").and_then(Value::as_str) == Some(issuer))
}

/// Returns all claims of a token. The signature is not verified.
pub(super) fn unverified_claims(token: &str) -> Option<Map<String, Value>> {
    Some(Parts::read(token)?.claims)
}

/// Returns a token's `iss` claim. The signature is not verified.
pub(super) fn claimed_issuer(token: &str) -> Option<String> {
    Some(Parts::read(token)?.claims.get("iss")?.as_str()?.to_owned())
}

/// Whether `token` claims to be meant for `audience`. The signature is not verified.
pub(super) fn claims_audience(token: &str, audience: &str) -> bool {
    Parts::read(token).is_some_and(|parts| has_audience(&parts.claims, audience))
}

fn has_audience(claims: &Map<String, Value>, audience: &str) -> bool {
    match claims.get("aud") {
        Some(Value::Array(all)) => all.iter().any(|one| one == audience),
        one => one.is_some_and(|one| one == audience),
    }
}

/// Returns the claim `name` of a token together with its issuer, as JSON. The signature is not verified.
///
/// Digests of the result are stored, so its form must not change.
pub fn unverified_claim(token: &str, name: &str) -> Option<String> {
    let claims = Parts::read(token)?.claims;
    let value =
        claims.get(name).filter(|value| value.is_number() || value.as_str().is_some_and(|it| !it.is_empty()))?;
    Some(format!("[{},{value}]", claims.get("iss").unwrap_or(&Value::Null)))
}

/// Returns a token's audiences in sorted order. The signature is not verified.
pub fn claimed_audiences(token: &str) -> Vec<String> {
    let mut audiences = Parts::read(token).map(|parts| groups(&parts.claims, "aud")).unwrap_or_default();
    audiences.sort();
    audiences
}

/// Like [`unverified_claim`], for the first of the claims in which common libraries name the user.
pub fn claimed_subject(token: &str) -> Option<String> {
    ["sub", "user_id", "userId", "uid", "username", "email"].into_iter().find_map(|name| unverified_claim(token, name))
}

/// Returns whether a token with an allowed algorithm needs a key that is not in `keys`. Only its header is parsed.
pub(super) fn lacks_key(token: &str, keys: &[Key]) -> bool {
    let encoded = token.split_once('.').filter(|_| token.len() <= BYTES_MAX);
    let json = encoded.and_then(|(header, _)| URL_SAFE_NO_PAD.decode(header).ok());
    let header = json.and_then(|json| serde_json::from_slice::<Header>(&json).ok());
    header.is_some_and(|Header { alg, kid, .. }| {
        ALGORITHMS.contains(&&*alg) && !keys.iter().any(|key| key.matches(&alg, kid.as_deref()))
    })
}

/// Verifies a token against `keys` at time `now`, and returns its caller.
pub(super) fn verify(token: &str, keys: &[Key], config: &JwtConfig, now: Millis) -> Result<Caller, TokenRejection> {
    let unreadable = || {
        TokenRejection(
            RejectReason::Form,
            "it does not consist of three base64url parts with a JSON header and JSON claims".into(),
        )
    };
    let Parts { header: Header { alg, kid, typ, crit }, claims, signed, signature } =
        Parts::read(token).ok_or_else(unreadable)?;
    if crit.is_some() {
        return Err(TokenRejection(
            RejectReason::Form,
            "its header has `crit`, but no extensions are supported".into(),
        ));
    }
    if !ALGORITHMS.contains(&&*alg) {
        let why = format!("its algorithm is {}; the allowed algorithms are {}", shown(&alg), ALGORITHMS.join(", "));
        return Err(TokenRejection(RejectReason::Algorithm, why));
    }
    let mut fitting = keys.iter().filter(|key| key.matches(&alg, kid.as_deref())).peekable();
    if fitting.peek().is_none() {
        let named = kid.as_deref().map_or_else(|| "(any)".to_owned(), shown);
        return Err(TokenRejection(RejectReason::Key, format!("access.jwt.jwks has no {alg} key with the ID {named}")));
    }
    if !fitting.any(|key| key.verifies(&alg, signed.as_bytes(), &signature)) {
        return Err(TokenRejection(RejectReason::Signature, format!("its signature does not match any {alg} key")));
    }
    check_is_bearer_token(typ.as_ref().and_then(Value::as_str).unwrap_or_default(), &claims)?;
    validate_claims(&claims, config, now)
}

/// Rejects tokens whose possession alone must not grant access.
///
/// Source: RFC 8725 §3.11, RFC 7800, and OpenID Connect Back-Channel Logout §2.4.
fn check_is_bearer_token(media_type: &str, claims: &Map<String, Value>) -> Result<(), TokenRejection> {
    let media_type = media_type.to_ascii_lowercase();
    if OTHER_TYPES.contains(&media_type.trim_start_matches("application/")) {
        return Err(TokenRejection(RejectReason::Purpose, format!("its type is {}", shown(&media_type))));
    }
    // The type is optional for logout tokens and other security events. Their `events` claim has URIs as keys.
    let events = claims.get("events").and_then(Value::as_object);
    if events.is_some_and(|events| events.keys().any(|event| event.contains(':'))) {
        return Err(TokenRejection(
            RejectReason::Purpose,
            "its `events` claim marks it as a security event, such as a logout".into(),
        ));
    }
    if claims.get("cnf").is_some_and(|confirmation| !confirmation.is_null()) {
        return Err(TokenRejection(
            RejectReason::Bound,
            "its `cnf` claim requires proof of possession, which is unsupported".into(),
        ));
    }
    Ok(())
}

/// Validates the claims of a token whose signature has been verified, and returns its caller.
fn validate_claims(claims: &Map<String, Value>, config: &JwtConfig, now: Millis) -> Result<Caller, TokenRejection> {
    let text = |name: &str| claims.get(name).and_then(Value::as_str);
    if text("iss") != Some(config.issuer.as_str()) {
        let why =
            format!("its issuer is {}, which differs from access.jwt.issuer", shown(text("iss").unwrap_or_default()));
        return Err(TokenRejection(RejectReason::Issuer, why));
    }
    if !has_audience(claims, &config.audience) {
        let named = shown(&claims.get("aud").map(Value::to_string).unwrap_or_default());
        return Err(TokenRejection(
            RejectReason::Audience,
            format!("its audience is {named}, which does not include access.jwt.audience"),
        ));
    }
    let leeway = i64::try_from(config.leeway.as_millis()).unwrap_or(i64::MAX);
    let endless = || TokenRejection(RejectReason::Form, "it has no `exp` claim, so it would never expire".into());
    let until = Millis(time(claims, "exp")?.ok_or_else(endless)?.saturating_add(leeway));
    if until <= now {
        return Err(TokenRejection(
            RejectReason::Expired,
            format!("it expired {} s ago", now.0.saturating_sub(until.0).saturating_add(leeway) / 1_000),
        ));
    }
    if let Some(from) = time(claims, "nbf")?.filter(|from| from.saturating_sub(leeway) > now.0) {
        return Err(TokenRejection(RejectReason::NotYet, format!("it becomes valid in {} s", (from - now.0) / 1_000)));
    }
    let subject = text("sub").unwrap_or_default();
    check_principal(subject)
        .map_err(|wrong| TokenRejection(RejectReason::Subject, format!("`sub`: {}", wrong.message)))?;
    let pod = claims.get("kubernetes.io").and_then(|bound| bound["pod"]["name"].as_str()).map(Into::into);
    let claims = Claims { groups: groups(claims, &config.groups_claim), until, pod, ..Claims::default() };
    Ok(Caller::authenticated(subject, Credential::Claims(claims.into())))
}

/// Returns a time claim in Unix milliseconds. A claim that is not a number is an error, rather than being treated as
/// absent.
fn time(claims: &Map<String, Value>, name: &str) -> Result<Option<i64>, TokenRejection> {
    let Some(value) = claims.get(name) else { return Ok(None) };
    let seconds = value
        .as_f64()
        .ok_or_else(|| TokenRejection(RejectReason::Form, format!("its `{name}` claim is not a number")))?;
    Ok(Some((seconds * 1_000.0) as i64))
}

/// Returns the groups in the claim `name`, which is a list or one string. A dotted name, such as `realm_access.roles`,
/// can be a path through nested objects.
fn groups(claims: &Map<String, Value>, name: &str) -> Vec<String> {
    let within = || {
        let mut path = name.split('.');
        let first = claims.get(path.next()?)?;
        path.try_fold(first, |at, next| at.get(next))
    };
    match claims.get(name).or_else(within) {
        Some(Value::Array(all)) => all.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
        Some(Value::String(one)) => vec![one.clone()],
        _ => Vec::new(),
    }
}

#[cfg(test)]
pub(super) mod tests;
