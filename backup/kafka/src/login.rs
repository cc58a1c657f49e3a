//! The credentials with which a mirror logs in to Kafka.

use std::path::PathBuf;

/// How to log in with SASL.
#[derive(Clone)]
pub enum SaslLogin {
    Password(PasswordLogin),
    /// OAUTHBEARER, with the access token in this file. It is read for each connection, so that the token can be renewed.
    TokenFile(PathBuf),
}

/// A SASL mechanism with a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SaslMechanism {
    Plain,
    ScramSha256,
    ScramSha512,
}

/// A user's credentials. As in Kafka, the password is not normalized.
#[derive(Clone)]
pub struct PasswordLogin {
    pub mechanism: SaslMechanism,
    pub user: String,
    pub password: String,
}
