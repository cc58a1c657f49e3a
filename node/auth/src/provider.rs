//! The identity provider: periodic refresh of its keys, and a cache of verified tokens.

use std::collections::HashMap;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use sha2::{Digest, Sha256};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use weft_api::error;
use weft_cluster_base::caller::{Caller, Credential};
use weft_cluster_base::ids::Millis;
use weft_common::address::redact_url;
use weft_host::{BoxFuture, Host};
use weft_proto::v1::{Error, ErrorCode};

use super::config::JwtConfig;
use super::issuers::IssuerNames;
use super::jwks::{self, Key};
use super::jwt::{self, RejectReason, TokenRejection};
use super::key_source;
use super::pods::{BoundPod, PodLookup};

/// The interval between refreshes, and the shorter one after a failure.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum time between refreshes, so that tokens with invented key IDs cannot flood the provider.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(2);
/// Maximum time for which a request waits for a refresh.
const REFRESH_WAIT_MAX: Duration = Duration::from_secs(5);
/// Maximum number of requests that wait for a refresh. Further ones get `NOT_READY`.
const WAITING_MAX: usize = 1_024;
/// The maximum number of verified tokens in the cache. A full cache is cleared.
const CALLERS_MAX: usize = 10_000;
/// The minimum time between log lines about rejected tokens. Rejections in between are only counted.
const LOG_INTERVAL_MS: u64 = 1_000;

/// A callback that receives a token's expiry time, so that the caller's open streams can be closed then.
pub(crate) type CredentialExpiry = Arc<dyn Fn(Millis) + Send + Sync>;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RejectLabels {
    reason: RejectReason,
}

#[derive(Clone, Default)]
pub(crate) struct ProviderMetrics {
    refused: Family<RejectLabels, Counter>,
    failed: Counter,
}

/// Verifies JSON Web Tokens with the issuer's keys.
pub(crate) struct IdentityProvider {
    host: Arc<dyn Host>,
    config: JwtConfig,
    on_expiry: CredentialExpiry,
    key_set: Mutex<Option<Arc<CachedKeySet>>>,
    /// Notified when a token needs a key that this node lacks.
    missed: Notify,
    refreshes_started: AtomicU64,
    /// The number of finished refreshes, including failed ones. Each receiver is a waiting request.
    refreshes_finished: watch::Sender<u64>,
    last_logged_ms: AtomicI64,
    metrics: ProviderMetrics,
    /// The configuration key of `config`, for messages.
    table: String,
    names: IssuerNames,
    /// Set if the issuer is the Kubernetes cluster whose pods this node watches.
    pods: OnceLock<PodLookup>,
}

/// The most recently loaded keys.
struct CachedKeySet {
    keys: Vec<Key>,
    at: Instant,
    /// Verified callers, by the hash of their token. The cache is discarded with the keys, so a withdrawn key stops
    /// working.
    callers: Mutex<HashMap<[u8; 32], Caller>>,
}

impl IdentityProvider {
    pub(super) fn new(host: Arc<dyn Host>, config: JwtConfig, on_expiry: CredentialExpiry) -> IdentityProvider {
        IdentityProvider {
            host,
            config,
            on_expiry,
            key_set: Mutex::default(),
            missed: Notify::new(),
            refreshes_started: AtomicU64::new(0),
            refreshes_finished: watch::Sender::new(0),
            last_logged_ms: AtomicI64::new(0),
            metrics: ProviderMetrics::default(),
            table: "access.jwt".into(),
            names: IssuerNames::Except(Vec::new()),
            pods: OnceLock::new(),
        }
    }

    /// Makes this one of a node's providers.
    pub(super) fn among_others(self, table: String, names: IssuerNames, metrics: ProviderMetrics) -> IdentityProvider {
        IdentityProvider { metrics, table, names, ..self }
    }

    pub(super) fn issuer(&self) -> &str {
        &self.config.issuer
    }

    pub(super) fn watch_pods(&self, pods: &PodLookup) {
        if matches!(self.names, IssuerNames::Kubernetes) {
            self.pods.get_or_init(|| pods.clone());
        }
    }

    /// Returns the pod that `token` claims to be bound to, if this node watches the issuer's pods.
    pub(super) fn watched_pod(&self, token: &str) -> Option<BoundPod> {
        self.pods.get()?;
        BoundPod::of(token)
    }

