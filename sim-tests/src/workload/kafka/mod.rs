//! Kafka clients, and the state that those of one simulation share.

pub mod client;
pub mod consumer;
pub mod groups;
pub mod history;
mod producer;
mod reads;
mod server_assigned;
pub mod transactions;

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};

use self::history::{Entry, KafkaHistory, Operation};

/// The port of each node's Kafka listener.
pub const PORT: u16 = 9_092;
pub const TOPIC: &str = "orders";
pub const GROUP: &str = "billing";
pub const PARTITIONS: i32 = 3;

pub fn now() -> Duration {
    turmoil::sim_elapsed().expect("clients run in the simulation")
}

pub struct KafkaWorkload {
    /// The Kafka address of each node.
    pub addresses: Vec<String>,
    pub history: RefCell<KafkaHistory>,
    /// Producers create new batches while this is set.
    pub producing: Cell<bool>,
    /// Consumers restart every few seconds while this is set.
    pub restarting_consumers: Cell<bool>,
    /// Multiplies the time for which clients idle.
    pub(super) slowdown: u64,
    rng: RefCell<StdRng>,
}

impl KafkaWorkload {
    pub fn new(seed: u64, addresses: Vec<String>) -> Self {
        Self {
            addresses,
            history: RefCell::default(),
            producing: Cell::new(true),
            restarting_consumers: Cell::new(false),
            slowdown: 1,
            rng: RefCell::new(StdRng::seed_from_u64(seed)),
        }
    }

    pub fn random(&self, range: Range<u64>) -> u64 {
        self.rng.borrow_mut().random_range(range)
    }

    pub async fn pause(&self, range_ms: Range<u64>) {
        tokio::time::sleep(Duration::from_millis(self.random(range_ms))).await;
    }

    /// Waits between two rounds of a client.
    async fn idle(&self, range_ms: Range<u64>) {
        self.pause(range_ms.start..range_ms.end * self.slowdown).await;
    }

    /// Completes when a consumer should restart, which may be never.
    pub async fn next_consumer_restart(&self) {
        loop {
            self.pause(1_000..8_000).await;
            if self.restarting_consumers.get() {
                return;
            }
        }
    }

    /// Records an operation that ends now.
    pub fn record(&self, began: Duration, operation: Operation) {
        tracing::debug!(?began, at = ?now(), ?operation);
        self.history.borrow_mut().entries.push(Entry { began, ended: now(), operation });
    }

    /// Records a request that has no response yet, and returns its index for [`Self::complete`].
    pub fn begin(&self, operation: Operation) -> usize {
        tracing::debug!(began = ?now(), ?operation);
        let entries = &mut self.history.borrow_mut().entries;
        entries.push(Entry { began: now(), ended: Duration::MAX, operation });
        entries.len() - 1
    }

    pub fn complete(&self, index: usize, operation: Operation) {
        tracing::debug!(at = ?now(), ?operation);
        let entry = &mut self.history.borrow_mut().entries[index];
        entry.ended = now();
        entry.operation = operation;
    }
}
