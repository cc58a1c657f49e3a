//! Who asks, by what a request and its connection show. What they may do is `cluster::access`.

mod audit;
mod config;
mod jwks;
mod jwt;
mod key_source;
mod provider;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use weft_api::error;
use weft_cluster::access::{self, Token, is_token};
use weft_cluster::caller::{Caller, Proof};
use weft_cluster::connections::{Connection, Connections};
use weft_cluster::registry::{ADMIN, check_principal, names};
use weft_cluster::view::ClusterView;
use weft_host::Disk;
use weft_proto::internal::v1::TokenRecord;
use weft_proto::v1::{Error, ErrorCode};

pub use audit::{AuditLog, AuditRecord, is_refusal};
use config::JwtConfig;
pub use provider::IdentityProvider;

/// Where a token may be as well: for calls of services that have an `authorization` of their own.
pub const TOKEN: &str = "weft-token";
const TOKEN_HEADER: HeaderName = HeaderName::from_static(TOKEN);

/// Bytes that are read of a file with a token.
const FILE_BYTES_MAX: u64 = 4 << 10;

/// What callers may do: `[access]` in weft.toml.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AccessConfig {
    /// Whether callers may do only what their roles allow.
    pub mode: AccessMode,
    /// A file with a token that `weft token generate` has made: who shows it is `admin` and may do everything. Empty: none.
    pub admin_token_file: PathBuf,
    /// A topic, of the namespace `default`, for events that say what was refused and what administrators have changed. Nobody else can
    /// publish there. Empty: none.
    pub audit_topic: String,
    /// JSON Web Tokens of an identity provider.
    pub jwt: JwtConfig,
}

impl AccessConfig {
    /// Checks what the keys hold.
    ///
    /// # Errors
    /// One sentence that names the key and what would be right.
    pub fn check(&self) -> Result<(), String> {
        if !self.audit_topic.is_empty() {
            names::check("topic", &self.audit_topic).map_err(|wrong| format!("access.audit_topic: {wrong}"))?;
            if self.audit_topic.ends_with(".parked") {
                return Err("access.audit_topic ends in .parked: use another name, for groups park events there".into());
            }
        }
        self.jwt.check()
    }
}

/// Whether access is enforced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AccessMode {
    /// Everybody may do everything.
    #[default]
    Off,
    /// Callers show who they are, and may do what their roles allow.
    Enforce,
}

/// The token in `access.admin_token_file`, as the registry keeps it; `None` if there is no such file named.
///
/// # Errors
/// Names the file and what is wrong with it.
pub fn read_admin_token(disk: &dyn Disk, file: &Path) -> Result<Option<TokenRecord>, String> {
    if file.as_os_str().is_empty() {
        return Ok(None);
    }
    let wrong = |why: String| format!("access.admin_token_file: {}: {why}", file.display());
    let text = key_source::file_text(disk, file, FILE_BYTES_MAX).map_err(wrong)?;
    let token = std::str::from_utf8(&text).ok().and_then(|text| Token::read(text.trim()));
    let none = || wrong("it holds no token: `weft token generate` makes one for it".into());
    Ok(Some(token.ok_or_else(none)?.record(ADMIN.to_owned(), Vec::new())))
}

/// Whether the keys of JSON Web Tokens can be read, if they are wanted and in a file.
///
/// # Errors
/// Names the file and what is wrong with it.
pub fn check_keys(disk: &dyn Disk, config: &AccessConfig) -> Result<(), String> {
    let jwks = &config.jwt.jwks;
    if jwks.is_empty() || config.mode == AccessMode::Off || config.jwt.url().is_some() {
        return Ok(());
    }
    let read =
        key_source::file_text(disk, Path::new(jwks), key_source::BYTES_MAX as u64).and_then(|set| jwks::read(&set));
    read.map(drop).map_err(|why| format!("access.jwt.jwks: {jwks}: {why}"))
}

/// Tells who asks. Cheap to clone.
#[derive(Clone)]
pub struct Authenticator {
    view: watch::Receiver<Arc<ClusterView>>,
    is_enforced: bool,
    provider: Option<Arc<IdentityProvider>>,
    audit: AuditLog,
    connections: Connections,
}

