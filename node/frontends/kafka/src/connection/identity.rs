//! The identity of a connection's client: from its agent, its certificate or SASL, until its token or user is no longer valid.

use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::watch;
use weft_api::error;
use weft_auth::PasswordError;
use weft_auth::scram::ScramExchange;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::connections::Connection;
use weft_cluster_registry::registry::names;
use weft_host::ConnectionPermit;
use weft_proto::v1::{Error, ErrorCode, SavedUser, ScramMechanism};

use super::PortState;
use super::close::CloseReason;
use crate::context::Frontend;
use crate::sasl::{Mechanism, SaslCredentials, TokenMechanism, UserPassword};

/// Clients convert a session's lifetime to nanoseconds, which overflows for a token that expires in the distant future.
const SESSION_LIFETIME_MS_MAX: i64 = 30 * 24 * 3_600 * 1_000;

/// How a client has connected.
pub(super) enum Security {
    Plaintext,
    /// `certified` is the name in the client's certificate.
    Tls {
        certified: Option<Arc<str>>,
    },
}

/// The SASL message that a connection awaits.
pub(super) enum SaslStep {
    First(Mechanism),
    ScramProof(Box<ScramExchange>),
}

/// The result of a valid SASL message.
#[derive(Default)]
pub(super) struct SaslReply {
    pub(super) message: Bytes,
    /// `None` once the client is authenticated.
    pub(super) next: Option<SaslStep>,
    /// 0 if the session has no limit.
    pub(super) session_lifetime_ms: i64,
}

pub(super) struct Identity<'a> {
    frontend: &'a Frontend,
    remote: SocketAddr,
    is_encrypted: bool,
    /// Counts the connection against its namespace's quota.
    connection: Connection,
    pub(super) caller: Caller,
    pub(super) namespace: Arc<str>,
    /// Set by the first authentication or request. From then on the principal and the namespace cannot change.
    pub(super) is_fixed: bool,
    /// Publishes the caller to [`supervise`] once it has a role.
    admitted: &'a watch::Sender<Option<Caller>>,
}

