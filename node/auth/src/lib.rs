//! Authentication by Weft token, client certificate, JSON Web Token, [`scram`] or password.
//!
//! Frontends pass a request's credentials to [`Authenticator`], which returns the `Caller`. Weft tokens are looked up
//! in the `ClusterView`, and JSON Web Tokens are delegated to [`IdentityProviders`]. [`AuditLog`] records denials and
//! administrative changes. Authorization is in `weft_cluster_registry::access`.
//!
//! Except for [`PasswordVerifier`], authentication is synchronous and does no I/O, so it runs on the request's thread. One task
//! refreshes the identity provider's keys. A frontend awaits [`Authenticator::pending_refresh`] first, in case the node is starting or a
//! token is signed with a new key.
//!
//! Invariants:
//!
//! - A token takes precedence over a certificate. An invalid token is an error, and never falls back to an anonymous
//!   caller.
//! - Weft's tokens are removed from a request's headers, so services never receive them. With access control enforced, so are
//!   JSON Web Tokens for this node.
//! - No client credential can name a node, a handler or a group, and only Weft's tokens can name `admin`.
//! - If the provider's keys are unavailable, the error is `NOT_READY`, because clients discard a token after
//!   `UNAUTHENTICATED`.

mod audit;
mod config;
mod issuers;
mod jwks;
mod jwt;
mod key_source;
mod passwords;
mod pods;
mod provider;
pub mod scram;
mod session;
mod startup;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use weft_api::error;
use weft_cluster_base::caller::{Caller, Credential};
use weft_cluster_base::connections::{Connection, Connections};
use weft_cluster_base::ids::Millis;
use weft_cluster_registry::access::{self, MetadataScope, Token, is_token};
use weft_cluster_registry::registry::{ADMIN, check_principal, names};
use weft_cluster_registry::view::ClusterView;
use weft_host::{BoxFuture, Disk, Host, InvalidSetting};
use weft_proto::internal::v1::TokenRecord;
use weft_proto::v1::{Error, ErrorCode, SavedUser};

pub use audit::{AuditLog, AuditRecord, is_refusal};
use config::JwtConfig;
pub use issuers::IdentityProviders;
pub use jwt::{claimed_audiences, claimed_subject, unverified_claim};
pub use passwords::{PasswordError, PasswordVerifier};
pub use pods::PodLookup;
pub use session::AgentIdentity;

/// An alternative header for the token, for calls to services that use `authorization` themselves.
pub const TOKEN: &str = "weft-token";
const TOKEN_HEADER: HeaderName = HeaderName::from_static(TOKEN);

/// The maximum number of bytes read from the admin token file.
const FILE_BYTES_MAX: u64 = 4 << 10;

/// The `[access]` section of the configuration: access control.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AccessConfig {
    /// Whether access control is enforced. Once a core node has enforced it, every node does from its next start,
    /// until an administrator runs `weft cluster access off`.
    pub mode: AccessMode,
    /// File with a token from `weft token generate`. A client that presents this token is `admin` and has all permissions. If
    /// empty, there is no such token.
    pub admin_token_file: PathBuf,
    /// Topic in the `default` namespace for the audit log: denied requests and administrative changes. Clients cannot publish
    /// to it. If empty, there is no audit log.
    pub audit_topic: String,
    /// Whether pods of the Kubernetes cluster that this node runs in can authenticate with ServiceAccount tokens for the audience `weft`.
    pub service_accounts: bool,
    /// Further identity providers.
    pub issuers: Vec<JwtConfig>,
    /// JSON Web Tokens of an identity provider.
    pub jwt: JwtConfig,
}

impl AccessConfig {
    /// Validates the settings.
    ///
    /// # Errors
    /// Returns a message that names the first invalid key and how to fix it.
    pub fn check(&self) -> Result<(), InvalidSetting> {
        if !self.audit_topic.is_empty() {
            names::check("topic", &self.audit_topic)
                .map_err(|reason| InvalidSetting::with_colon("access.audit_topic", reason))?;
            if self.audit_topic.ends_with(".parked") {
                return Err(InvalidSetting::new(
                    "access.audit_topic",
                    "ends in .parked, which is reserved for dead-letter topics: use another name",
                ));
            }
        }
        self.jwt.check("access.jwt")?;
        self.check_issuers()
    }
}