impl Authenticator {
    /// Of a node that knows this.
    pub fn new(view: watch::Receiver<Arc<ClusterView>>) -> Authenticator {
        let is_enforced = view.borrow().enforces_access;
        let connections = Connections::default();
        Authenticator { view, is_enforced, provider: None, audit: AuditLog::default(), connections }
    }

    /// The same, that believes the tokens of a provider, too, and has noted whom it does not let in.
    pub fn with(self, provider: Option<Arc<IdentityProvider>>, audit: AuditLog) -> Authenticator {
        Authenticator { provider, audit, ..self }
    }

    /// Of a node that does not enforce it.
    #[cfg(any(test, feature = "testing"))]
    pub fn off() -> Authenticator {
        Authenticator::over(ClusterView::empty(weft_cluster::ids::NodeId(1)))
    }

    #[cfg(any(test, feature = "testing"))]
    fn over(view: ClusterView) -> Authenticator {
        Authenticator::new(watch::channel(Arc::new(view)).1)
    }

    /// Of a node that enforces it, and knows this token of `alice`, who is an administrator.
    #[cfg(any(test, feature = "testing"))]
    pub fn of_alice(token: &str) -> Authenticator {
        use weft_proto::internal::v1::RegistryState;
        let tokens = vec![Token::read(token).expect("its form is right").record("alice".into(), vec![])];
        let grants = vec![weft_proto::v1::Grant { role: ADMIN.into(), to: "alice".into() }];
        let state = RegistryState { tokens, grants, ..RegistryState::default() };
        let registry = Arc::new(weft_cluster::registry::State::from_proto(state).expect("a good state"));
        let view = ClusterView::empty(weft_cluster::ids::NodeId(1));
        Authenticator::over(ClusterView { registry, enforces_access: true, ..view })
    }

    /// Who makes an HTTP or gRPC request from this address, over a connection that has shown a certificate of this name. A token for
    /// this node is taken out of the headers: services that the request goes on to do not get it. Anonymous while access is not
    /// enforced.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`: the token is none.
    pub fn of_request(
        &self,
        headers: &mut HeaderMap,
        certified: Option<&Arc<str>>,
        from: SocketAddr,
    ) -> Result<Caller, Error> {
        if !self.is_enforced {
            return Ok(Caller::anonymous().at(from));
        }
        let own = headers.remove(TOKEN_HEADER);
        // A service may want a token of the same provider: whoever calls it shows the node's own beside it.
        let is_its =
            |token: &str| own.is_none() && self.provider.as_ref().is_some_and(|provider| provider.is_its(token));
        let bearer = |headers: &HeaderMap| {
            let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
            let token = Some(token.trim()).filter(|_| scheme.eq_ignore_ascii_case("bearer"))?;
            (is_token(token) || is_its(token)).then(|| token.to_owned())
        };
        let bearer = bearer(headers);
        if bearer.is_some() {
            headers.remove(AUTHORIZATION);
        }
        let own = own.as_ref().map(|token| token.to_str().unwrap_or_default());
        self.caller(own.or(bearer.as_deref()), certified, from)
    }

    /// Who shows this token, or else a certificate of this name.
    ///
    /// # Errors
    /// As of `of_request`.
    pub fn caller(&self, token: Option<&str>, certified: Option<&Arc<str>>, from: SocketAddr) -> Result<Caller, Error> {
        let caller = self.shown(token, certified).map(|caller| caller.at(from));
        caller.inspect_err(|refusal| {
            self.audit.note(&Caller::anonymous().at(from), "sign in", String::new, Some(refusal));
        })
    }

    fn shown(&self, token: Option<&str>, certified: Option<&Arc<str>>) -> Result<Caller, Error> {
        if !self.is_enforced {
            return Ok(Caller::anonymous());
        }
        if let Some((provider, token)) = self.provider.as_ref().zip(token.filter(|token| !is_token(token))) {
            return provider.caller(token);
        }
        if let Some(token) = token {
            let unreadable = || error(ErrorCode::Unauthenticated, "this is no token: one of a node is weft_ID_SECRET");
            return Token::read(token).ok_or_else(unreadable)?.holder(&self.view.borrow().registry);
        }
        // A name that only nodes and groups have is no client's, whoever has signed it.
        let certified = certified.filter(|name| check_principal(name).is_ok());
        Ok(certified.map_or_else(Caller::anonymous, |name| Caller::proven(name, Proof::Certificate)))
    }

