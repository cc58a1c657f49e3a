//! Checks a call against its caller's roles.

use weft_cluster_registry::access::{self, Resource};
use weft_cluster_registry::policy::CallTarget;
use weft_cluster_registry::registry::names;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::observed_access::AccessLedger;
use weft_cluster_routing::route;
use weft_proto::v1::{Error, Permission};

use crate::CallProxy;
use crate::call::CallSpec;
use crate::call::protocol::Protocol;

/// Checks that the caller may call the method. `path` is the request's path. Routing rejects unknown services later.
///
/// # Errors
/// `UNAUTHENTICATED` or `PERMISSION_DENIED`.
pub(crate) fn allowed(view: &ClusterView, call: &CallSpec<'_>, path: &str) -> Result<(), Error> {
    allowed_and_recorded(view, call, path, &AccessLedger::default())
}

/// Like [`allowed`], and records a permitted call in `ledger`.
pub(crate) fn allowed_and_recorded(
    view: &ClusterView,
    call: &CallSpec<'_>,
    path: &str,
    ledger: &AccessLedger,
) -> Result<(), Error> {
    let check = |on: Resource<'_>| {
        if let Err(denial) = access::check(view, &call.caller, Permission::Call, on) {
            // Without a service, the name that the call uses is the only one.
            let service = if on == Resource::Anything { Resource::Service(call.namespace, call.service) } else { on };
            return if access::needs_no_role(view, &call.caller, service) { Ok(()) } else { Err(denial) };
        }
        ledger.record(view, &call.caller, Permission::Call, on);
        Ok(())
    };
    let Ok(service) = route::service(view, call.namespace, call.service) else {
        return check(Resource::Anything);
    };
    let name = &service.record().name;
    // Calling any method with JSON requires the service's descriptors.
    if is_reflection(call, path) {
        return check(Resource::Service(call.namespace, name));
    }
    let path = if name.starts_with(names::HTTP) { path } else { "" };
    let target = CallTarget { service: call.service, method: call.method, path };
    access::check_call(view, &call.caller, call.namespace, name, &target)?;
    ledger.record_call(view, &call.caller, service, &target);
    Ok(())
}

/// Returns whether a call is a gRPC reflection request, which a node sends to an instance on behalf of a client.
pub(crate) fn is_reflection(call: &CallSpec<'_>, path: &str) -> bool {
    path.starts_with("/grpc.reflection.") && names::is_grpc(call.service)
}

impl<P: Protocol> CallProxy<P> {
    /// Returns whether roles keep the caller from calling some of the service's methods.
    pub fn is_limited_to_methods(&self, call: &CallSpec<'_>) -> bool {
        let view = self.router.view.borrow();
        if !view.enforces_access {
            return false;
        }
        let service = route::service(&view, call.namespace, call.service);
        service.is_ok_and(|service| !access::may_call_all(&view, &call.caller, call.namespace, &service.record().name))
    }
}
