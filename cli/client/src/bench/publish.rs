//! `weft bench publish`.

use std::sync::Arc;

use weft_cli_base::args::BenchPublish;
use weft_cli_base::failure::Failure;
use weft_load::{Events, LoadClient};
use weft_sdk::{Event, Producer};

use super::session::Session;
use super::summary::Workload;
use super::topic::{Deletes, producers, with_topic};

pub(super) async fn run(args: &BenchPublish, session: &mut Session<'_>) -> Result<(), Failure> {
    with_topic(session, args.partitions, Deletes::Oldest, async |session, topic| {
        let clients = session.connect().await?;
        let producers = session.prepare(producers(&clients, topic)).await?;
        let publishers = Publisher::all(session, producers);
        let workload = Workload { name: "publish", unit: "event", size_bytes: args.load.size as usize };
        session.measure(workload, publishers).await
    })
    .await
}

/// Publishes one event at a time. Publishers share a producer, which batches their events.
pub(super) struct Publisher {
    producer: Arc<Producer>,
    events: Arc<Events>,
    next_number: u64,
    /// The number of publishers, so that their keys differ.
    stride: u64,
}

impl Publisher {
    /// Returns as many publishers as the session's concurrency.
    pub(super) fn all(session: &Session<'_>, producers: Vec<Producer>) -> Vec<Publisher> {
        let producers = Vec::from_iter(producers.into_iter().map(Arc::new));
        let events = Arc::new(Events::of(session.flags.size as usize));
        let stride = session.concurrency as u64;
        let numbered = (0..stride).zip(producers.iter().cycle().cloned());
        numbered
            .map(|(next_number, producer)| Publisher { producer, events: events.clone(), next_number, stride })
            .collect()
    }

    pub(super) fn next_event(&mut self) -> Event {
        self.next_number += self.stride;
        self.events.make(self.next_number)
    }

    /// Waits until the event is committed.
    pub(super) async fn publish(&self, event: Event) -> Result<(), Failure> {
        self.producer.send(event).await?.await?;
        Ok(())
    }
}

impl LoadClient<Failure> for Publisher {
    async fn send_request(&mut self, _turn: usize) -> Result<(), Failure> {
        let event = self.next_event();
        self.publish(event).await
    }
}
