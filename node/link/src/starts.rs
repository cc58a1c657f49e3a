//! Rejects peers that run on an old copy of their data directory, by the latest known start of each.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use weft_cluster_base::ids::{NodeId, Start};
use weft_cluster_membership::lineage::Lineage;

use tokio::sync::{SetOnce, watch};

use super::peers::{Refusal, code};
use super::{Inner, Peer};
use weft_host::BoxFuture;

/// The latest known start of each node.
pub type Starts = BTreeMap<NodeId, Start>;

/// Durable storage for starts. Each future resolves when its write is durable or has failed.
pub trait StartStore: Send + Sync + 'static {
    /// Saves the starts of peers.
    fn save(&self, starts: Starts) -> BoxFuture<'_, ()>;
    /// Records that other nodes can learn of this node's current start.
    fn announce(&self) -> BoxFuture<'_, ()>;
}

/// The node starts recorded in a data directory. Empty by default.
#[derive(Default)]
pub struct StartHistory {
    /// This node's own starts.
    pub lineage: Lineage,
    /// The starts of peers.
    pub peers: Starts,
    /// Where changes are saved.
    pub store: Option<Arc<dyn StartStore>>,
}

/// The starts that this node knows from links, from the registry and from its disk.
pub(super) struct StartLedger {
    pub(super) lineage: Lineage,
    known: Mutex<KnownStarts>,
    store: Option<Arc<dyn StartStore>>,
    /// Held while saving, so that an earlier state never overwrites a later one.
    saving: tokio::sync::Mutex<()>,
    is_announcing: AtomicBool,
    announced: SetOnce<()>,
    /// Why a peer rejected this node as an old copy.
    outdated: watch::Sender<Option<String>>,
}

struct KnownStarts {
    latest: Starts,
    /// The registry's starts. A start that only this node has seen may be that of an old copy.
    registered: Starts,
}

impl StartLedger {
    pub(super) fn new(history: StartHistory) -> StartLedger {
        StartLedger {
            lineage: history.lineage,
            known: Mutex::new(KnownStarts { latest: history.peers, registered: Starts::new() }),
            store: history.store,
            saving: tokio::sync::Mutex::default(),
            is_announcing: AtomicBool::new(false),
            announced: SetOnce::new(),
            outdated: watch::Sender::new(None),
        }
    }

    /// Records that a peer rejected this node as an old copy.
    pub(super) fn mark_outdated(&self, reason: &str) {
        self.outdated.send_replace(Some(reason.to_owned()));
    }

    /// Resolves with the reason once a peer has rejected this node as an old copy.
    pub(super) async fn wait_until_outdated(&self) -> String {
        let mut outdated = self.outdated.subscribe();
        let reason = outdated.wait_for(Option::is_some).await.expect("the sender is borrowed").clone();
        reason.unwrap_or_default()
    }

    async fn save(&self) {
        let Some(store) = &self.store else { return };
        let _turn = self.saving.lock().await;
        let starts = self.known.lock().latest.clone();
        store.save(starts).await;
    }
}

impl Inner {
    /// Accepts a peer unless it contradicts a known start. A new start is saved before the peer gets a response, because this node
    /// may be the only one to see it.
    pub(super) async fn admit(&self, peer: &Peer) -> Result<(), Refusal> {
        let is_new = {
            let mut known = self.ledger.known.lock();
            for seen in [&known.latest, &known.registered].into_iter().filter_map(|starts| starts.get(&peer.id)) {
                check(peer, *seen)?;
            }
            known.latest.insert(peer.id, peer.current_start()) != Some(peer.current_start())
        };
        if is_new {
            self.ledger.save().await;
        }
        Ok(())
    }

    /// Resolves once the data directory records that other nodes can learn of this start. Cancel-safe.
    pub(super) async fn announce(self: &Arc<Self>) {
        let Some(store) = self.ledger.store.clone() else { return };
        if !self.ledger.is_announcing.swap(true, Ordering::AcqRel) {
            let inner = self.clone();
            self.tasks.spawn("link starts", async move {
                store.announce().await;
                let _ = inner.ledger.announced.set(());
            });
        }
        self.ledger.announced.wait().await;
    }

    /// Adopts the starts that the registry records, and closes links to peers that contradict them. Called periodically.
    pub(super) fn adopt_starts(self: &Arc<Self>, starts: impl IntoIterator<Item = (NodeId, Start)>) {
        let mut has_changed = false;
        for (node, start) in starts {
            self.ledger.known.lock().registered.insert(node, start);
            let mut rejected = None;
            if let Some(link) = self.slot(node).and_then(|slot| slot.current())
                && let Err(refusal) = check(&link.peer, start)
            {
                link.connection.close(code::OLD, refusal.reason().as_bytes());
                rejected = Some(link.peer.current_start());
            }
            // The start of a rejected copy must not lock out the original.
            let mut known = self.ledger.known.lock();
            if known.latest.get(&node).is_none_or(|latest| latest.is_old(start) || Some(*latest) == rejected) {
                known.latest.insert(node, start);
                has_changed = true;
            }
        }
        if has_changed {
            let inner = self.clone();
            self.tasks.spawn("link starts", async move { inner.ledger.save().await });
        }
    }

    /// Forgets a node that has left permanently.
    pub(super) fn forget_start(&self, node: NodeId) {
        let mut known = self.ledger.known.lock();
        known.latest.remove(&node);
        known.registered.remove(&node);
    }
}

/// Checks that a peer's data directory has been through the start `seen`.
fn check(peer: &Peer, seen: Start) -> Result<(), Refusal> {
    let current = peer.generation;
    let known = seen.generation;
    if current < known {
        return Err(Refusal::Old(format!("its generation {known} was seen before, but this is generation {current}")));
    }
    if peer.current_start().is_old(seen) || peer.lineage.lacks(seen) {
        return Err(Refusal::Old(format!("a different start with generation {known} was seen before")));
    }
    Ok(())
}
