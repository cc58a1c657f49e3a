//! The consumer group, and the ledger of its deliveries and acks.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result};
use bytes::Bytes;
use tokio::sync::{Semaphore, watch};
use weft_sdk::{Client, Delivery};

/// Acks that a consumer awaits at a time.
const ACKS_MAX: usize = 1_024;

/// The delivery and ack state of every row, and the violations found so far.
pub(crate) struct Ledger {
    state: Mutex<State>,
    confirmed: watch::Sender<usize>,
}

struct State {
    rows: Vec<RowState>,
    /// Per key, the last row delivered for the first time.
    newest: HashMap<Bytes, u32>,
    deliveries: usize,
    violations: Vec<String>,
}

#[derive(Clone, Copy, Default)]
struct RowState {
    /// The newest attempt delivered, as epoch, dispatch and number.
    newest: Option<(u64, u32, u32)>,
    /// The newest attempt when the ack was confirmed.
    acked: Option<(u64, u32, u32)>,
}

impl Ledger {
    pub(crate) fn new(rows: usize) -> Arc<Ledger> {
        let state = State {
            rows: vec![RowState::default(); rows],
            newest: HashMap::new(),
            deliveries: 0,
            violations: Vec::new(),
        };
        Arc::new(Ledger { state: Mutex::new(state), confirmed: watch::Sender::new(0) })
    }

    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a delivery and returns its row number, or `None` if the event is not a row.
    fn delivered(&self, delivery: &Delivery) -> Option<u32> {
        let State { rows, newest, deliveries, violations } = &mut *self.state();
        *deliveries += 1;
        let number: u32 = delivery.event.id.parse().ok().filter(|number| (*number as usize) < rows.len())?;
        let this = (delivery.epoch, delivery.dispatch, delivery.attempt);
        let seen = &mut rows[number as usize];
        // A delivery dispatched before the ack may still arrive. It can be a newer attempt of the same dispatch: a
        // consumer that lost its node gets its events again, and may then ack the first attempt.
        let dispatch = |(epoch, dispatch, _): (u64, u32, u32)| (epoch, dispatch);
        if let Some(acked) = seen.acked.filter(|acked| dispatch(this) > dispatch(*acked)) {
            violations.push(format!(
                "row {number} was delivered as {this:?} (epoch, dispatch, attempt) after the ack of {acked:?} was confirmed"
            ));
        }
        let first = seen.newest.is_none();
        seen.newest = seen.newest.max(Some(this));
        if first {
            let key = delivery.event.key.clone();
            if let Some(before) = newest.insert(key, number).filter(|before| *before > number) {
                violations.push(format!("row {number} was first delivered after row {before} of the same key"));
            }
        }
        Some(number)
    }

    fn acked(&self, number: u32) {
        let mut state = self.state();
        let seen = &mut state.rows[number as usize];
        if seen.acked.is_none() {
            seen.acked = seen.newest;
            self.confirmed.send_modify(|count| *count += 1);
        }
    }

    /// Rows whose ack is confirmed.
    pub(crate) fn confirmed(&self) -> usize {
        *self.confirmed.borrow()
    }

    /// Returns the number of deliveries, including redeliveries.
    pub(crate) fn deliveries(&self) -> usize {
        self.state().deliveries
    }

    /// Returns the violations of P4 and P5.
    pub(crate) fn violations(&self) -> Vec<String> {
        self.state().violations.clone()
    }
}

/// One consumer of the group; runs until it is aborted.
pub(crate) async fn consume(client: Client, topic: String, group: &'static str, ledger: Arc<Ledger>) -> Result<()> {
    let mut consumer =
        client.subscriber(&topic).credit(ACKS_MAX as u64).group(group).await.context("join the group")?;
    let permits = Arc::new(Semaphore::new(ACKS_MAX));
    loop {
        let delivery = consumer.next().await.context("next delivery")?;
        // Skip a delivery that was invalidated before the consumer saw it.
        if !delivery.handle.is_valid() {
            continue;
        }
        let number = ledger.delivered(&delivery);
        let permit = permits.clone().acquire_owned().await.context("the semaphore stays open")?;
        let ledger = ledger.clone();
        tokio::spawn(async move {
            // If the ack is rejected, the event is redelivered.
            if delivery.handle.ack_confirmed().await.is_ok()
                && let Some(number) = number
            {
                ledger.acked(number);
            }
            drop(permit);
        });
    }
}
