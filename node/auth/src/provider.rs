//! The identity provider: periodic refresh of its keys, and a cache of verified tokens.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use sha2::{Digest, Sha256};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use weft_api::error;
use weft_batch::shown_url;
use weft_cluster::caller::{Caller, Proof};
use weft_cluster::ids::Millis;
use weft_host::{Host, Tasks};
use weft_proto::v1::{Error, ErrorCode};

use super::config::JwtConfig;
use super::jwks::{self, Key};
use super::jwt::{self, Fault, Refused};
use super::key_source;
use super::{AccessConfig, AccessMode};

/// How often the keys are looked at, and how soon again if they could not be had.
const LOOK_EVERY: Duration = Duration::from_secs(60);
const AGAIN_AFTER: Duration = Duration::from_secs(10);
/// Tokens that are remembered: their signatures are not checked again. With more, all are forgotten.
const CALLERS_MAX: usize = 10_000;
/// Between two lines in the log on tokens that are refused: others are counted alone.
const TOLD_EVERY_MS: u64 = 1_000;

/// Is told when the proof of a caller ends, so that what it has opened ends, too.
pub(crate) type CredentialExpiry = Arc<dyn Fn(Millis) + Send + Sync>;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Why {
    reason: Fault,
}

/// Verifies JSON Web Tokens with the issuer's keys.
pub struct IdentityProvider {
    host: Arc<dyn Host>,
    config: JwtConfig,
    ending: CredentialExpiry,
    known: Mutex<Option<Arc<Known>>>,
    /// A token names a key that is not here.
    missed: Notify,
    told_ms: AtomicI64,
    refused: Family<Why, Counter>,
    failed: Counter,
}

/// The keys as they were last had.
struct Known {
    keys: Vec<Key>,
    at: Instant,
    /// By the hashes of their tokens. They go with the keys that have signed them.
    callers: Mutex<HashMap<[u8; 32], Caller>>,
}

impl IdentityProvider {
    /// Starts refreshing the keys, every minute and on each `reload`. Returns `None` if no provider is configured or access
    /// control is off.
    ///
    /// # Errors
    /// Returns a message if the key file is unreadable or has no usable key. An unreachable URL is not an error: tokens are
    /// rejected until it responds.
    pub async fn start(
        host: &Arc<dyn Host>,
        config: &AccessConfig,
        ending: CredentialExpiry,
        reload: Arc<Notify>,
        tasks: &Tasks,
    ) -> Result<Option<Arc<IdentityProvider>>, String> {
        let AccessConfig { mode, jwt: config, .. } = config;
        if config.jwks.is_empty() || *mode == AccessMode::Off {
            return Ok(None);
        }
        let provider = Arc::new(IdentityProvider::new(host.clone(), config.clone(), ending));
        if config.url().is_none() {
            provider.look().await?;
        }
        tasks.spawn("keys of JSON Web Tokens", provider.clone().follow(reload));
        Ok(Some(provider))
    }

    pub(super) fn new(host: Arc<dyn Host>, config: JwtConfig, ending: CredentialExpiry) -> IdentityProvider {
        IdentityProvider {
            host,
            config,
            ending,
            known: Mutex::default(),
            missed: Notify::new(),
            told_ms: AtomicI64::new(0),
            refused: Family::default(),
            failed: Counter::default(),
        }
    }

