//! Ends the tunnels to a node that has gone silent. TCP would retransmit for 15 minutes, and a gRPC channel would wait as long.
//!
//! A node that accepts no connection may only be at its limit, so the cluster must confirm its loss. The same checks find the nodes that are
//! [cut off](crate::cut_off).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::sleep;
use tokio_util::io::{InspectReader, InspectWriter};
use tokio_util::sync::CancellationToken;
use weft_host::Io;

use crate::control::ControlConnection;
use crate::nodes::NodeDialer;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The node has sent the latest bytes.
const RESPONDED: u8 = 0;
/// The agent has sent the latest bytes.
const WAITING: u8 = 1;
/// The agent was already waiting at the last check.
const OVERDUE: u8 = 2;

/// The state that all tunnels to one node share.
#[derive(Default)]
pub(crate) struct NodeActivity {
    progress: AtomicU8,
    pub(crate) lost: CancellationToken,
}

impl NodeActivity {
    /// Returns a tunnel whose reads and writes are recorded.
    pub(crate) fn track(&self, tunnel: Box<dyn Io>) -> impl AsyncRead + AsyncWrite + Unpin {
        let tunnel = InspectReader::new(tunnel, |_: &[u8]| self.progress.store(RESPONDED, Ordering::Relaxed));
        InspectWriter::new(tunnel, |_: &[u8]| {
            self.progress.fetch_max(WAITING, Ordering::Relaxed);
        })
    }
}

/// The nodes with open tunnels, by address.
#[derive(Default)]
pub(crate) struct ActiveNodes(Mutex<BTreeMap<String, Weak<NodeActivity>>>);

impl ActiveNodes {
    pub(crate) fn get_or_insert(&self, address: &str) -> Arc<NodeActivity> {
        let mut nodes = self.0.lock();
        let known = nodes.get(address).and_then(Weak::upgrade);
        let activity = known.filter(|activity| !activity.lost.is_cancelled()).unwrap_or_default();
        nodes.insert(address.to_owned(), Arc::downgrade(&activity));
        activity
    }

    fn list(&self) -> Vec<(String, Arc<NodeActivity>)> {
        let mut nodes = self.0.lock();
        nodes.retain(|_, activity| activity.strong_count() > 0);
        nodes.iter().filter_map(|(address, activity)| Some((address.clone(), activity.upgrade()?))).collect()
    }
}

/// Never returns.
pub(crate) async fn check_periodically(control: Arc<ControlConnection>) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let active = control.nodes.active.list();
        let unreachable = control.cut_off.unreachable();
        tokio::join!(
            join_all(active.iter().map(|(address, activity)| check(&control.nodes, address, activity))),
            join_all(unreachable.iter().map(|(name, address)| check_unreachable(&control, name, address))),
        );
    }
}

async fn check_unreachable(control: &ControlConnection, name: &str, address: &str) {
    let version = control.table.borrow().version();
    let is_behind = control.nodes.may_be_behind(address, version).await;
    if control.cut_off.set_behind(name, is_behind)
        && let Some((_, activity)) = control.nodes.active.list().into_iter().find(|(other, _)| other == address)
    {
        tracing::warn!(address, "a node is cut off from its cluster; closing the connections through it");
        activity.lost.cancel();
    }
}

async fn check(nodes: &NodeDialer, address: &str, activity: &NodeActivity) {
    let progress = &activity.progress;
    let is_overdue = progress.compare_exchange(WAITING, OVERDUE, Ordering::Relaxed, Ordering::Relaxed) == Err(OVERDUE);
    if !is_overdue && nodes.is_member(address) {
        return;
    }

    progress.store(OVERDUE, Ordering::Relaxed);
    if nodes.responds(address).await {
        return progress.store(RESPONDED, Ordering::Relaxed);
    }
    if nodes.refresh().await.is_ok() && !nodes.is_member(address) && progress.load(Ordering::Relaxed) == OVERDUE {
        tracing::warn!(address, "a node is down; closing the connections through it");
        activity.lost.cancel();
    }
}