/// The access control mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AccessMode {
    /// Every client can do everything.
    #[default]
    Off,
    /// Clients must authenticate and can do only what their roles permit.
    Enforce,
}

/// The reason why a file that `[access]` names cannot be used. The message names the file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct AccessFileError(String);

/// Reads `access.admin_token_file` as a registry record. Returns `None` if the path is empty.
///
/// # Errors
/// Returns a message that names the file if it is unreadable or contains no token.
pub fn read_admin_token(disk: &dyn Disk, file: &Path) -> Result<Option<TokenRecord>, AccessFileError> {
    if file.as_os_str().is_empty() {
        return Ok(None);
    }
    let file_error = |why: String| AccessFileError(format!("access.admin_token_file: {}: {why}", file.display()));
    let text = key_source::file_text(disk, file, FILE_BYTES_MAX).map_err(file_error)?;
    let text = weft_common::text::decode(&text).map_err(|error| file_error(error.to_string()))?;
    let token = Token::read(text.trim());
    let none = || file_error("the file does not contain a token; create one with `weft token generate`".into());
    Ok(Some(token.ok_or_else(none)?.record(ADMIN.to_owned(), Vec::new())))
}

/// Validates each issuer's key set if it is a file, or else the token file. Does nothing if access control is off.
///
/// # Errors
/// Returns a message that names the file if it is unreadable or has no usable key or token.
pub fn check_keys(disk: &dyn Disk, config: &AccessConfig) -> Result<(), AccessFileError> {
    for (table, issuer) in config.configured_issuers().filter(|_| config.mode == AccessMode::Enforce) {
        if issuer.url().is_some() {
            let checked = key_source::authorization(disk, &issuer.jwks_token_file);
            checked.map_err(|why| AccessFileError(format!("{table}.{why}")))?;
        } else {
            let set = key_source::file_text(disk, Path::new(&issuer.jwks), key_source::BYTES_MAX as u64);
            let checked = set.and_then(|set| jwks::check_usable(&jwks::read(&set)?));
            checked.map_err(|why| AccessFileError(format!("{table}.jwks: {}: {why}", issuer.jwks)))?;
        }
    }
    Ok(())
}

/// Returns the token of an `Authorization: Bearer` header.
fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    bearer_in(headers.get(AUTHORIZATION)?)
}

