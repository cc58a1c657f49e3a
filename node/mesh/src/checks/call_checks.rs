//! The checks that a call passes before it is routed: loops, quotas and revoked access.

use tokio::time::Instant;
use weft_cluster_base::caller::{Caller, Credential};
use weft_cluster_base::errors::error;
use weft_cluster_registry::registry::names::shown;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::quota;
use weft_proto::internal::v1::ServiceRecord;
use weft_proto::v1::{Error, ErrorCode};

use super::authorization::{allowed, allowed_and_recorded};
use crate::call::CallSpec;
use crate::call::protocol::Protocol;
use crate::stats::is_denial;
use crate::{CallProxy, CallRouter};

impl<P: Protocol> CallProxy<P> {
    /// Checks that the caller may make a call, and records a denial in the audit log and the statistics.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` or `PERMISSION_DENIED`.
    pub fn authorize(&self, call: &CallSpec<'_>, path: &str) -> Result<(), Error> {
        let view = self.router.view.borrow().clone();
        self.router.authorize(&view, call, path).inspect_err(|error| self.record_rejection(&view, call, error))
    }

    /// Counts a call that roles or network rules have denied before it reached this proxy, as a failure of its caller.
    pub fn record_denial(&self, caller: &Caller, service: &ServiceRecord) {
        self.router.stats.service(service).record_denial(caller);
    }

    fn record_rejection(&self, view: &ClusterView, call: &CallSpec<'_>, error: &Error) {
        if is_denial(error.code())
            && let Some(service) = view.registry.service_of_grpc(call.namespace, call.service)
        {
            self.record_denial(&call.caller, service.record());
        }
    }

    /// Applies the checks of [`proxy`](Self::proxy) to a call that may be answered or stored instead, and charges it to its quota.
    ///
    /// # Errors
    /// `LOOP`, `OVERLOADED`, `NOT_READY`, and the errors of [`authorize`](Self::authorize).
    pub fn admit(&self, call: &CallSpec<'_>, path: &str) -> Result<(), Error> {
        self.router.check_hops(call)?;
        self.authorize(call, path)?;
        let view = self.router.view.borrow().clone();
        self.router.check_reach_all(&view, call).inspect_err(|error| self.record_rejection(&view, call, error))?;
        self.router.check_quota(call, path, Instant::now())
    }

    /// Undoes the charge of [`admit`](Self::admit) for a call that is now proxied, which charges it again.
    pub fn refund(&self, call: &CallSpec<'_>) {
        self.router.return_quota(&self.router.view.borrow(), call);
    }
}

impl CallRouter {
    pub(crate) fn authorize(&self, view: &ClusterView, call: &CallSpec<'_>, path: &str) -> Result<(), Error> {
        allowed_and_recorded(view, call, path, self.audit.ledger()).inspect_err(|denial| {
            self.audit.record(&call.caller, "call", || format!("service {}", shown(call.service)), Some(denial));
        })
    }

    /// Resolves when the caller is not, or no longer, allowed to make the call.
    pub(crate) async fn denied(&self, call: &CallSpec<'_>, path: &str) -> Error {
        let mut view = self.view.clone();
        loop {
            if let Err(denial) = self.authorize(&view.borrow_and_update(), call, path) {
                return denial;
            }
            if view.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Counts a call against its namespace's quota, and also its connection if this is the first call on it.
    pub(crate) fn check_quota(&self, call: &CallSpec<'_>, path: &str, now: Instant) -> Result<(), Error> {
        let view = self.view.borrow();
        let caller = &call.caller;
        let counts = view.registry.quota(call.namespace).is_some() || caller.via.is_new();
        // Handler deliveries are exempt. A denied caller is rejected later, and must not use up the quota of others.
        if !counts
            || caller.credential == Credential::Node
            || (view.enforces_access && allowed(&view, call, path).is_err())
        {
            return Ok(());
        }
        let now = now.into_std();
        let connected = quota::connect(&self.limits, &view, caller, call.namespace, now);
        let charged = connected.and_then(|()| quota::call(&self.limits, &view, call.namespace, now));
        charged.inspect_err(weft_host::capacity::record).inspect_err(|_| {
            self.shared.metrics.over_quota.inc();
        })
    }

    /// Undoes [`check_quota`](Self::check_quota) for a call that its service's limits have rejected.
    pub(crate) fn return_quota(&self, view: &ClusterView, call: &CallSpec<'_>) {
        if call.caller.credential != Credential::Node {
            quota::return_call(&self.limits, view, call.namespace);
        }
    }

    pub(crate) fn check_hops(&self, call: &CallSpec<'_>) -> Result<(), Error> {
        let hops_max = self.shared.config.hops_max;
        if call.hops < hops_max {
            return Ok(());
        }
        let message = format!(
            "call loop detected: the hop count is {} (calls.hops_max is {hops_max}); an instance of {} is a Weft node \
             or calls itself",
            call.hops, call.service,
        );
        Err(error(ErrorCode::Loop, message))
    }
}
