//! The keys of `[access.jwt]` in weft.toml.

use std::path::PathBuf;
use std::time::Duration;

use http::Uri;
use serde::{Deserialize, Serialize};
use weft_batch::shown_url;

/// The most that clocks may differ by.
const LEEWAY_MAX: Duration = Duration::from_secs(300);
/// Keys are looked at every few minutes: they must be good for longer.
const KEYS_AGE_MIN: Duration = Duration::from_secs(600);

/// Which JSON Web Tokens are believed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct JwtConfig {
    /// The keys that sign them, a JSON Web Key Set: a file, or a URL with https. Empty: no such tokens are taken.
    pub jwks: String,
    /// Who makes them: their `iss`.
    pub issuer: String,
    /// Whom they are for: in their `aud`.
    pub audience: String,
    /// The claim that has the groups of their holder. With dots it may be within others, as `realm_access.roles`.
    pub groups_claim: String,
    /// How far the clocks of issuer and nodes may be apart.
    #[serde(with = "humantime_serde")]
    pub leeway: Duration,
    /// How long the last keys count while newer ones cannot be had.
    #[serde(with = "humantime_serde")]
    pub keys_age_max: Duration,
    /// Who may have signed the certificate behind the URL, a PEM file; empty: whom this machine trusts.
    pub tls_ca: PathBuf,
}

impl Default for JwtConfig {
    fn default() -> Self {
        JwtConfig {
            jwks: String::new(),
            issuer: String::new(),
            audience: String::new(),
            groups_claim: "groups".into(),
            leeway: Duration::from_secs(30),
            keys_age_max: Duration::from_secs(12 * 3_600),
            tls_ca: PathBuf::new(),
        }
    }
}

impl JwtConfig {
    /// Where the keys are, if not in a file.
    pub(super) fn url(&self) -> Option<Uri> {
        self.jwks.contains("://").then(|| self.jwks.parse().ok()).flatten()
    }

    /// Checks ranges, and what must be there together.
    ///
    /// # Errors
    /// One sentence that names the key and what would be right.
    pub fn check(&self) -> Result<(), String> {
        let is_on = !self.jwks.is_empty();
        for (key, value, what) in [
            ("issuer", &self.issuer, "who makes the tokens, as their `iss` says it"),
            ("audience", &self.audience, "whom they are for, as their `aud` says it: else those for others would do"),
        ] {
            if is_on && value.is_empty() {
                return Err(format!("access.jwt.{key} is empty, and access.jwt.jwks is not: say {what}"));
            }
            if !is_on && !value.is_empty() {
                return Err(format!("access.jwt.{key} is set, and access.jwt.jwks is empty: name the issuer's keys"));
            }
        }
        if self.jwks.contains("://") && !self.url().is_some_and(|url| is_safe(&url)) {
            return Err(format!(
                "access.jwt.jwks is {:?}: use a file, or https://HOST/PATH; with http others on the way could send keys of their \
                 own",
                shown_url(&self.jwks)
            ));
        }
        if self.leeway > LEEWAY_MAX {
            return Err(format!("access.jwt.leeway is {:?}; use at most 5m", self.leeway));
        }
        if self.keys_age_max < KEYS_AGE_MIN {
            return Err(format!("access.jwt.keys_age_max is {:?}; use at least 10m", self.keys_age_max));
        }
        Ok(())
    }
}

/// Whether nobody on the way can change what comes from there.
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
    fn what_would_open_the_cluster_to_others_is_refused() {
        let good = JwtConfig {
            jwks: "https://id.shop.example/keys".into(),
            issuer: "https://id.shop.example".into(),
            audience: "weft".into(),
            ..JwtConfig::default()
        };
        assert_eq!((good.check(), JwtConfig::default().check()), (Ok(()), Ok(())));
        for (wrong, part) in [
            (JwtConfig { issuer: String::new(), ..good.clone() }, "access.jwt.issuer is empty"),
            (JwtConfig { audience: String::new(), ..good.clone() }, "access.jwt.audience is empty"),
            (JwtConfig { jwks: String::new(), ..good.clone() }, "access.jwt.jwks is empty"),
            (JwtConfig { jwks: "http://id.shop.example/?k=5ec2e7".into(), ..good.clone() }, "use a file, or https://"),
            (JwtConfig { leeway: Duration::from_secs(3_600), ..good.clone() }, "access.jwt.leeway"),
            (JwtConfig { keys_age_max: Duration::from_secs(1), ..good.clone() }, "access.jwt.keys_age_max"),
        ] {
            let refused = wrong.check().expect_err(part);
            assert!(refused.contains(part) && !refused.contains("5ec2e7"), "{refused}");
        }
        let local = JwtConfig { jwks: "http://127.0.0.1:8080/keys".into(), ..good };
        assert_eq!(local.check(), Ok(()));
    }
}