impl<'a> Identity<'a> {
    /// Creates the identity of a new connection.
    pub(super) fn new(
        port: &'a PortState,
        remote: SocketAddr,
        security: &Security,
        admitted: &'a watch::Sender<Option<Caller>>,
    ) -> Identity<'a> {
        let frontend = &*port.frontend;
        let access = &frontend.backends.access;
        let connection = access.connected();
        let (is_encrypted, certified) = match security {
            Security::Plaintext => (false, None),
            Security::Tls { certified } => (true, certified.as_ref()),
        };
        let (caller, namespace) = match port.agent.clone() {
            Some(agent) => (agent.caller, agent.namespace),
            None => (
                access.caller(None, certified, remote).unwrap_or_else(|_| Caller::anonymous().at(remote)),
                frontend.config.namespace.as_str().into(),
            ),
        };
        let caller = Caller { via: connection.via(), ..caller };
        Identity { frontend, remote, is_encrypted, connection, caller, namespace, is_fixed: false, admitted }
    }

    /// Admits the client if access control is off or it has a role. Returns whether it is admitted.
    pub(super) fn admit(&self) -> bool {
        if self.admitted.borrow().is_some() {
            return true;
        }
        let is_known = self.frontend.backends.access.is_known(&self.caller);
        if is_known {
            self.admitted.send_replace(Some(self.caller.clone()));
        }
        is_known
    }

    /// Handles a message that authenticates or re-authenticates the client.
    ///
    /// # Errors
    /// `NOT_READY` if the credentials cannot be verified at the moment. Other errors are final, and are recorded in the audit log.
    pub(super) async fn authenticate(&mut self, step: SaslStep, message: &[u8]) -> Result<SaslReply, Error> {
        match step {
            SaslStep::First(Mechanism::Token(mechanism)) => self.verify_secret(mechanism, message).await,
            SaslStep::First(Mechanism::Scram(mechanism)) => self.challenge(mechanism, message),
            SaslStep::ScramProof(exchange) => self.verify_proof(*exchange, message),
        }
    }

    fn challenge(&self, mechanism: ScramMechanism, message: &[u8]) -> Result<SaslReply, Error> {
        let backends = &self.frontend.backends;
        let mut random = [0; 32];
        backends.host.entropy(&mut random);
        let registry = backends.view.borrow().registry.clone();
        let (exchange, challenge) = ScramExchange::start(&registry, mechanism, message, &random)
            .map_err(|failure| self.reject_password(failure.to_string()))?;
        Ok(SaslReply {
            message: challenge.into(),
            next: Some(SaslStep::ScramProof(Box::new(exchange))),
            session_lifetime_ms: 0,
        })
    }

    /// The password is verified even without access control, because the client expects proof that the server knows it.
    fn verify_proof(&mut self, exchange: ScramExchange, message: &[u8]) -> Result<SaslReply, Error> {
        let registry = self.frontend.backends.view.borrow().registry.clone();
        let (user, signature) =
            exchange.finish(&registry, message).map_err(|failure| self.reject_password(failure.to_string()))?;
        Ok(SaslReply { message: signature.into(), ..self.sign_in_user(user)? })
    }

    /// Clients give up after a rejection, so a node that may not know the latest password yet makes them retry.
    fn reject_password(&self, message: String) -> Error {
        self.frontend.backends.topics.store().settled().err().unwrap_or_else(|| self.reject(message))
    }

    /// Verifies a token, or a user's password. Without access control any password is accepted, but the right one selects the
    /// user's namespace.
    async fn verify_secret(&mut self, mechanism: TokenMechanism, message: &[u8]) -> Result<SaslReply, Error> {
        let Frontend { backends, passwords, .. } = self.frontend;
        let credentials = mechanism.parse(message).map_err(|malformed| self.reject(malformed.to_string()))?;
        let UserPassword { name, password, acts_as } = match credentials.user {
            Some(user) if self.is_encrypted && !weft_auth::has_token_form(credentials.token) => user,
            _ => return self.verify_token(credentials).await,
        };
        let is_enforced = backends.access.is_enforced();
        if !is_enforced && backends.view.borrow().registry.user(name).is_none() {
            return self.verify_token(credentials).await;
        }
        if is_enforced && !acts_as.is_empty() && acts_as != name {
            return Err(self.reject("the authorization ID differs from the user name: remove it".to_owned()));
        }

        match passwords.verify(name, password).await {
            Ok(user) => self.sign_in_user(&user),
            Err(busy @ PasswordError::Busy) => Err(error(ErrorCode::NotReady, busy.to_string())),
            Err(PasswordError::Rejected) if !is_enforced => self.verify_token(credentials).await,
            Err(PasswordError::Rejected) => Err(self.reject_password(format!(
                "the user name {} or its password is wrong: check both, or send a valid token as the password",
                names::shown(name)
            ))),
        }
    }

    async fn verify_token(&mut self, credentials: SaslCredentials<'_>) -> Result<SaslReply, Error> {
        let access = &self.frontend.backends.access;
        let SaslCredentials { token, namespace, user } = credentials;
        let namespace = namespace.unwrap_or(&self.frontend.config.namespace);
        names::check("namespace", namespace).map_err(|reason| self.reject(reason.to_string()))?;

        if let Some(refresh) = access.pending_refresh(Some(token)) {
            refresh.await;
        }
        let caller = access.caller(Some(token), None, self.remote).map_err(|mut failure| {
            if user.is_some() && failure.code() == ErrorCode::Unauthenticated {
                failure.message.push_str("; the SASL password must be a valid token (`weft token create`)");
                if !self.is_encrypted {
                    failure.message.push_str(", because a user's password over PLAIN requires TLS");
                }
            }
            failure
        })?;
        self.sign_in(caller, namespace)
    }

    fn sign_in_user(&mut self, user: &SavedUser) -> Result<SaslReply, Error> {
        let Frontend { backends, config, .. } = self.frontend;
        let caller = backends.access.user_caller(user, self.remote)?;
        let namespace = if user.kafka_namespace.is_empty() { &config.namespace } else { &user.kafka_namespace };
        self.sign_in(caller, namespace)
    }

    fn sign_in(&mut self, caller: Caller, namespace: &str) -> Result<SaslReply, Error> {
        let backends = &self.frontend.backends;
        let access = &backends.access;
        access.check_known(&caller)?;
        if self.is_fixed && (caller.principal != self.caller.principal || namespace != &*self.namespace) {
            return Err(self.reject(format!(
                "this connection belongs to {} in namespace {}: open a new connection to change either",
                self.caller.principal, self.namespace
            )));
        }

        self.caller = Caller { via: self.connection.via(), ..caller };
        self.namespace = namespace.into();
        self.is_fixed = true;
        self.admitted.send_replace(Some(self.caller.clone()));
        let remaining_ms = access.expires_at(&self.caller).map(|end| end.0.saturating_sub(backends.host.wall().0));
        let session_lifetime_ms = remaining_ms.map_or(0, |remaining_ms| remaining_ms.clamp(1, SESSION_LIFETIME_MS_MAX));
        Ok(SaslReply { session_lifetime_ms, ..SaslReply::default() })
    }

    fn reject(&self, message: String) -> Error {
        let rejection = error(ErrorCode::Unauthenticated, message);
        self.frontend.backends.access.audit_failed_sign_in(&self.caller, &rejection);
        rejection
    }
}

/// Resolves if the client is not admitted in time, or when it loses its access. Until the client is admitted, a newer connection
/// can take its slot.
pub(super) async fn supervise(
    frontend: &Frontend,
    permit: &ConnectionPermit,
    mut admitted: watch::Receiver<Option<Caller>>,
) -> CloseReason {
    let admission = async { admitted.wait_for(Option::is_some).await.is_ok() };
    if permit.handshake(frontend.config.handshake_timeout, admission).await.is_none() {
        return CloseReason::HandshakeTimeout;
    }

    // The view also changes when a token expires.
    let access = &frontend.backends.access;
    let mut view = frontend.backends.view.clone();
    view.mark_changed();
    while access.is_enforced() && view.changed().await.is_ok() {
        let denial = admitted.borrow().as_ref().and_then(|caller| access.check_known(caller).err());
        if let Some(denial) = denial {
            return CloseReason::AccessEnded(denial.message);
        }
    }
    pending().await
}
