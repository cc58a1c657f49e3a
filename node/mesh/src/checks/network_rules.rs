//! Keeps a caller from the instances that the network would not let it reach without Weft.

use std::future::pending;

use tokio::sync::watch;
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::registry::names::shown;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::route;
use weft_proto::internal::v1::{InstanceRecord, ServiceRecord};
use weft_proto::v1::{Error, ErrorCode};

use crate::CallRouter;
use crate::call::CallSpec;
use crate::call::failure::CallError;

/// A platform's rules on who may connect to whom, such as Kubernetes' NetworkPolicies.
pub trait NetworkRules: Send + Sync {
    /// Returns whether the rules apply to a caller. This runs for every call.
    fn covers(&self, caller: &Caller) -> bool;

    /// Checks that a covered caller may reach an instance, or without one, any instance that the service may get.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`, or `NOT_READY` if this node cannot tell yet.
    fn check(&self, caller: &Caller, service: &ServiceRecord, instance: Option<&InstanceRecord>) -> Result<(), Error>;

    /// Records that a call has failed with an error of [`check`](Self::check).
    fn record_denial(&self, denial: &Error);

    /// Returns a receiver that is notified when results may have changed.
    fn changes(&self) -> watch::Receiver<()>;
}

impl CallRouter {
    /// Returns the rules that apply to a call, if any.
    #[inline]
    pub(crate) fn network_rules(&self, call: &CallSpec<'_>) -> Option<&dyn NetworkRules> {
        self.network_rules.as_deref().filter(|rules| rules.covers(&call.caller))
    }

    /// Returns whether a call may go to an instance.
    pub(crate) fn may_reach(&self, call: &CallSpec<'_>, service: &ServiceRecord, instance: &InstanceRecord) -> bool {
        self.network_rules(call).is_none_or(|rules| rules.check(&call.caller, service, Some(instance)).is_ok())
    }

    /// Checks a call that has no other instance to go to, and records a denial.
    pub(crate) fn check_reach(
        &self,
        call: &CallSpec<'_>,
        service: &ServiceRecord,
        instance: Option<&InstanceRecord>,
    ) -> Result<(), Error> {
        let Some(rules) = self.network_rules(call) else { return Ok(()) };
        rules.check(&call.caller, service, instance).inspect_err(|denial| self.record_denial(rules, call, denial))
    }

    /// Checks a call that may be stored. It is delivered without its origin, so it must be allowed to reach every instance.
    pub(crate) fn check_reach_all(&self, view: &ClusterView, call: &CallSpec<'_>) -> Result<(), Error> {
        let (Some(_), Ok(service)) = (self.network_rules(call), route::service(view, call.namespace, call.service))
        else {
            return Ok(());
        };
        let mut instances = view.registry.instances_of(service).peekable();
        if instances.peek().is_none() {
            return self.check_reach(call, service.record(), None);
        }
        instances.try_for_each(|instance| self.check_reach(call, service.record(), Some(instance)))
    }

    /// Resolves when the rules exclude a running call. Missing facts do not end it: a pod may be deleted before its last response.
    pub(crate) async fn excluded(
        &self,
        call: &CallSpec<'_>,
        service: &ServiceRecord,
        instance: &InstanceRecord,
    ) -> CallError {
        let Some(rules) = self.network_rules(call) else { return pending().await };
        let mut changes = rules.changes();
        loop {
            if let Err(denial) = rules.check(&call.caller, service, Some(instance))
                && denial.code() == ErrorCode::PermissionDenied
            {
                self.record_denial(rules, call, &denial);
                return CallError::revoked(denial);
            }
            if changes.changed().await.is_err() {
                return pending().await;
            }
        }
    }

    fn record_denial(&self, rules: &dyn NetworkRules, call: &CallSpec<'_>, denial: &Error) {
        rules.record_denial(denial);
        if denial.code() == ErrorCode::PermissionDenied {
            self.audit.record(&call.caller, "call", || format!("service {}", shown(call.service)), Some(denial));
        }
    }
}
