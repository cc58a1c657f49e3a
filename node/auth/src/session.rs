//! The identity of a connection that outlives its token, because its client sends new ones.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use weft_cluster_base::caller::{Caller, Claims, Credential, SessionToken};
use weft_cluster_base::ids::Millis;
use weft_cluster_registry::access;
use weft_proto::v1::Error;

use crate::Authenticator;

/// The interval at which a connection checks that its token's pod still exists.
const POD_INTERVAL: Duration = Duration::from_secs(2);

/// The identity that an agent gives to all requests of a connection.
#[derive(Clone, Debug)]
pub struct AgentIdentity {
    /// From [`Authenticator::session_caller`].
    pub caller: Caller,
    /// The namespace in which the requests' names are resolved. Never empty.
    pub namespace: Arc<str>,
}

impl Authenticator {
    /// Returns `caller` with a credential that does not expire. Its connection must end with [`Authenticator::session_ended`].
    pub fn session_caller(&self, caller: &Caller) -> Caller {
        if !matches!(caller.credential, Credential::Token(_) | Credential::Claims(_)) {
            return caller.clone();
        }
        let groups = access::identity(&self.view.borrow(), caller).into_iter().skip(1).collect();
        let session_token = SessionToken::default();
        session_token.set(&caller.credential);
        let pod = if let Credential::Claims(claims) = &caller.credential { claims.pod.clone() } else { None };
        let credential = Credential::Claims(Arc::new(Claims { groups, until: Millis(i64::MAX), session_token, pod }));
        Caller { credential, ..caller.clone() }
    }

    /// Resolves when the caller's token has expired or was revoked, unless `renewal` has a valid one with the same principal and
    /// groups, or when the pod of the first token, `token`, is deleted. `session` is the result of [`Authenticator::session_caller`].
    pub async fn session_ended(
        &self,
        token: &str,
        caller: Caller,
        session: Caller,
        renewal: watch::Receiver<String>,
    ) -> Error {
        tokio::select! {
            biased;
            reason = self.credential_ended(caller, session, renewal) => reason,
            reason = self.pod_deleted(token) => reason,
        }
    }

    async fn pod_deleted(&self, token: &str) -> Error {
        let Some(provider) = self.providers.of(token) else { return pending().await };
        let Some(pod) = provider.watched_pod(token) else { return pending().await };
        loop {
            sleep(POD_INTERVAL).await;
            if let Err(reason) = provider.check_pod(&pod) {
                return reason;
            }
        }
    }

    async fn credential_ended(
        &self,
        mut caller: Caller,
        session: Caller,
        mut renewal: watch::Receiver<String>,
    ) -> Error {
        let mut views = self.view.clone();
        let identity = access::identity(&views.borrow(), &caller);
        let mut offered: Option<String> = None;
        loop {
            // A new token can arrive before its record, so it is tried again with each view.
            if let Some(Ok(renewed)) = offered.as_deref().map(|token| self.identify(Some(token), None))
                && access::check_credential(&views.borrow(), &renewed).is_ok()
                && access::identity(&views.borrow(), &renewed) == identity
            {
                if let Credential::Claims(claims) = &session.credential {
                    claims.session_token.set(&renewed.credential);
                }
                caller = renewed;
                offered = None;
            }
            if let Err(reason) = access::check_credential(&views.borrow_and_update(), &caller) {
                return reason;
            }

            tokio::select! {
                biased;
                Ok(()) = renewal.changed() => {
                    offered = Some(renewal.borrow().clone());
                    if let Some(refresh) = self.pending_refresh(offered.as_deref()) {
                        refresh.await;
                    }
                }
                Ok(()) = views.changed() => {}
                else => pending().await,
            }
        }
    }
}
