//! Wakes a producer that has added a group to its transaction, but does not send the offsets.
//!
//! Since version 2.10, librdkafka can keep a group's coordinator after it has dropped that broker, as it does after a switch or a restart
//! of all brokers. It then waits until any of its connections opens or closes (librdkafka issue 5511), so the node closes one.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use crate::context::Frontend;

/// Clients send the offsets at once, unless they are looking for the group's coordinator.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// The namespace and name of the group that a connection has added last, until its transaction ends.
#[derive(Default)]
pub(crate) struct AwaitedOffsets(watch::Sender<Option<(Arc<str>, String)>>);

impl AwaitedOffsets {
    pub(super) fn expect(&self, namespace: Arc<str>, group: String) {
        self.0.send_replace(Some((namespace, group)));
    }

    pub(super) fn clear(&self) {
        self.0.send_if_modified(|awaited| awaited.take().is_some());
    }

    /// Resolves when offsets are overdue. Other producers' pending offsets hide that, so the group is checked repeatedly.
    pub(crate) async fn overdue(&self, frontend: &Frontend) {
        let mut changes = self.0.subscribe();
        loop {
            let awaited = changes.borrow_and_update().clone();
            let Some((namespace, group)) = awaited else {
                changes.changed().await.expect("the sender is borrowed");
                continue;
            };
            if timeout(SEND_TIMEOUT, changes.changed()).await.is_ok() {
                continue;
            }
            let pending = frontend.backends.groups.transactions().pending_offsets(&namespace, &group).await;
            if pending.is_ok_and(|offsets| offsets.is_empty()) && !changes.has_changed().unwrap_or(true) {
                return;
            }
        }
    }
}
