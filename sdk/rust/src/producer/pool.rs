//! The producers that a client opens on demand, one for each topic and acknowledgement level.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use weft_proto::v1::{Ack, Event};

use super::session::SharedSessions;
use super::single::IdleSessions;
use super::{Pending, Producer};
use crate::client::Client;
use crate::error::Error;

/// The lock is fair, so events keep their order while the producer opens or applies backpressure.
type ProducerSlot = Arc<tokio::sync::Mutex<Option<Producer>>>;

#[derive(Default)]
pub(crate) struct ProducerPool {
    slots: Mutex<BTreeMap<(String, Ack), ProducerSlot>>,
    pub(super) idle_sessions: IdleSessions,
    pub(super) shared_sessions: SharedSessions,
}

impl ProducerPool {
    fn slot(&self, topic: &str, ack: Ack) -> ProducerSlot {
        let mut slots = self.slots.lock();
        let key = (topic.to_owned(), ack);
        if let Some(slot) = slots.get(&key) {
            return slot.clone();
        }
        // Topics that do not exist, or no longer do, must not accumulate.
        let is_running = |producer: &Producer| producer.membership().session.lock().ended.is_none();
        let is_open = |slot: &ProducerSlot| slot.try_lock().is_ok_and(|it| it.as_ref().is_some_and(is_running));
        slots.retain(|_, slot| Arc::strong_count(slot) > 1 || is_open(slot));
        slots.entry(key).or_default().clone()
    }
}

impl Client {
    /// Buffers an event in the client's shared [`Producer`] for `topic`, and returns a future of its receipt.
    ///
    /// The producer has the default settings. It opens on first use, and again after its topic was recreated or
    /// reconfigured. Await the receipts before the program exits.
    ///
    /// # Errors
    ///
    /// See [`ProducerBuilder::open`] and [`Producer::send`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// let receipt = client.send("orders", weft_sdk::event("customer-7", "one espresso")).await?.await?;
    /// println!("stored at offset {:?}", receipt.offset);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn send(&self, topic: &str, event: Event) -> Result<Pending, Error> {
        self.send_with(topic, event, Ack::Committed).await
    }

    /// Like [`Client::send`], with an acknowledgement level. `Handled` waits up to 30 seconds for all groups.
    ///
    /// # Errors
    ///
    /// See [`Client::send`].
    pub async fn send_with(&self, topic: &str, event: Event, ack: Ack) -> Result<Pending, Error> {
        let slot = self.producers().slot(topic, ack);
        let mut slot = slot.lock().await;
        if let Some(producer) = &*slot {
            if producer.membership().session.is_current() {
                return producer.send(event).await;
            }
            // Its events must be stored before later ones. Their failures are reported through their receipts.
            let _ = producer.close().await;
        }
        // A producer that held this client would keep the pool, and so itself, alive.
        let producer = self.in_namespace(self.configured_namespace()).producer(topic).ack(ack).open().await?;
        slot.insert(producer).send(event).await
    }
}