fn bearer_in(value: &HeaderValue) -> Option<&str> {
    let (scheme, token) = value.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// Removes Weft's tokens from a request, so that the service it is proxied to cannot use them.
pub fn remove_tokens(headers: &mut HeaderMap) {
    headers.remove(TOKEN_HEADER);
    if headers.get_all(AUTHORIZATION).iter().filter_map(bearer_in).any(is_token) {
        headers.remove(AUTHORIZATION);
    }
}

/// Identifies callers by their credentials. Cheap to clone.
#[derive(Clone)]
pub struct Authenticator {
    view: watch::Receiver<Arc<ClusterView>>,
    providers: IdentityProviders,
    audit: AuditLog,
    connections: Connections,
    startup: Option<startup::StartupGate>,
}

impl Authenticator {
    /// Creates an authenticator that looks tokens up in `view`.
    pub fn new(view: watch::Receiver<Arc<ClusterView>>) -> Authenticator {
        let connections = Connections::default();
        Authenticator {
            view,
            providers: IdentityProviders::default(),
            audit: AuditLog::default(),
            connections,
            startup: None,
        }
    }

    /// Also accepts the tokens of `providers`, and records failed authentication in `audit`.
    pub fn with(self, providers: IdentityProviders, audit: AuditLog) -> Authenticator {
        Authenticator { providers, audit, ..self }
    }

    /// Treats the registry as outdated until `has_caught_up` is true.
    pub fn starting_until(self, has_caught_up: watch::Receiver<bool>) -> Authenticator {
        Authenticator { startup: Some(startup::StartupGate::new(has_caught_up)), ..self }
    }

    /// From now on, rejects the tokens of deleted pods, and accepts those of existing pods under any name of their cluster's issuer.
    pub fn watch_pods(&self, pods: &PodLookup) {
        self.providers.0.iter().for_each(|provider| provider.watch_pods(pods));
    }

    /// Creates a test authenticator with access control off.
    #[cfg(any(test, feature = "testing"))]
    pub fn off() -> Authenticator {
        Authenticator::with_view(ClusterView::empty(weft_cluster_base::ids::NodeId(1)))
    }

    #[cfg(any(test, feature = "testing"))]
    fn with_view(view: ClusterView) -> Authenticator {
        Authenticator::new(watch::channel(Arc::new(view)).1)
    }

    /// Creates a test authenticator that enforces access control and accepts `token` for the administrator `alice`.
    #[cfg(any(test, feature = "testing"))]
    pub fn for_alice(token: &str) -> Authenticator {
        use weft_proto::internal::v1::RegistryState;
        let tokens = vec![Token::read(token).expect("the token is well-formed").record("alice".into(), vec![])];
        let grants = vec![weft_proto::v1::Grant { role: ADMIN.into(), to: "alice".into() }];
        let state = RegistryState { tokens, grants, ..RegistryState::default() };
        let registry = Arc::new(weft_cluster_registry::registry::State::from_proto(state).expect("a good state"));
        let view = ClusterView::empty(weft_cluster_base::ids::NodeId(1));
        Authenticator::with_view(ClusterView { registry, enforces_access: true, ..view })
    }

    /// Returns a future to await before [`Authenticator::caller`] if the node is starting, or lacks the key that signed `token`.
    ///
    /// The future resolves when the registry and the identity provider's keys have been refreshed, or after a few seconds. Without
    /// it, a token that needs them gets `NOT_READY`.
    pub fn pending_refresh(&self, token: Option<&str>) -> Option<BoxFuture<'static, ()>> {
        self.with_startup(token.is_some(), self.key_refresh(token))
    }

    /// Like [`Authenticator::pending_refresh`], for the token that [`Authenticator::authenticate_request`] will use.
    pub fn pending_refresh_for_request(&self, headers: &HeaderMap) -> Option<BoxFuture<'static, ()>> {
        let has_token = headers.contains_key(TOKEN_HEADER) || bearer_token(headers).is_some_and(is_token);
        self.with_startup(has_token, self.key_refresh_for_request(headers))
    }

    fn with_startup(&self, has_token: bool, keys: Option<BoxFuture<'static, ()>>) -> Option<BoxFuture<'static, ()>> {
        // A starting node may not know yet that its cluster enforces access, and would ignore the token.
        if !has_token && !self.is_enforced() {
            return keys;
        }
        let Some(registry) = self.startup.as_ref().and_then(startup::StartupGate::wait) else { return keys };
        Some(Box::pin(async move {
            if let Some(keys) = keys {
                keys.await;
            }
            registry.await;
        }))
    }

    fn key_refresh(&self, token: Option<&str>) -> Option<BoxFuture<'static, ()>> {
        let token = token.filter(|_| self.is_enforced())?;
        self.providers.of(token)?.refresh_for(token)
    }

    fn key_refresh_for_request(&self, headers: &HeaderMap) -> Option<BoxFuture<'static, ()>> {
        if self.providers.0.is_empty() || !self.is_enforced() {
            return None;
        }
        if let Some(token) = headers.get(TOKEN_HEADER) {
            return self.key_refresh(token.to_str().ok());
        }
        let token = bearer_token(headers)?;
        self.providers
            .of(token)
            .filter(|provider| provider.lacks_key(token) && provider.is_claimed_issuer(token))?
            .refresh_for(token)
    }

    /// Authenticates an HTTP or gRPC request. `certified` is the name in the connection's client certificate.
    ///
    /// A token meant for this node is removed from `headers`, so that proxied services do not receive it. If access control is
    /// off, the caller is anonymous.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` if the token is invalid. `NOT_READY` if the identity provider's keys are unavailable.
    pub fn authenticate_request(
        &self,
        headers: &mut HeaderMap,
        certified: Option<&Arc<str>>,
        from: SocketAddr,
    ) -> Result<Caller, Error> {
        if !self.is_enforced() {
            remove_tokens(headers);
            return Ok(Caller::anonymous().at(from));
        }
        let own = headers.remove(TOKEN_HEADER);
        // A service may need a token from the same provider. If `weft-token` is present, such a token is left for the
        // service.
        let is_from_provider = |token: &str| own.is_none() && self.is_jwt_for_node(token, certified);
        let bearer =
            bearer_token(headers).filter(|token| is_token(token) || is_from_provider(token)).map(str::to_owned);
        if bearer.is_some() {
            headers.remove(AUTHORIZATION);
        }
        remove_tokens(headers);
        let own = own.as_ref().map(|token| token.to_str().unwrap_or_default());
        self.caller(own.or(bearer.as_deref()), certified, from)
    }

    /// Whether this node must verify a bearer token, instead of leaving it for the called service.
    fn is_jwt_for_node(&self, token: &str, certified: Option<&Arc<str>>) -> bool {
        let Some(provider) = self.providers.of(token).filter(|provider| provider.is_claimed_issuer(token)) else {
            return false;
        };
        // A caller without any role is denied either way, and the wrong audience is the more useful reason.
        let has_role = |caller: Caller| access::metadata_scope(&self.view.borrow(), &caller).is_ok();
        !self.identify(None, certified).is_ok_and(has_role) || provider.is_claimed_audience(token)
    }

    /// Authenticates by `token` if there is one, otherwise by the name in the client certificate.
    ///
    /// # Errors
    /// As for [`Authenticator::authenticate_request`].
    pub fn caller(&self, token: Option<&str>, certified: Option<&Arc<str>>, from: SocketAddr) -> Result<Caller, Error> {
        let caller = self.identify(token, certified).map(|caller| caller.at(from));
        caller.inspect_err(|failure| self.audit_failed_sign_in(&Caller::anonymous().at(from), failure))
    }

    /// Returns whether `token` is a valid token of the identity provider for any audience, even if access control is off.
    pub fn verifies(&self, token: &str) -> bool {
        self.providers.of(token).is_some_and(|provider| provider.verifies(token))
    }

    /// Records a failed authentication in the audit log.
    pub fn audit_failed_sign_in(&self, caller: &Caller, failure: &Error) {
        self.audit.record(caller, "sign in", String::new, Some(failure));
    }

    /// Returns the time at which a caller's token expires, or `None` if it has no token that does.
    pub fn expires_at(&self, caller: &Caller) -> Option<Millis> {
        match &caller.credential {
            Credential::Claims(claims) => Some(claims.until),
            Credential::Token(id) => {
                let expires_ms = self.view.borrow().registry.token(id)?.expires_ms;
                (expires_ms != 0).then_some(Millis(expires_ms))
            }
            Credential::None | Credential::Node | Credential::Certificate | Credential::User(_) => None,
        }
    }

    fn identify(&self, token: Option<&str>, certified: Option<&Arc<str>>) -> Result<Caller, Error> {
        if !self.is_enforced() {
            return Ok(Caller::anonymous());
        }
        if let Some(token) = token.filter(|token| !is_token(token))
            && let Some(provider) = self.providers.of(token)
        {
            return provider.caller(token).and_then(unless_admin);
        }
        if let Some(token) = token {
            let unreadable =
                || error(ErrorCode::Unauthenticated, "malformed token: Weft tokens have the form weft_ID_SECRET");
            let caller = Token::read(token).ok_or_else(unreadable)?.authenticate(&self.view.borrow().registry);
            if let (Err(_), Some(startup)) = (&caller, &self.startup) {
                startup.check()?;
            }
            return caller;
        }
        // A client cannot use a name that is reserved for nodes, handlers or groups, even with a valid certificate.
        match certified {
            Some(name) if check_principal(name).is_ok() => {
                unless_admin(Caller::authenticated(name, Credential::Certificate))
            }
            _ => Ok(Caller::anonymous()),
        }
    }

    /// Returns the caller for a user whose password has been verified.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` if access control is enforced and the user is named `admin`.
    pub fn user_caller(&self, user: &SavedUser, from: SocketAddr) -> Result<Caller, Error> {
        let anonymous = Caller::anonymous().at(from);
        if !self.is_enforced() {
            return Ok(anonymous);
        }
        let caller = unless_admin(Caller::authenticated(&user.name, Credential::User(user.id)).at(from));
        caller.inspect_err(|failure| self.audit_failed_sign_in(&anonymous, failure))
    }

    /// Counts a client connection on any port until the result is dropped.
    pub fn connected(&self) -> Connection {
        self.connections.open()
    }

    /// Returns whether access control is enforced.
    pub fn is_enforced(&self) -> bool {
        self.view.borrow().enforces_access
    }

    /// Returns whether [`Authenticator::check_known`] would succeed, without recording a denial.
    pub fn is_known(&self, caller: &Caller) -> bool {
        access::check_metadata(&self.view.borrow(), caller, MetadataScope::OwnTopics).is_ok()
    }

    /// Checks that a caller may learn the nodes' addresses, as every Kafka client does.
    ///
    /// # Errors
    /// As for [`Authenticator::check_scope`].
    pub fn check_known(&self, caller: &Caller) -> Result<(), Error> {
        self.check_scope(caller, MetadataScope::OwnTopics)
    }

    /// Checks that a caller may use a method of Weft's own API at all.
    ///
    /// # Errors
    /// As for [`Authenticator::check_scope`].
    pub fn check_method(&self, caller: &Caller, method: &str) -> Result<(), Error> {
        // Most callers need no lookup of the method.
        if access::metadata_scope(&self.view.borrow(), caller).is_ok_and(|scope| scope >= MetadataScope::OwnNamespaces)
        {
            self.audit.record_visit(&self.view.borrow(), caller);
            return Ok(());
        }
        self.check_scope(caller, MetadataScope::of_method(method))
    }

    /// Checks that a caller may read the metadata of a scope. Audits a denial.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` or `PERMISSION_DENIED`.
    pub fn check_scope(&self, caller: &Caller, needed: MetadataScope) -> Result<(), Error> {
        let checked = access::check_metadata(&self.view.borrow(), caller, needed);
        if checked.is_ok() {
            self.audit.record_visit(&self.view.borrow(), caller);
        }
        checked.inspect_err(|denial| self.audit.record(caller, "look", || "the cluster".to_owned(), Some(denial)))
    }
}

