//! The `[access.jwt]` section of the configuration.

use std::path::PathBuf;
use std::time::Duration;

use http::Uri;
use serde::{Deserialize, Serialize};
use weft_common::address::redact_url;
use weft_host::InvalidSetting;

const DEFAULT_PREFIX: &str = "jwt:";
/// The maximum of `leeway`.
const LEEWAY_MAX: Duration = Duration::from_secs(300);
/// The minimum of `keys_age_max`. Keys must outlive several refresh intervals.
const KEYS_AGE_MIN: Duration = Duration::from_secs(600);

/// Authentication with JSON Web Tokens (JWT) from an identity provider.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct JwtConfig {
    /// File or HTTPS URL of the JSON Web Key Set (JWKS) that verifies tokens. If empty, JWTs are not accepted.
    pub jwks: String,
    /// File with a bearer token to send to the JWKS URL, as Kubernetes requires. It is read again for each request.
    pub jwks_token_file: PathBuf,
    /// Value that a token's `iss` claim must have. Required if `jwks` is set.
    pub issuer: String,
    /// Value that a token's `aud` claim must contain. Required if `jwks` is set.
    pub audience: String,
    /// Claim that lists the caller's groups. Use dots for a nested claim, such as `realm_access.roles`.
    pub groups_claim: String,
    /// Clock skew allowed between the issuer and the nodes. At most 5 minutes.
    #[serde(with = "humantime_serde")]
    pub leeway: Duration,
    /// How long cached signing keys stay valid while the key set cannot be refreshed. At least 10 minutes.
    #[serde(with = "humantime_serde")]
    pub keys_age_max: Duration,
    /// PEM file of the CAs trusted for the JWKS URL. If empty, the system's trust store is used.
    pub tls_ca: PathBuf,
    /// Text that is put before the subjects and groups of this issuer's tokens, such as `partner:`. If empty, `jwt:`.
    pub prefix: String,
}

impl Default for JwtConfig {
    fn default() -> Self {
        JwtConfig {
            jwks: String::new(),
            jwks_token_file: PathBuf::new(),
            issuer: String::new(),
            audience: String::new(),
            groups_claim: "groups".into(),
            leeway: Duration::from_secs(30),
            keys_age_max: Duration::from_secs(12 * 3_600),
            tls_ca: PathBuf::new(),
            prefix: String::new(),
        }
    }
}

impl JwtConfig {
    /// Returns the prefix of this issuer's names. It is never empty, so its users cannot take the names of other credentials.
    pub(super) fn name_prefix(&self) -> &str {
        if self.prefix.is_empty() { DEFAULT_PREFIX } else { &self.prefix }
    }

    /// Returns `jwks` as a URL, or `None` if it is a file.
    pub(super) fn url(&self) -> Option<Uri> {
        self.jwks.contains("://").then(|| self.jwks.parse().ok()).flatten()
    }

    /// Validates the settings of the table with the key `table`.
    ///
    /// # Errors
    /// Returns the first invalid key and how to fix it.
    pub(crate) fn check(&self, table: &str) -> Result<(), InvalidSetting> {
        let is_on = !self.jwks.is_empty();
        for (key, value, remedy) in [
            ("issuer", &self.issuer, "the value of the tokens' `iss` claim"),
            (
                "audience",
                &self.audience,
                "a value of the tokens' `aud` claim, so that tokens for other applications are rejected",
            ),
        ] {
            if is_on && value.is_empty() {
                return Err(InvalidSetting::new(
                    format!("{table}.{key}"),
                    format!("is empty, but {table}.jwks is set: set it to {remedy}"),
                ));
            }
            if !is_on && !value.is_empty() {
                return Err(InvalidSetting::new(
                    format!("{table}.{key}"),
                    format!("is set, but {table}.jwks is empty: set it to the file or URL of the issuer's keys"),
                ));
            }
        }
        if self.jwks.contains("://") && !self.url().is_some_and(|url| is_safe(&url)) {
            return Err(InvalidSetting::new(
                format!("{table}.jwks"),
                format!(
                    "is {:?}: use a file or https://HOST/PATH; over plain HTTP an attacker could substitute the keys",
                    redact_url(&self.jwks)
                ),
            ));
        }
        if self.leeway > LEEWAY_MAX {
            return Err(InvalidSetting::new(
                format!("{table}.leeway"),
                format!("is {:?}; use at most 5m", self.leeway),
            ));
        }
        if self.keys_age_max < KEYS_AGE_MIN {
            return Err(InvalidSetting::new(
                format!("{table}.keys_age_max"),
                format!("is {:?}; use at least 10m", self.keys_age_max),
            ));
        }
        Ok(())
    }
}

/// Whether the URL is safe from tampering in transit: HTTPS, or HTTP to loopback.
fn is_safe(url: &Uri) -> bool {
    let host = url.host().unwrap_or_default();
    match url.scheme_str() {
        Some("https") => !host.is_empty(),
        Some("http") => ["localhost", "127.0.0.1", "[::1]"].contains(&host),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_unsafe_settings() {
        let good = JwtConfig {
            jwks: "https://id.shop.example/keys".into(),
            issuer: "https://id.shop.example".into(),
            audience: "weft".into(),
            ..JwtConfig::default()
        };
        assert_eq!((good.check("access.jwt"), JwtConfig::default().check("access.jwt")), (Ok(()), Ok(())));
        for (wrong, part) in [
            (JwtConfig { issuer: String::new(), ..good.clone() }, "access.jwt.issuer is empty"),
            (JwtConfig { audience: String::new(), ..good.clone() }, "access.jwt.audience is empty"),
            (JwtConfig { jwks: String::new(), ..good.clone() }, "access.jwt.jwks is empty"),
            (JwtConfig { jwks: "http://id.shop.example/?k=5ec2e7".into(), ..good.clone() }, "use a file or https://"),
            (JwtConfig { leeway: Duration::from_secs(3_600), ..good.clone() }, "access.jwt.leeway"),
            (JwtConfig { keys_age_max: Duration::from_secs(1), ..good.clone() }, "access.jwt.keys_age_max"),
        ] {
            let refused = wrong.check("access.jwt").expect_err(part).to_string();
            assert!(refused.contains(part) && !refused.contains("5ec2e7"), "{refused}");
        }
        let local = JwtConfig { jwks: "http://127.0.0.1:8080/keys".into(), ..good };
        assert_eq!(local.check("access.jwt"), Ok(()));
    }
}
