//! Takes over the instances in this node's zone whose home is in another, so that their calls stop crossing zones.
//!
//! The new home decides this instead of the registry's leader, because only it knows whether it can reach the instance, and whether it
//! is shutting down.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use weft_cluster_base::ids::NodeId;
use weft_cluster_routing::home;
use weft_proto::internal::v1::{InstanceRecord, Rehomed};

use super::InstanceManager;

/// The time between two searches. It also keeps instances away from a node that crashes soon after each start.
const INTERVAL: Duration = Duration::from_secs(10);
/// The number of instances that are checked and moved at a time.
const BATCH_MAX: usize = 64;

/// Runs until the node stops.
pub(super) async fn run(instances: InstanceManager) {
    let registry = &instances.inner.registry;
    registry.ready().await;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let view = registry.view().borrow().clone();
        for batch in home::displaced(&view).chunks(BATCH_MAX) {
            take_reachable(&instances, batch).await;
        }
    }
}

async fn take_reachable(instances: &InstanceManager, batch: &[Arc<InstanceRecord>]) {
    let inner = &instances.inner;
    let results = join_all(batch.iter().map(|instance| inner.check(instance))).await;
    let mut by_home: BTreeMap<NodeId, Vec<Rehomed>> = BTreeMap::new();
    for (instance, _) in batch.iter().zip(results).filter(|(_, result)| result.is_ok()) {
        by_home.entry(NodeId(instance.home)).or_default().push(Rehomed { id: instance.id, home: inner.me.0 });
    }

    for (from, rehomed) in by_home {
        if !inner.leaving.load(Ordering::Acquire) {
            instances.move_homes(from, rehomed).await;
        }
    }
}