/// Nodes grant the role `admin` to the name `admin`, for the token in `access.admin_token_file`.
fn unless_admin(caller: Caller) -> Result<Caller, Error> {
    if *caller.principal != *ADMIN {
        return Ok(caller);
    }
    let message = "the name admin is reserved for Weft's tokens, so no certificate, password or identity provider can use it: \
                   choose another name, and grant it the role admin";
    Err(error(ErrorCode::Unauthenticated, message))
}

/// Returns whether `text` has the form of a Weft token or of a JSON Web Token, which distinguishes it from a user's password.
pub fn has_token_form(text: &str) -> bool {
    Token::read(text).is_some() || jwt::claimed_issuer(text).is_some()
}

/// Generates the text of a new random token.
pub fn new_token(host: &dyn Host) -> String {
    let mut secret = [0; 32];
    host.entropy(&mut secret);
    Token::write(host.random_id(), &secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FROM: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 5_000);

    fn headers(of: &[(HeaderName, &str)]) -> HeaderMap {
        of.iter().map(|(name, value)| (name.clone(), HeaderValue::try_from(*value).expect("a value"))).collect()
    }

    #[test]
    fn rejects_dead_letter_name_for_audit_topic() {
        let named = |name: &str| AccessConfig { audit_topic: name.into(), ..AccessConfig::default() }.check();
        assert_eq!((named(""), named("weft.audit")), (Ok(()), Ok(())));
        assert!(named("orders.billing.parked").is_err_and(|why| why.key == "access.audit_topic"));
    }

    #[test]
    fn token_identifies_caller_and_is_removed() {
        let token = Token::write(1, &[7; 32]);
        let access = Authenticator::for_alice(&token);
        let certified: Arc<str> = "bob".into();
        let who = |headers: &mut HeaderMap| {
            access.authenticate_request(headers, Some(&certified), FROM).map(|caller| caller.principal.to_string())
        };
        let mut bearer = headers(&[(AUTHORIZATION, &format!("bearer {token}"))]);
        assert_eq!((who(&mut bearer), bearer.len()), (Ok("alice".into()), 0));
        let mut both = headers(&[(AUTHORIZATION, "Bearer of-the-service"), (TOKEN_HEADER, &token)]);
        assert_eq!((who(&mut both), both.len()), (Ok("alice".into()), 1), "a service gets its own token");
        let mut other = headers(&[(AUTHORIZATION, "Bearer of-the-service")]);
        assert_eq!((who(&mut other), other.len()), (Ok("bob".into()), 1));
        for wrong in [Token::write(1, &[8; 32]), Token::write(2, &[7; 32]), "weft_".into()] {
            let refused = who(&mut headers(&[(AUTHORIZATION, &format!("Bearer {wrong}"))])).expect_err("no token");
            assert_eq!(refused.code(), ErrorCode::Unauthenticated);
        }
    }

    #[test]
    fn accepts_provider_token_and_forwards_foreign_one() {
        use super::jwt::tests::{Issuer, claims, config};
        let host = weft_host::testing::TestHost::new(weft_host::testing::MemoryDisk::default(), 1);
        let exp = weft_host::Host::wall(&*host).0 / 1_000 + 100;
        let issuer = Issuer::new(1);
        let provider = provider::IdentityProvider::new(host, config(), Arc::new(|_| {}));
        provider.set_keys(issuer.keys(), tokio::time::Instant::now());
        let own = Token::write(1, &[7; 32]);
        let access =
            Authenticator::for_alice(&own).with(IdentityProviders([Arc::new(provider)].into()), AuditLog::default());
        let who = |headers: &mut HeaderMap| {
            access.authenticate_request(headers, None, FROM).map(|caller| caller.principal.to_string())
        };
        let token = |changes| format!("Bearer {}", issuer.token(&claims(changes)));
        let good = token(serde_json::json!({"sub": "erin", "exp": exp}));
        let open = Authenticator::off().with(access.providers.clone(), AuditLog::default());
        let expired = token(serde_json::json!({"exp": exp - 1_000}));
        let for_service = token(serde_json::json!({"aud": "bank", "exp": exp}));
        let verified = [&good, &for_service, &expired].map(|it| open.verifies(it.trim_start_matches("Bearer ")));
        assert_eq!(verified, [true, true, false]);
        let mut shown = headers(&[(AUTHORIZATION, &good)]);
        assert_eq!((who(&mut shown), shown.len()), (Ok("jwt:erin".into()), 0));
        let mut both = headers(&[(AUTHORIZATION, &good), (TOKEN_HEADER, &own)]);
        assert_eq!((who(&mut both), both.len()), (Ok("alice".into()), 1), "the service gets its own");
        let mut foreign = headers(&[(AUTHORIZATION, &token(serde_json::json!({"iss": "https://other"})))]);
        assert_eq!((who(&mut foreign), foreign.len()), (Ok("anonymous".into()), 1));
    }

    #[test]
    fn tokens_are_removed_without_access_control() {
        let token = Token::write(1, &[7; 32]);
        for (sent, left) in [
            (headers(&[(AUTHORIZATION, &format!("Bearer {token}"))]), 0),
            (headers(&[(AUTHORIZATION, "Bearer of-the-service"), (TOKEN_HEADER, &token)]), 1),
        ] {
            let mut forwarded = sent.clone();
            let caller = Authenticator::off().authenticate_request(&mut forwarded, None, FROM);
            assert_eq!((caller, forwarded.len()), (Ok(Caller::anonymous().at(FROM)), left), "{sent:?}");
        }
    }

    #[test]
    fn no_certificate_or_password_is_the_built_in_administrator() {
        let access = Authenticator::for_alice(&Token::write(1, &[7; 32]));
        for (name, is_accepted) in [("alice", true), (ADMIN, false)] {
            assert_eq!(access.caller(None, Some(&name.into()), FROM).is_ok(), is_accepted, "{name}");
            let user = SavedUser { name: name.into(), ..SavedUser::default() };
            assert_eq!(access.user_caller(&user, FROM).is_ok(), is_accepted, "{name}");
        }
    }

    #[test]
    fn no_certificate_makes_a_client_a_node_or_a_handler() {
        let access = Authenticator::for_alice(&Token::write(1, &[7; 32]));
        for name in ["node:n1", "handler:default/orders", "group:ops", "anonymous"] {
            let caller = access.caller(None, Some(&name.into()), FROM).expect("an anonymous caller");
            assert_eq!(caller, Caller::anonymous().at(FROM), "{name}");
        }
    }
}
