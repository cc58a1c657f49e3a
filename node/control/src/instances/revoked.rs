//! Removes the instances whose owner has lost its token or its permission, while this node leads the registry.

use std::time::Duration;

use weft_cluster_routing::home;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{InstanceRecord, RemoveInstance};

use super::{CHANGE_TIMEOUT, InstanceManager};

/// The time between two searches.
const INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the node stops.
pub(super) async fn run(instances: InstanceManager) {
    let registry = &instances.inner.registry;
    loop {
        tokio::time::sleep(INTERVAL).await;
        if !registry.acting() {
            continue;
        }
        let view = registry.view().borrow().clone();
        for instance in view.registry.instances() {
            if let Some(reason) = home::revocation(&view, instance)
                && !remove(&instances, instance, reason).await
            {
                break;
            }
        }
    }
}

/// Returns whether the instance was removed. It stays if it has been registered again.
async fn remove(instances: &InstanceManager, instance: &InstanceRecord, reason: String) -> bool {
    let InstanceRecord { id, namespace, service, address, registered_ms, .. } = instance;
    let remove = RemoveInstance { id: *id, home: 0, reason: reason.clone(), registered_ms: *registered_ms };
    let caller = instances.inner.registry.node_caller();
    let removed = instances.change(&caller, Command::RemoveInstance(remove), CHANGE_TIMEOUT).await;
    match &removed {
        Ok(_) => tracing::warn!(namespace, service, address, reason, "removed an instance"),
        Err(failure) => {
            tracing::warn!(namespace, service, address, error = failure.message, "cannot remove an instance; retrying");
        }
    }
    removed.is_ok()
}
