//! The SASL mechanisms, and the client messages of PLAIN (RFC 4616) and OAUTHBEARER (RFC 7628). `weft_auth::scram` has SCRAM's.

use weft_proto::v1::ScramMechanism;

/// The prefix of a PLAIN user name that selects a namespace for a token. A token names its principal, so other user names are ignored.
const NAMESPACE_PREFIX: &str = "namespace:";
/// The OAUTHBEARER extension that selects a namespace.
const NAMESPACE_EXTENSION: &str = "namespace";

/// A supported SASL mechanism.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mechanism {
    Token(TokenMechanism),
    Scram(ScramMechanism),
}

/// The offered mechanisms, with their names.
pub(crate) const MECHANISMS: [(&str, Mechanism); 4] = [
    (TokenMechanism::Plain.name(), Mechanism::Token(TokenMechanism::Plain)),
    (TokenMechanism::OAuthBearer.name(), Mechanism::Token(TokenMechanism::OAuthBearer)),
    ("SCRAM-SHA-256", Mechanism::Scram(ScramMechanism::Sha256)),
    ("SCRAM-SHA-512", Mechanism::Scram(ScramMechanism::Sha512)),
];

/// A mechanism in which the client sends a token. With PLAIN, it can send a user's password instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TokenMechanism {
    Plain,
    OAuthBearer,
}

/// The contents of a SASL message. It has no `Debug`, so that the token cannot be logged.
#[derive(Clone, Copy)]
pub(crate) struct SaslCredentials<'a> {
    /// A Weft token or a JSON Web Token.
    pub(crate) token: &'a str,
    pub(crate) namespace: Option<&'a str>,
    /// The other reading of a PLAIN message.
    pub(crate) user: Option<UserPassword<'a>>,
}

/// The fields of a PLAIN message, exactly as they were sent.
#[derive(Clone, Copy)]
pub(crate) struct UserPassword<'a> {
    /// The authorization identity, which clients leave empty or set to the user name. It is ignored with a token.
    pub(crate) acts_as: &'a str,
    pub(crate) name: &'a str,
    pub(crate) password: &'a str,
}

/// A SASL message does not have the format of its mechanism.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the SASL {} message is malformed: check the client's SASL settings", .0.name())]
pub(crate) struct MalformedMessage(TokenMechanism);

impl TokenMechanism {
    const fn name(self) -> &'static str {
        match self {
            TokenMechanism::Plain => "PLAIN",
            TokenMechanism::OAuthBearer => "OAUTHBEARER",
        }
    }

    /// Parses the client's first message, which is the only one in both mechanisms.
    pub(crate) fn parse(self, message: &[u8]) -> Result<SaslCredentials<'_>, MalformedMessage> {
        let parse = match self {
            TokenMechanism::Plain => parse_plain,
            TokenMechanism::OAuthBearer => parse_bearer,
        };
        str::from_utf8(message).ok().and_then(parse).ok_or(MalformedMessage(self))
    }
}

fn parse_plain(message: &str) -> Option<SaslCredentials<'_>> {
    let (acts_as, rest) = message.split_once('\0')?;
    let (name, password) = rest.split_once('\0')?;
    let user = Some(UserPassword { acts_as, name, password });
    // A token that was read from a file often ends with a newline.
    Some(SaslCredentials { token: password.trim(), namespace: name.strip_prefix(NAMESPACE_PREFIX), user })
}

fn parse_bearer(message: &str) -> Option<SaslCredentials<'_>> {
    let (header, pairs) = message.strip_suffix("\x01\x01")?.split_once('\x01')?;
    // A header that starts with `p=` requires channel binding, which this mechanism does not have.
    if !header.starts_with("n,") && !header.starts_with("y,") {
        return None;
    }
    let value = |key: &str| pairs.split('\x01').find_map(|pair| pair.strip_prefix(key)?.strip_prefix('='));
    let (scheme, token) = value("auth")?.split_once(' ')?;
    let credentials = SaslCredentials { token: token.trim(), namespace: value(NAMESPACE_EXTENSION), user: None };
    scheme.eq_ignore_ascii_case("bearer").then_some(credentials)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::TokenMechanism::{OAuthBearer, Plain};
    use super::*;

    fn parsed(mechanism: TokenMechanism, message: &[u8]) -> Option<(&str, Option<&str>)> {
        mechanism.parse(message).ok().map(|credentials| (credentials.token, credentials.namespace))
    }

    #[test]
    fn finds_the_token_and_the_namespace() {
        let cases: [(TokenMechanism, &[u8], _); 14] = [
            (Plain, b"\0alice\0secret", Some(("secret", None))),
            (Plain, b"alice\0alice\0secret\n", Some(("secret", None))),
            (Plain, b"\0shop\0secret", Some(("secret", None))),
            (Plain, b"\0namespace:shop\0secret", Some(("secret", Some("shop")))),
            (Plain, b"alice\0secret", None),
            (Plain, b"\0alice\0\xff", None),
            (Plain, b"", None),
            (OAuthBearer, b"n,,\x01auth=Bearer secret\x01\x01", Some(("secret", None))),
            (OAuthBearer, b"n,a=me,\x01auth=bearer a=\x01namespace=shop\x01\x01", Some(("a=", Some("shop")))),
            (OAuthBearer, b"n,,\x01authority=x\x01auth=Bearer secret\x01\x01", Some(("secret", None))),
            (OAuthBearer, b"n,,\x01auth=Basic secret\x01\x01", None),
            (OAuthBearer, b"n,,\x01auth=Bearer secret\x01", None),
            (OAuthBearer, b"p=tls-unique,,\x01auth=Bearer secret\x01\x01", None),
            (OAuthBearer, b"\x01", None),
        ];
        for (mechanism, message, expected) in cases {
            assert_eq!(parsed(mechanism, message), expected, "{}", message.escape_ascii());
        }
    }

    proptest! {
        #[test]
        fn a_token_is_always_part_of_the_message(message in "(n,,|\\x00|\\x01|auth=|Bearer |namespace[:=]|[a-zé ]){0,12}") {
            for mechanism in [TokenMechanism::Plain, TokenMechanism::OAuthBearer] {
                if let Some((token, _)) = parsed(mechanism, message.as_bytes()) {
                    prop_assert!(message.contains(token));
                }
            }
        }
    }
}
