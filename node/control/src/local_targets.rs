//! Keeps tenants from making a node connect to its own loopback and link-local addresses, or to the instances of other namespaces.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use weft_api::error;
use weft_cluster_base::Feature;
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::access::{self, Resource};
use weft_cluster_registry::registry::Service;
use weft_cluster_registry::view::ClusterView;
use weft_common::address::is_loopback_or_link_local;
use weft_common::instance_metadata::GRANTS_KEY;
use weft_host::Host;
use weft_proto::v1::{Error, ErrorCode, Permission};

/// A name that takes longer to resolve passes, and is checked at each connection.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks the `host:port` of an instance or a webhook of `namespace`. Returns whether its record must deny local addresses, which
/// the name could get later.
///
/// # Errors
/// `PERMISSION_DENIED` for a local address, unless the caller administers the cluster or runs on this machine, and for the
/// address of an instance in another namespace that the caller could not register.
pub(crate) async fn check(
    host: &Arc<dyn Host>,
    view: &ClusterView,
    caller: &Caller,
    namespace: &str,
    address: &str,
) -> Result<bool, Error> {
    if access::permits(view, caller, Permission::Admin, Resource::Cluster) {
        return Ok(false);
    }
    let found = tokio::time::timeout(LOOKUP_TIMEOUT, host.resolve(address)).await;
    let found = found.ok().and_then(Result::ok).unwrap_or_default();
    let is_local = found.iter().any(|at| is_loopback_or_link_local(at.ip()));
    // A local address is another one on each machine.
    if !is_local {
        check_other_namespaces(view, caller, namespace, address, &found)?;
    }

    if caller.remote.is_some_and(|remote| host.is_same_machine(remote)) {
        return Ok(false);
    }
    if is_local {
        let message = format!(
            "{address} is a loopback or link-local address, which {} may not choose from another machine: use an address that \
             other machines can reach, or connect to a node on the same machine",
            caller.principal
        );
        return Err(error(ErrorCode::PermissionDenied, message));
    }
    Ok(view.registry.supports(Feature::LocalTargetRules))
}

/// Rejects the address of another namespace's instance, whose service's roles would not apply to the calls.
fn check_other_namespaces(
    view: &ClusterView,
    caller: &Caller,
    namespace: &str,
    address: &str,
    resolved: &[SocketAddr],
) -> Result<(), Error> {
    let spellings: Vec<String> = resolved.iter().map(SocketAddr::to_string).chain([address.to_owned()]).collect();
    let registry = &view.registry;
    let holds = |service: &&Service| spellings.iter().any(|spelling| service.instance_at(spelling).is_some());
    if registry.services(namespace).any(|service| holds(&service)) {
        return Ok(());
    }
    // All namespaces can use a third party. An agent accepts only the calls to its own services, and its pod's address is soon reused.
    let is_protected = |service: &Service| {
        let on = Resource::Service(&service.record().namespace, &service.record().name);
        !service.is_external()
            && !registry.instances_of(service).all(|instance| instance.metadata.contains_key(GRANTS_KEY))
            && !access::permits(view, caller, Permission::Serve, on)
    };
    if registry.services_all().filter(holds).any(is_protected) {
        let message = format!(
            "{address} is an instance of a service in another namespace: check the address, or have a cluster administrator \
             register it"
        );
        return Err(error(ErrorCode::PermissionDenied, message));
    }
    Ok(())
}
