//! JWTs from a mock identity provider, whose keys the nodes read from a file.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, weft};

use super::{REVOCATION_MAX, TTL, expect_rejected, outlived};
use crate::report::Report;

const ISSUER: &str = "https://id.shop.example";
/// Time for a grant to reach every node.
const CHANGED_MAX: Duration = Duration::from_secs(60);

/// The identity provider: its JWKS file and its signing key.
pub(crate) struct Provider {
    file: PathBuf,
    id: u8,
    key: Ed25519KeyPair,
}

impl Provider {
    /// Creates a provider whose JWKS file is in this directory.
    pub(crate) fn new(directory: &Path) -> Result<Provider> {
        let mut provider = Provider { file: directory.join("keys.json"), id: 1, key: pair(1)? };
        provider.sign_with(1)?;
        Ok(provider)
    }

    /// Returns the nodes' JWT settings as environment variables.
    pub(crate) fn variables(&self) -> Result<[(&str, &str); 4]> {
        Ok([
            ("WEFT_ACCESS__JWT__JWKS", self.file.to_str().context("the path is not UTF-8")?),
            ("WEFT_ACCESS__JWT__ISSUER", ISSUER),
            ("WEFT_ACCESS__JWT__AUDIENCE", "weft"),
            ("WEFT_ACCESS__JWT__LEEWAY", "0s"),
        ])
    }

    /// Switches to another signing key, and makes it the only key in the file.
    fn sign_with(&mut self, id: u8) -> Result<()> {
        (self.id, self.key) = (id, pair(id)?);
        let x = URL_SAFE_NO_PAD.encode(self.key.public_key());
        let set = json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "kid": id.to_string(), "x": x}]});
        std::fs::write(&self.file, set.to_string()).context("write the keys")
    }

    /// Returns a token for `dana`, a member of the readers' group, with these overrides of its header and claims.
    pub(crate) fn token(&self, header: Value, claims: Value, ttl: Duration) -> Result<String> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
        let exp = (now + ttl).as_secs_f64();
        let own = json!({"iss": ISSUER, "aud": "weft", "sub": "dana", "groups": ["Domain Readers"], "exp": exp});
        let [header, claims] =
            [(json!({"alg": "EdDSA", "kid": self.id.to_string()}), header), (own, claims)].map(|(mut all, changes)| {
                if let (Some(all), Value::Object(changes)) = (all.as_object_mut(), changes) {
                    all.extend(changes);
                }
                URL_SAFE_NO_PAD.encode(all.to_string())
            });
        let signature = URL_SAFE_NO_PAD.encode(self.key.sign(format!("{header}.{claims}").as_bytes()));
        Ok(format!("{header}.{claims}.{signature}"))
    }
}

fn pair(seed: u8) -> Result<Ed25519KeyPair> {
    Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).ok().context("32 bytes are a key")
}

/// Valid tokens get their roles' permissions, invalid ones are rejected with the reason, and keys rotate without a
/// restart.
pub(super) async fn check(
    provider: &mut Provider,
    cluster: &Cluster,
    admin_cli: &impl Fn(&[&str]) -> Result<String>,
    report: &mut Report,
) -> Result<()> {
    let nodes = cluster.addresses();
    let hour = Duration::from_secs(3_600);
    admin_cli(&["grant", "add", "reader", "group:jwt:Domain Readers"])?;
    let cli = |token: &str, args: &[&str]| weft(&[&["--server", &nodes[1], "--token", token], args].concat());
    let good = provider.token(json!({}), json!({}), hour)?;
    wait_until_accepted(|| cli(&good, &["topic", "list"])).await.context("a token of the provider")?;
    let publish = ["publish", "orders", "--data", "x"];
    expect_rejected(
        report,
        "a publish of a reader of the provider",
        cli(&good, &publish),
        "jwt:dana may not publish to",
    );
    for (header, claims, words) in [
        (json!({"alg": "none"}), json!({}), "its algorithm is not allowed"),
        (json!({"alg": "HS256"}), json!({}), "its algorithm is not allowed"),
        (json!({}), json!({"aud": "others"}), "it has the wrong audience"),
        (json!({}), json!({"exp": 1}), "it has expired"),
        (json!({}), json!({"nbf": 32_503_680_000_i64}), "it is not valid yet"),
    ] {
        let token = provider.token(header, claims, hour)?;
        expect_rejected(report, words, cli(&token, &["topic", "list"]), words);
    }
    let log = cluster.log(1)?;
    report.check(log.contains("rejected a JSON Web Token") && !log.contains("eyJ"), || {
        "the node's log has no reason, or a token".to_owned()
    });

    // A whole number of seconds, so that no rounding moves the expiry.
    let exp = (SystemTime::now().duration_since(UNIX_EPOCH)? + TTL).as_secs();
    let expiring = provider.token(json!({}), json!({"exp": exp}), TTL)?;
    let took = outlived(&nodes, &expiring, UNIX_EPOCH + Duration::from_secs(exp)).await?;
    report.within("expired_s", took, REVOCATION_MAX);

    provider.sign_with(2)?;
    let fresh = provider.token(json!({}), json!({}), hour)?;
    // `weft call` does not retry, so the node must wait for the new key before it looks at the request.
    let first = cli(&fresh, &["call", "shop.Unknown/Get", "--json"]).err().context("an unknown service responded")?;
    let first = first.to_string();
    ensure!(
        !first.contains("UNAUTHENTICATED") && !first.contains("NOT_READY"),
        "the first token of a new key is rejected"
    );
    cli(&fresh, &["topic", "list"]).context("a token by a new key")?;
    expect_rejected(
        report,
        "a token by a key that is gone",
        cli(&good, &["topic", "list"]),
        "its signing key is unknown",
    );
    Ok(())
}

/// Waits until the node accepts the command's token.
async fn wait_until_accepted(cli: impl Fn() -> Result<String>) -> Result<()> {
    let since = Instant::now();
    while let Err(why) = cli() {
        ensure!(since.elapsed() < CHANGED_MAX, "it is refused after {CHANGED_MAX:?}: {why:#}");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    Ok(())
}
