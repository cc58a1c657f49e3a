//! Advances the clock of the node's record of used permissions, and saves that record in the data directory.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};
use weft_cluster_base::SERVING_LEVEL_MIN;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::observed_access::AccessLedger;
use weft_host::{Host, Tasks, capacity};
use weft_storage::Storage;

const TICK: Duration = Duration::from_secs(1);
/// How soon the first use of a permission is saved.
const NEW_USE_DELAY: Duration = Duration::from_secs(5);
/// How soon the time of a repeated use is saved.
const REPEATED_USE_DELAY: Duration = Duration::from_secs(600);

/// Owns a node's [`AccessLedger`].
pub(crate) struct LedgerKeeper {
    pub(crate) ledger: AccessLedger,
    view: watch::Receiver<Arc<ClusterView>>,
    /// Locked during a write. `None` once the node is stopping.
    storage: Mutex<Option<Storage>>,
}

impl LedgerKeeper {
    /// Loads the ledger. Without access control all clients are anonymous, and nothing is recorded.
    pub(crate) async fn start(
        host: &Arc<dyn Host>,
        tasks: &Tasks,
        storage: &Storage,
        view: watch::Receiver<Arc<ClusterView>>,
    ) -> Arc<LedgerKeeper> {
        let ledger = AccessLedger::closed();
        if view.borrow().enforces_access {
            ledger.begin(&storage.observed_access().await, host.wall());
        }
        let keeper = Arc::new(LedgerKeeper { ledger, view, storage: Mutex::new(Some(storage.clone())) });
        tasks.spawn("access ledger", keeper.clone().run(host.clone(), storage.clone()));
        keeper
    }

    /// Saves the ledger for the last time.
    pub(crate) async fn close(&self) {
        self.save().await;
        self.storage.lock().await.take();
    }

    async fn run(self: Arc<Self>, host: Arc<dyn Host>, storage: Storage) {
        // A starting node can take its mode from the registry.
        if self.view.clone().wait_for(|view| view.enforces_access).await.is_err() {
            return;
        }
        if self.ledger.snapshot().is_none() {
            self.ledger.begin(&storage.observed_access().await, host.wall());
        }
        drop(storage);

        let mut attempted = Instant::now();
        // The first save records when the observation began.
        let mut delay = NEW_USE_DELAY;
        loop {
            sleep(TICK).await;
            let changes = self.ledger.tick(host.wall());
            if changes.has_overflowed {
                capacity::reached(
                    "observed_access_max",
                    "`weft role suggest` omits further identities, topics and methods",
                );
            }
            if changes.has_grown || changes.has_overflowed {
                delay = NEW_USE_DELAY;
            } else if changes.is_touched {
                delay = delay.min(REPEATED_USE_DELAY);
            }

            if attempted.elapsed() >= delay {
                attempted = Instant::now();
                if self.save().await {
                    delay = Duration::MAX;
                }
            }
        }
    }

    /// Returns whether the ledger was saved.
    async fn save(&self) -> bool {
        // The data directory must stay readable by its previous binary until the cluster's level has been raised.
        if self.view.borrow().registry.level() < SERVING_LEVEL_MIN {
            return false;
        }
        let storage = self.storage.lock().await;
        let Some((storage, record)) = storage.as_ref().zip(self.ledger.encode()) else { return false };
        let saved = storage.save_observed_access(record).await;
        saved.inspect_err(|error| tracing::warn!(%error, "cannot save the record of used permissions")).is_ok()
    }
}
