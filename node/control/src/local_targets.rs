//! Keeps remote tenants from making a node connect to its own loopback and link-local addresses.

use std::sync::Arc;
use std::time::Duration;

use weft_api::error;
use weft_cluster_base::Feature;
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::access::{self, Resource};
use weft_cluster_registry::view::ClusterView;
use weft_common::address::is_loopback_or_link_local;
use weft_host::Host;
use weft_proto::v1::{Error, ErrorCode, Permission};

/// A name that takes longer to resolve passes, and is checked at each connection.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks the `host:port` of an instance or a webhook. Returns whether its record must deny local addresses, which the name could
/// get later.
///
/// # Errors
/// `PERMISSION_DENIED` for a local address, unless the caller administers the cluster or runs on this machine.
pub(crate) async fn check(
    host: &Arc<dyn Host>,
    view: &ClusterView,
    caller: &Caller,
    address: &str,
) -> Result<bool, Error> {
    if access::permits(view, caller, Permission::Admin, Resource::Cluster)
        || caller.remote.is_some_and(|remote| host.is_same_machine(remote))
    {
        return Ok(false);
    }
    if let Ok(Ok(found)) = tokio::time::timeout(LOOKUP_TIMEOUT, host.resolve(address)).await
        && found.iter().any(|at| is_loopback_or_link_local(at.ip()))
    {
        let message = format!(
            "{address} is a loopback or link-local address, which {} may not choose from another machine: use an address that \
             other machines can reach, or connect to a node on the same machine",
            caller.principal
        );
        return Err(error(ErrorCode::PermissionDenied, message));
    }
    Ok(view.registry.supports(Feature::LocalTargetRules))
}