    /// Whether `token` claims to be of a pod of this cluster. The issuer's name can change, and other clusters can share its keys.
    pub(super) fn is_of_existing_pod(&self, token: &str) -> bool {
        self.pods.get().is_some_and(|pods| BoundPod::of(token).is_some_and(|pod| pod.exists(pods)))
    }

    /// Fails with `UNAUTHENTICATED` if the pod has been deleted.
    pub(super) fn check_pod(&self, pod: &BoundPod) -> Result<(), Error> {
        let now = self.host.wall();
        if self.pods.get().is_some_and(|pods| pod.is_deleted(pods, now)) {
            return Err(self.reject(TokenRejection(RejectReason::Pod, RejectReason::Pod.text().into()), now));
        }
        Ok(())
    }

    /// Loads the keys if they are in a file, which must have a usable one.
    pub(super) async fn load_file(&self) -> Result<(), String> {
        if self.config.url().is_none() {
            let keys = self.load().await?;
            jwks::check_usable(&keys).map_err(|reason| self.failure(&reason))?;
            self.set_keys(keys, Instant::now());
        }
        Ok(())
    }

    /// Registers the metrics.
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register(
            "weft_access_jwt_refused",
            "Number of JSON Web Tokens rejected, by reason",
            self.metrics.refused.clone(),
        );
        registry.register(
            "weft_access_jwks_failures",
            "Number of failed attempts to load the key set in access.jwt.jwks",
            self.metrics.failed.clone(),
        );
    }

    pub(super) async fn refresh_loop(self: Arc<Self>, reload: Arc<Notify>) {
        loop {
            let number = self.refreshes_started.fetch_add(1, Ordering::SeqCst) + 1;
            let pause = match self.load().await {
                Ok(keys) => {
                    if keys.is_empty() && self.current().is_none_or(|known| !known.keys.is_empty()) {
                        tracing::warn!("the JSON Web Key Set has no signature key; rejecting all JSON Web Tokens");
                    }
                    self.set_keys(keys, Instant::now());
                    REFRESH_INTERVAL
                }
                Err(why) => {
                    self.metrics.failed.inc();
                    tracing::warn!(why, "cannot refresh the JSON Web Key Set; keeping the previous keys");
                    RETRY_INTERVAL
                }
            };
            self.refreshes_finished.send_replace(number);
            // A provider may sign with a new key as soon as it publishes it.
            let missed = async {
                sleep(REFRESH_INTERVAL_MIN).await;
                self.missed.notified().await;
            };
            tokio::select! {
                () = sleep(pause) => {}
                () = reload.notified() => {}
                () = missed => {}
            }
        }
    }

    async fn load(&self) -> Result<Vec<Key>, String> {
        let keys = key_source::read(&self.host, &self.config).await.and_then(|set| jwks::read(&set));
        keys.map_err(|reason| self.failure(&reason))
    }

    fn failure(&self, reason: &str) -> String {
        format!("{}.jwks: {}: {reason}", self.table, redact_url(&self.config.jwks))
    }

    /// The keys, unless they are older than `keys_age_max`.
    fn current(&self) -> Option<Arc<CachedKeySet>> {
        self.key_set.lock().clone().filter(|known| known.at.elapsed() < self.config.keys_age_max)
    }

    /// Returns whether `token` needs a key that this node lacks.
    pub(super) fn lacks_key(&self, token: &str) -> bool {
        jwt::lacks_key(token, self.current().as_ref().map_or(&[][..], |known| &known.keys))
    }

    /// If `token` needs a key that this node lacks, requests a refresh and returns a future that waits for it.
    pub(super) fn refresh_for(&self, token: &str) -> Option<BoxFuture<'static, ()>> {
        if !self.lacks_key(token) || self.refreshes_finished.receiver_count() >= WAITING_MAX {
            return None;
        }
        // A refresh that is already running may have been answered before the key was published.
        let started = self.refreshes_started.load(Ordering::SeqCst);
        let mut finished = self.refreshes_finished.subscribe();
        self.missed.notify_one();
        Some(Box::pin(async move {
            // After a timeout, `caller` reports that the keys are unavailable.
            let _ = timeout(REFRESH_WAIT_MAX, finished.wait_for(|finished| *finished > started)).await;
        }))
    }

    /// Replaces the keys, and clears the cache of verified tokens.
    pub(super) fn set_keys(&self, keys: Vec<Key>, at: Instant) {
        *self.key_set.lock() = Some(Arc::new(CachedKeySet { keys, at, callers: Mutex::default() }));
    }

    /// Whether `token` claims to be from this provider. The signature is not verified.
    pub(super) fn is_claimed_issuer(&self, token: &str) -> bool {
        jwt::claims_issuer(token, &self.config.issuer) || self.is_of_existing_pod(token)
    }

    /// Whether `token` claims to be meant for Weft. The signature is not verified.
    pub(super) fn is_claimed_audience(&self, token: &str) -> bool {
        jwt::claims_audience(token, &self.config.audience)
    }

    /// Returns whether a token that is meant for a service is valid for its own audience. A rejection is neither logged nor counted.
    pub(super) fn verifies(&self, token: &str) -> bool {
        if self.lacks_key(token) && self.is_claimed_issuer(token) {
            self.missed.notify_one();
        }
        let audience = jwt::claimed_audiences(token).pop().unwrap_or_default();
        let config = JwtConfig { audience, ..self.config_for(token) };
        self.current().is_some_and(|known| jwt::verify(token, &known.keys, &config, self.host.wall()).is_ok())
    }

    /// Returns the settings that `token` must match.
    fn config_for(&self, token: &str) -> JwtConfig {
        match jwt::claimed_issuer(token) {
            Some(issuer) if self.is_of_existing_pod(token) => JwtConfig { issuer, ..self.config.clone() },
            _ => self.config.clone(),
        }
    }

    /// Returns the caller that a token identifies.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` if the token is invalid. `NOT_READY` if the keys are missing or too old.
    pub(super) fn caller(&self, token: &str) -> Result<Caller, Error> {
        let caller = self.verified_caller(token)?;
        if let Some(pod) = self.watched_pod(token) {
            self.check_pod(&pod)?;
        }
        Ok(caller)
    }

    fn verified_caller(&self, token: &str) -> Result<Caller, Error> {
        let known = self.current().ok_or_else(|| {
            let message =
                format!("the token cannot be verified: this node cannot load the issuer's keys ({}.jwks)", self.table);
            error(ErrorCode::NotReady, message)
        })?;
        let hash: [u8; 32] = Sha256::digest(token.as_bytes()).into();
        let now = self.host.wall();
        let is_good = |caller: &&Caller| matches!(&caller.credential, Credential::Claims(claims) if claims.until > now);
        if let Some(caller) = known.callers.lock().get(&hash).filter(is_good) {
            return Ok(caller.clone());
        }
        let verified = jwt::verify(token, &known.keys, &self.config_for(token), now);
        let caller = match verified.and_then(|caller| self.names.apply(self.config.name_prefix(), caller)) {
            Ok(caller) => caller,
            // Clients discard a token after `UNAUTHENTICATED`, so only a fresh key set may reject it.
            Err(TokenRejection(RejectReason::Key, _)) if known.at.elapsed() >= REFRESH_INTERVAL_MIN => {
                self.missed.notify_one();
                let message = format!(
                    "the token cannot be verified yet: its signing key is unknown, and this node has not \
                               been able to refresh the issuer's keys ({}.jwks)",
                    self.table
                );
                return Err(error(ErrorCode::NotReady, message));
            }
            Err(refused) => return Err(self.reject(refused, now)),
        };
        if let Credential::Claims(claims) = &caller.credential {
            (self.on_expiry)(claims.until);
        }
        let mut callers = known.callers.lock();
        if callers.len() >= CALLERS_MAX {
            callers.clear();
        }
        callers.insert(hash, caller.clone());
        Ok(caller)
    }

    fn reject(&self, TokenRejection(fault, why): TokenRejection, Millis(now): Millis) -> Error {
        self.metrics.refused.get_or_create(&RejectLabels { reason: fault }).inc();
        if fault == RejectReason::Key {
            self.missed.notify_one();
        }
        let last_logged = self.last_logged_ms.load(Ordering::Relaxed);
        if now.abs_diff(last_logged) >= LOG_INTERVAL_MS {
            self.last_logged_ms.store(now, Ordering::Relaxed);
            tracing::warn!(
                why,
                issuer = self.table,
                "rejected a JSON Web Token; at most one rejection per second is logged"
            );
        }
        error(ErrorCode::Unauthenticated, format!("the token was rejected: {}", fault.text()))
    }
}

