//! The identity of a connection's client: from its certificate or from SASL, until its token is revoked or expires.

use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::watch;
use weft_api::error;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::connections::Connection;
use weft_cluster_registry::registry::names;
use weft_host::ConnectionPermit;
use weft_proto::v1::{Error, ErrorCode};

use super::close::CloseReason;
use crate::context::Frontend;
use crate::sasl::{Mechanism, SaslCredentials};

/// Clients convert a session's lifetime to nanoseconds, which overflows for a token that expires in the distant future.
const SESSION_LIFETIME_MS_MAX: i64 = 30 * 24 * 3_600 * 1_000;

pub(super) struct Identity<'a> {
    frontend: &'a Frontend,
    remote: SocketAddr,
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
    /// Creates the identity of a new connection. `certified` is the name in its client certificate.
    pub(super) fn new(
        frontend: &'a Frontend,
        remote: SocketAddr,
        certified: Option<&Arc<str>>,
        admitted: &'a watch::Sender<Option<Caller>>,
    ) -> Identity<'a> {
        let access = &frontend.backends.access;
        let connection = access.connected();
        let caller = access.caller(None, certified, remote).unwrap_or_else(|_| Caller::anonymous().at(remote));
        let caller = Caller { via: connection.via(), ..caller };
        let namespace = frontend.config.namespace.as_str().into();
        Identity { frontend, remote, connection, caller, namespace, is_fixed: false, admitted }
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

    /// Authenticates or re-authenticates the client. Returns the session's lifetime in milliseconds, or 0 if it has no limit.
    ///
    /// # Errors
    /// `NOT_READY` if the token cannot be verified at the moment. Other errors are final, and are recorded in the audit log.
    pub(super) async fn authenticate(&mut self, mechanism: Mechanism, message: &[u8]) -> Result<i64, Error> {
        let backends = &self.frontend.backends;
        let access = &backends.access;
        let SaslCredentials { token, namespace } =
            mechanism.parse(message).map_err(|malformed| self.reject(malformed.to_string()))?;
        let namespace = namespace.unwrap_or(&self.frontend.config.namespace);
        names::check("namespace", namespace).map_err(|reason| self.reject(reason.to_string()))?;

        if let Some(refresh) = access.key_refresh(Some(token)) {
            refresh.await;
        }
        let caller = access.caller(Some(token), None, self.remote).map_err(|mut failure| {
            if mechanism == Mechanism::Plain && failure.code() == ErrorCode::Unauthenticated {
                failure.message.push_str("; the SASL password must be a valid token (`weft token create`)");
            }
            failure
        })?;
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
        Ok(remaining_ms.map_or(0, |remaining_ms| remaining_ms.clamp(1, SESSION_LIFETIME_MS_MAX)))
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
