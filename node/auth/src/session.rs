//! The identity of a connection that outlives its token, because its client sends new ones.

use std::future::pending;
use std::sync::Arc;

use tokio::sync::watch;
use weft_cluster_base::caller::{Caller, Claims, Credential};
use weft_cluster_base::ids::Millis;
use weft_cluster_registry::access;
use weft_proto::v1::Error;

use crate::Authenticator;

impl Authenticator {
    /// Returns `caller` with a credential that does not expire. Its connection must end with [`Authenticator::session_ended`].
    pub fn session_caller(&self, caller: &Caller) -> Caller {
        if !matches!(caller.credential, Credential::Token(_) | Credential::Claims(_)) {
            return caller.clone();
        }
        let groups = access::identity(&self.view.borrow(), caller).into_iter().skip(1).collect();
        let credential = Credential::Claims(Arc::new(Claims { groups, until: Millis(i64::MAX) }));
        Caller { credential, ..caller.clone() }
    }

    /// Resolves when the caller's token has expired or was revoked, unless `renewal` has a valid one with the same principal and
    /// groups.
    pub async fn session_ended(&self, mut caller: Caller, renewal: &mut watch::Receiver<String>) -> Error {
        let mut views = self.view.clone();
        let identity = access::identity(&views.borrow(), &caller);
        let mut offered: Option<String> = None;
        loop {
            // A new token can arrive before its record, so it is tried again with each view.
            if let Some(Ok(renewed)) = offered.as_deref().map(|token| self.identify(Some(token), None))
                && access::check_credential(&views.borrow(), &renewed).is_ok()
                && access::identity(&views.borrow(), &renewed) == identity
            {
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
                    if let Some(refresh) = self.key_refresh(offered.as_deref()) {
                        refresh.await;
                    }
                }
                Ok(()) = views.changed() => {}
                else => pending().await,
            }
        }
    }
}