    /// Registers the metrics.
    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "weft_access_jwt_refused",
            "Number of JSON Web Tokens rejected, by reason",
            self.refused.clone(),
        );
        registry.register(
            "weft_access_jwks_failures",
            "Number of failed attempts to load the key set in access.jwt.jwks",
            self.failed.clone(),
        );
    }

    async fn follow(self: Arc<Self>, reload: Arc<Notify>) {
        loop {
            let pause = match self.look().await {
                Ok(()) => LOOK_EVERY,
                Err(why) => {
                    self.failed.inc();
                    tracing::warn!(why, "cannot refresh the JSON Web Key Set; keeping the previous keys");
                    AGAIN_AFTER
                }
            };
            // A provider that has new keys may use them at once. Whoever makes up names of keys causes no more than this.
            let missed = async {
                sleep(AGAIN_AFTER).await;
                self.missed.notified().await;
            };
            tokio::select! {
                () = sleep(pause) => {}
                () = reload.notified() => {}
                () = missed => {}
            }
        }
    }

    /// Has the keys anew.
    async fn look(&self) -> Result<(), String> {
        let at = Instant::now();
        let had = key_source::read(&self.host, &self.config).await.and_then(|set| jwks::read(&set));
        let failed = |why: String| format!("access.jwt.jwks: {}: {why}", shown_url(&self.config.jwks));
        self.believe(had.map_err(failed)?, at);
        Ok(())
    }

    /// From now on these keys count.
    pub(super) fn believe(&self, keys: Vec<Key>, at: Instant) {
        *self.known.lock() = Some(Arc::new(Known { keys, at, callers: Mutex::default() }));
    }

    /// Whether a text is a token of this provider, by its own words.
    pub(super) fn is_its(&self, token: &str) -> bool {
        jwt::is_of(token, &self.config.issuer)
    }

    /// Who shows a token.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, with what is wrong with it. `NOT_READY`: there are no keys that are new enough.
    pub(super) fn caller(&self, token: &str) -> Result<Caller, Error> {
        let known = self.known.lock().clone().filter(|known| known.at.elapsed() < self.config.keys_age_max);
        let known = known.ok_or_else(|| {
            let message = "the token cannot be verified: this node cannot load the issuer's keys (access.jwt.jwks)";
            error(ErrorCode::NotReady, message)
        })?;
        let (hash, now): ([u8; 32], _) = (Sha256::digest(token.as_bytes()).into(), self.host.wall());
        let is_good = |caller: &&Caller| matches!(&caller.proof, Proof::Claims(claims) if claims.until > now);
        if let Some(caller) = known.callers.lock().get(&hash).filter(is_good) {
            return Ok(caller.clone());
        }
        let caller = jwt::holder(token, &known.keys, &self.config, now).map_err(|refused| self.refuse(refused, now))?;
        if let Proof::Claims(claims) = &caller.proof {
            (self.ending)(claims.until);
        }
        let mut callers = known.callers.lock();
        if callers.len() >= CALLERS_MAX {
            callers.clear();
        }
        callers.insert(hash, caller.clone());
        Ok(caller)
    }

    fn refuse(&self, Refused(fault, why): Refused, Millis(now): Millis) -> Error {
        self.refused.get_or_create(&Why { reason: fault }).inc();
        if fault == Fault::Key {
            self.missed.notify_one();
        }
        let told = self.told_ms.load(Ordering::Relaxed);
        if now.abs_diff(told) >= TOLD_EVERY_MS {
            self.told_ms.store(now, Ordering::Relaxed);
            tracing::warn!(why, "rejected a JSON Web Token; at most one rejection per second is logged");
        }
        error(ErrorCode::Unauthenticated, format!("the token was rejected: {}", fault.text()))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weft_host::testing::{MemoryDisk, TestHost};

    use super::super::jwt::tests::{Issuer, claims, config};
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_last_keys_count_for_a_while() {
        let host = TestHost::new(MemoryDisk::default(), 1);
        let ends: Arc<Mutex<Vec<Millis>>> = Arc::default();
        let noted = ends.clone();
        let now = host.wall().0 / 1_000;
        let provider = IdentityProvider::new(host, config(), Arc::new(move |end| noted.lock().push(end)));
        let issuer = Issuer::new(1);
        let token = issuer.token(&claims(json!({"exp": now + 1_000_000})));
        assert_eq!(provider.caller(&token).expect_err("no keys yet").code(), ErrorCode::NotReady);
        provider.believe(issuer.keys(), Instant::now());
        for _ in 0..2 {
            assert_eq!(&*provider.caller(&token).expect("it is good").principal, "alice");
        }
        assert_eq!(*ends.lock(), [Millis((now + 1_000_000 + 30) * 1_000)], "the second time it is remembered");
        let refused = provider.caller(&Issuer::new(2).token(&claims(json!({})))).expect_err("of somebody else");
        assert_eq!(refused.message, "the token was rejected: its signature is invalid");
        tokio::time::advance(config().keys_age_max).await;
        assert_eq!(provider.caller(&token).expect_err("the keys are too old").code(), ErrorCode::NotReady);
        provider.believe(Issuer::new(2).keys(), Instant::now());
        assert_eq!(provider.caller(&token).expect_err("its key is gone").code(), ErrorCode::Unauthenticated);
    }

    #[tokio::test]
    async fn what_is_said_of_the_keys_url_lets_nobody_in() {
        let host: Arc<dyn Host> = TestHost::new(MemoryDisk::default(), 1);
        let config = JwtConfig { jwks: "http://me:5ec2e7@127.0.0.1:1/keys?key=5ec2e7".into(), ..config() };
        let provider = IdentityProvider::new(host, config, Arc::new(|_| {}));
        let why = provider.look().await.expect_err("nobody is there");
        assert!(why.starts_with("access.jwt.jwks: http://") && why.contains("127.0.0.1:1/keys"), "{why}");
        assert!(!why.contains("5ec2e7"), "{why}");
    }

    #[tokio::test]
    async fn a_file_without_keys_keeps_a_node_from_its_start() {
        let host: Arc<dyn Host> = TestHost::new(MemoryDisk::default(), 1);
        let config = AccessConfig { mode: AccessMode::Enforce, jwt: config(), ..AccessConfig::default() };
        let tasks = Tasks::new(host.clone());
        let started = IdentityProvider::start(&host, &config, Arc::new(|_| {}), Arc::default(), &tasks).await;
        let why = started.map(drop).expect_err("there is no file");
        assert!(why.starts_with("access.jwt.jwks: keys.json: "), "{why}");
    }
}