#[cfg(test)]
mod refresh_tests;

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weft_host::testing::{MemoryDisk, TestHost};

    use super::super::jwt::tests::{Issuer, claims, config};
    use super::*;
    use crate::{AccessConfig, AccessMode, IdentityProviders};

    #[tokio::test(start_paused = true)]
    async fn cached_keys_are_valid_until_keys_age_max() {
        let host = TestHost::new(MemoryDisk::default(), 1);
        let ends: Arc<Mutex<Vec<Millis>>> = Arc::default();
        let noted = ends.clone();
        let now = host.wall().0 / 1_000;
        let provider = IdentityProvider::new(host, config(), Arc::new(move |end| noted.lock().push(end)));
        let issuer = Issuer::new(1);
        let token = issuer.token(&claims(json!({"exp": now + 1_000_000})));
        assert_eq!(provider.caller(&token).expect_err("no keys yet").code(), ErrorCode::NotReady);
        provider.set_keys(issuer.keys(), Instant::now());
        for _ in 0..2 {
            assert_eq!(&*provider.caller(&token).expect("it is good").principal, "jwt:alice");
        }
        assert_eq!(*ends.lock(), [Millis((now + 1_000_000 + 30) * 1_000)], "the second call uses the cache");
        let refused = provider.caller(&Issuer::new(2).token(&claims(json!({})))).expect_err("another key signed it");
        assert_eq!(refused.message, "the token was rejected: its signature is invalid");
        tokio::time::advance(config().keys_age_max).await;
        assert_eq!(provider.caller(&token).expect_err("the keys are too old").code(), ErrorCode::NotReady);
        provider.set_keys(Issuer::new(2).keys(), Instant::now());
        assert_eq!(provider.caller(&token).expect_err("its key is gone").code(), ErrorCode::Unauthenticated);
    }

    #[tokio::test]
    async fn token_for_another_audience_is_left_for_the_service() {
        let host = TestHost::new(MemoryDisk::default(), 1);
        let exp = host.wall().0 / 1_000 + 600;
        let provider = IdentityProvider::new(host, config(), Arc::new(|_| {}));
        let issuer = Issuer::new(1);
        provider.set_keys(issuer.keys(), Instant::now());
        let access = crate::Authenticator::for_alice(&crate::Token::write(1, &[7; 32]));
        let access = access.with(IdentityProviders([Arc::new(provider)].into()), crate::AuditLog::default());
        let authenticate = |audience, certified: &str| {
            let token = issuer.token(&claims(json!({"exp": exp, "sub": "customer", "aud": audience})));
            let value = format!("Bearer {token}").parse().expect("a valid header");
            let mut headers = http::HeaderMap::from_iter([(http::header::AUTHORIZATION, value)]);
            let caller = access.authenticate_request(&mut headers, Some(&certified.into()), ([127, 0, 0, 1], 1).into());
            caller.map(|caller| (caller.principal.to_string(), headers.len())).map_err(|error| error.message)
        };
        assert_eq!(authenticate(json!("shop"), "alice"), Ok(("alice".into(), 1)));
        assert_eq!(authenticate(json!(["shop", "weft"]), "alice"), Ok(("jwt:customer".into(), 0)));
        assert!(authenticate(json!("shop"), "nobody").is_err_and(|message| message.contains("wrong audience")));
    }

    #[tokio::test]
    async fn load_error_hides_url_credentials() {
        let host: Arc<dyn Host> = TestHost::new(MemoryDisk::default(), 1);
        let config = JwtConfig { jwks: "http://me:5ec2e7@127.0.0.1:1/keys?key=5ec2e7".into(), ..config() };
        let provider = IdentityProvider::new(host, config, Arc::new(|_| {}));
        let why = provider.load().await.expect_err("the URL is unreachable");
        assert!(why.starts_with("access.jwt.jwks: http://") && why.contains("127.0.0.1:1/keys"), "{why}");
        assert!(!why.contains("5ec2e7"), "{why}");
    }

    #[tokio::test]
    async fn missing_key_file_fails_startup() {
        let host: Arc<dyn Host> = TestHost::new(MemoryDisk::default(), 1);
        let config = AccessConfig { mode: AccessMode::Enforce, jwt: config(), ..AccessConfig::default() };
        let tasks = weft_host::Tasks::new(host.clone());
        let started = IdentityProviders::start(&host, &config, Arc::new(|_| {}), Arc::default(), &tasks).await;
        let why = started.map(drop).expect_err("there is no file");
        assert!(why.starts_with("access.jwt.jwks: keys.json: "), "{why}");
    }
}
