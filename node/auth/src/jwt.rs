//! JSON Web Tokens: whether one is good for this cluster, and whose it is.
//!
//! Source: RFC 7519, and what RFC 8725 says of mistakes: the key says the algorithm, and all that is claimed is checked.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prometheus_client::encoding::EncodeLabelValue;
use serde::Deserialize;
use serde_json::{Map, Value};
use weft_cluster::caller::{Caller, Claims, Proof};
use weft_cluster::ids::Millis;
use weft_cluster::registry::check_principal;
use weft_cluster::registry::names::shown;

use super::config::JwtConfig;
use super::jwks::{ALGORITHMS, Key};

/// Bytes of a token; what is longer is none.
const BYTES_MAX: usize = 16 << 10;

/// What is wrong with a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub(super) enum Fault {
    /// It cannot be read.
    Form,
    /// Its algorithm is none that is allowed.
    Algorithm,
    /// The provider has no such key.
    Key,
    /// It was changed, or signed by somebody else.
    Signature,
    /// Somebody else has made it.
    Issuer,
    /// It is meant for somebody else.
    Audience,
    /// Its time is over.
    Expired,
    /// Its time has not come.
    NotYet,
    /// Roles cannot be granted to its subject.
    Subject,
}

impl Fault {
    /// For the client.
    pub(super) fn text(self) -> &'static str {
        match self {
            Fault::Form => "it cannot be read",
            Fault::Algorithm => "its algorithm is not allowed",
            Fault::Key => "its key is not known here",
            Fault::Signature => "its signature is wrong",
            Fault::Issuer => "it is of another issuer",
            Fault::Audience => "it is for another audience",
            Fault::Expired => "it has expired",
            Fault::NotYet => "it is not valid yet",
            Fault::Subject => "its subject is no name for roles",
        }
    }
}

/// What is wrong with a token, and a sentence for the log: nothing in it lets others use the token.
#[derive(Debug)]
pub(super) struct Refused(pub(super) Fault, pub(super) String);

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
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

/// Whether a text says that it is a token of this issuer. Nobody has checked that.
pub(super) fn is_of(token: &str, issuer: &str) -> bool {
    Parts::read(token).is_some_and(|parts| parts.claims.get("iss").and_then(Value::as_str) == Some(issuer))
}

/// Who shows a token at this time, by the keys of the provider.
pub(super) fn holder(token: &str, keys: &[Key], config: &JwtConfig, now: Millis) -> Result<Caller, Refused> {
    let unreadable = || Refused(Fault::Form, "it has not three parts of base64url, two of them with JSON".into());
    let Parts { header: Header { alg, kid, crit }, claims, signed, signature } =
        Parts::read(token).ok_or_else(unreadable)?;
    if crit.is_some() {
        return Err(Refused(Fault::Form, "its header has `crit`, and this node knows no extensions".into()));
    }
    if !ALGORITHMS.contains(&&*alg) {
        let why = format!("its algorithm is {}; allowed are {}", shown(&alg), ALGORITHMS.join(", "));
        return Err(Refused(Fault::Algorithm, why));
    }
    let mut fitting = keys.iter().filter(|key| key.may_be(&alg, kid.as_deref())).peekable();
    if fitting.peek().is_none() {
        let named = kid.as_deref().map_or_else(|| "any name".to_owned(), shown);
        return Err(Refused(Fault::Key, format!("access.jwt.jwks has no key for {alg} of {named}")));
    }
    if !fitting.any(|key| key.has_signed(&alg, signed.as_bytes(), &signature)) {
        return Err(Refused(Fault::Signature, format!("no key for {alg} has made its signature")));
    }
    believed(&claims, config, now)
}

/// Who it is by claims that are signed.
fn believed(claims: &Map<String, Value>, config: &JwtConfig, now: Millis) -> Result<Caller, Refused> {
    let text = |name: &str| claims.get(name).and_then(Value::as_str);
    if text("iss") != Some(config.issuer.as_str()) {
        let why = format!("its issuer is {}, not access.jwt.issuer", shown(text("iss").unwrap_or_default()));
        return Err(Refused(Fault::Issuer, why));
    }
    let is_ours = |value: &Value| value.as_str() == Some(config.audience.as_str());
    let audience = claims.get("aud");
    if !audience.is_some_and(|all| all.as_array().map_or_else(|| is_ours(all), |all| all.iter().any(is_ours))) {
        let named = shown(&audience.map(Value::to_string).unwrap_or_default());
        return Err(Refused(Fault::Audience, format!("its audience is {named}, without access.jwt.audience")));
    }
    let leeway = i64::try_from(config.leeway.as_millis()).unwrap_or(i64::MAX);
    let endless = || Refused(Fault::Form, "it has no `exp`, and would be good for ever".into());
    let until = Millis(time(claims, "exp")?.ok_or_else(endless)?.saturating_add(leeway));
    if until <= now {
        return Err(Refused(
            Fault::Expired,
            format!("it expired {} s ago", now.0.saturating_sub(until.0).saturating_add(leeway) / 1_000),
        ));
    }
    if let Some(from) = time(claims, "nbf")?.filter(|from| from.saturating_sub(leeway) > now.0) {
        return Err(Refused(Fault::NotYet, format!("it is valid in {} s only", (from - now.0) / 1_000)));
    }
    let subject = text("sub").unwrap_or_default();
    check_principal(subject).map_err(|wrong| Refused(Fault::Subject, format!("`sub`: {}", wrong.message)))?;
    let claims = Claims { groups: groups(claims, &config.groups_claim), until };
    Ok(Caller::proven(subject, Proof::Claims(claims.into())))
}

/// Milliseconds since 1970 of a claim. One that is there and is no number is no claim that is missing.
fn time(claims: &Map<String, Value>, name: &str) -> Result<Option<i64>, Refused> {
    let Some(value) = claims.get(name) else { return Ok(None) };
    let seconds = value.as_f64().ok_or_else(|| Refused(Fault::Form, format!("its `{name}` is no number")))?;
    Ok(Some((seconds * 1_000.0) as i64))
}

/// The groups that a claim names: a list, or one. A name with dots may be a way through objects, as `realm_access.roles`.
fn groups(claims: &Map<String, Value>, name: &str) -> Vec<String> {
    let within = || {
        let mut way = name.split('.');
        let first = claims.get(way.next()?)?;
        way.try_fold(first, |at, next| at.get(next))
    };
    match claims.get(name).or_else(within) {
        Some(Value::Array(all)) => all.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
        Some(Value::String(one)) => vec![one.clone()],
        _ => Vec::new(),
    }
}

#[cfg(test)]
pub(super) mod tests;