    /// Counts a client's connection, whatever port it is to, until it is dropped.
    pub fn connected(&self) -> Connection {
        self.connections.open()
    }

    /// Whether callers may do only what their roles allow.
    pub fn is_enforced(&self) -> bool {
        self.is_enforced
    }

    /// Whether a caller may ask Weft's own API at all.
    ///
    /// # Errors
    /// As of `access::check_known`.
    pub fn check_known(&self, caller: &Caller) -> Result<(), Error> {
        if !self.is_enforced {
            return Ok(());
        }
        let checked = access::check_known(&self.view.borrow(), caller);
        checked.inspect_err(|refusal| self.audit.note(caller, "look", || "the cluster".to_owned(), Some(refusal)))
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    const FROM: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 5_000);

    fn headers(of: &[(HeaderName, &str)]) -> HeaderMap {
        of.iter().map(|(name, value)| (name.clone(), HeaderValue::try_from(*value).expect("a value"))).collect()
    }

    #[test]
    fn the_audit_has_no_name_that_a_group_could_park_events_under() {
        let named = |name: &str| AccessConfig { audit_topic: name.into(), ..AccessConfig::default() }.check();
        assert_eq!((named(""), named("weft.audit")), (Ok(()), Ok(())));
        assert!(named("orders.billing.parked").is_err_and(|why| why.contains("access.audit_topic")));
    }

    #[test]
    fn a_token_names_its_holder_and_goes_no_further() {
        let token = Token::write(1, &[7; 32]);
        let access = Authenticator::of_alice(&token);
        let certified: Arc<str> = "bob".into();
        let who = |headers: &mut HeaderMap| {
            access.of_request(headers, Some(&certified), FROM).map(|caller| caller.principal.to_string())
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
    fn a_token_of_the_provider_counts_and_one_of_others_goes_on() {
        use super::jwt::tests::{Issuer, claims, config};
        let host = weft_host::testing::TestHost::new(weft_host::testing::MemoryDisk::default(), 1);
        let exp = weft_host::Host::wall(&*host).0 / 1_000 + 100;
        let (issuer, provider) = (Issuer::new(1), IdentityProvider::new(host, config(), Arc::new(|_| {})));
        provider.believe(issuer.keys(), tokio::time::Instant::now());
        let own = Token::write(1, &[7; 32]);
        let access = Authenticator::of_alice(&own).with(Some(Arc::new(provider)), AuditLog::default());
        let who =
            |headers: &mut HeaderMap| access.of_request(headers, None, FROM).map(|caller| caller.principal.to_string());
        let token = |changes| format!("Bearer {}", issuer.token(&claims(changes)));
        let good = token(serde_json::json!({"sub": "erin", "exp": exp}));
        let mut shown = headers(&[(AUTHORIZATION, &good)]);
        assert_eq!((who(&mut shown), shown.len()), (Ok("erin".into()), 0));
        let mut both = headers(&[(AUTHORIZATION, &good), (TOKEN_HEADER, &own)]);
        assert_eq!((who(&mut both), both.len()), (Ok("alice".into()), 1), "the service gets its own");
        let mut foreign = headers(&[(AUTHORIZATION, &token(serde_json::json!({"iss": "https://other"})))]);
        assert_eq!((who(&mut foreign), foreign.len()), (Ok("anonymous".into()), 1));
    }

    #[test]
    fn no_certificate_makes_a_client_a_node_or_a_handler() {
        let access = Authenticator::of_alice(&Token::write(1, &[7; 32]));
        for name in ["node:n1", "handler:default/orders", "group:ops", "anonymous"] {
            let caller = access.caller(None, Some(&name.into()), FROM).expect("nobody in particular");
            assert_eq!(caller, Caller::anonymous().at(FROM), "{name}");
        }
    }
}
