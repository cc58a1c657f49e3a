//! The context of a case: the frontend under test, its own topic, and the Rust SDK to set up and inspect the cluster.

use std::fmt::Debug;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tokio::time::{Instant, sleep};
use weft_sdk::{Ack, Client, ErrorCode, Event, GroupSettings, ParkedEvent, StartAt};

use super::Break;
use super::adapters::REFERENCE;
use super::frontend::{Consumer, Cursor, Delivery, Frontend, Membership, Observer, Publish, Rejection, Start, Stored};
use super::quiet_node::QuietNode;

/// The longest that a case may take.
pub(super) const CASE_TIMEOUT: Duration = Duration::from_secs(180);
/// The longest that a case waits for one condition.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long one read waits, and the pause between two queries.
pub(super) const POLL_TIME: Duration = Duration::from_millis(200);
/// Far longer than a case, so that no case can pass because a deadline expired.
pub(super) const ACK_DEADLINE_MS: u32 = 3_600_000;

pub(super) const GROUP: &str = "workers";

pub(super) struct Fixture {
    pub(super) frontend: &'static dyn Frontend,
    pub(super) address: String,
    pub(super) grpc_address: String,
    pub(super) quiet_node: QuietNode,
    pub(super) admin: Client,
    pub(super) topic: String,
    pub(super) fault: Option<Break>,
}

/// A keyless event whose ID and data are `name`.
pub(super) fn named(name: &str) -> Event {
    Event {
        id: name.into(),
        source: "/shop".into(),
        r#type: "order.placed".into(),
        datacontenttype: "text/plain".into(),
        data: name.to_owned().into(),
        ..Event::default()
    }
}

/// An event with every attribute that a consumer sees, and with bytes that are not text.
pub(super) fn detailed() -> Event {
    Event {
        key: "Zürich 7".into(),
        data: vec![0, 0xff, b'\n', 0x80].into(),
        subject: "eu/7".into(),
        datacontenttype: "application/octet-stream".into(),
        time_ms: 1_522_949_460_250,
        headers: [("tenant".into(), "a \"b\"\nc".into())].into(),
        ttl_s: 86_400,
        ..named("detailed")
    }
}

/// Fails unless the two values are equal.
pub(super) fn expect<T: PartialEq + Debug>(what: &str, found: T, expected: T) -> Result<()> {
    ensure!(found == expected, "{what}: found {found:?}, expected {expected:?}");
    Ok(())
}

/// Fails unless Weft rejected the operation with this code.
pub(super) fn expect_rejection<T>(what: &str, result: Result<T>, expected: ErrorCode) -> Result<()> {
    let Err(error) = result else { bail!("{what}: accepted, expected {expected:?}") };
    let rejection = error.downcast::<Rejection>()?;
    ensure!(rejection.code == expected, "{what}: found {rejection}, expected {expected:?}");
    Ok(())
}

/// Bounds a loop that waits for something.
pub(super) struct WaitLimit {
    what: &'static str,
    until: Instant,
}

impl WaitLimit {
    pub(super) fn new(what: &'static str) -> WaitLimit {
        WaitLimit { what, until: Instant::now() + WAIT_TIMEOUT }
    }

    pub(super) fn check(&self) -> Result<()> {
        ensure!(Instant::now() < self.until, "timed out waiting for {}", self.what);
        Ok(())
    }
}

pub(super) async fn next_delivery(consumer: &mut dyn Consumer) -> Result<Delivery> {
    let limit = WaitLimit::new("a delivery");
    loop {
        match consumer.receive(POLL_TIME).await? {
            Some(delivery) => return Ok(delivery),
            None => limit.check()?,
        }
    }
}

pub(super) async fn next_observed(observer: &mut dyn Observer) -> Result<(Event, Cursor)> {
    let limit = WaitLimit::new("an observed event");
    loop {
        match observer.receive(POLL_TIME).await? {
            Some(observed) => return Ok(observed),
            None => limit.check()?,
        }
    }
}

impl Fixture {
    /// Returns the part of an event that the frontend can represent.
    pub(super) fn representable(&self, event: Event) -> Event {
        if self.frontend.uses_kafka_records() { Event { ttl_s: 0, ..event } } else { event }
    }

    pub(super) async fn create_topic(&self, partitions: u32) -> Result<()> {
        self.admin.topics().create(&self.topic, partitions).await?;
        Ok(())
    }

    /// Creates the group. `max_deliveries` of 0 is unlimited.
    pub(super) async fn create_group(&self, max_deliveries: u32, ack_deadline_ms: u32) -> Result<()> {
        let settings = GroupSettings {
            ack_deadline_ms: Some(ack_deadline_ms),
            max_deliveries: Some(max_deliveries),
            backoff_first_ms: Some(100),
            ..GroupSettings::default()
        };
        self.admin.groups().create(&self.topic, GROUP, StartAt::Earliest, settings).await?;
        Ok(())
    }

    /// Creates a topic with one partition, its group, and events with these names.
    pub(super) async fn prepare(&self, max_deliveries: u32, names: &[&str]) -> Result<()> {
        self.create_topic(1).await?;
        self.create_group(max_deliveries, ACK_DEADLINE_MS).await?;
        for name in names {
            self.store(named(name)).await?;
        }
        Ok(())
    }

    /// Publishes an event without the frontend under test.
    pub(super) async fn store(&self, event: Event) -> Result<Stored> {
        let publish = Publish { topic: &self.topic, events: &[event], ack: Ack::Committed };
        Ok(REFERENCE.publish(&self.grpc_address, publish).await?.pop().context("a result")??)
    }

    pub(super) async fn publish_all(&self, events: &[Event], ack: Ack) -> Result<Vec<Result<Stored, Rejection>>> {
        let results = self.frontend.publish(&self.address, Publish { topic: &self.topic, events, ack }).await?;
        expect("number of results", results.len(), events.len())?;
        Ok(results)
    }

    pub(super) async fn publish(&self, event: Event) -> Result<Stored> {
        Ok(self.publish_all(&[event], Ack::Committed).await?.remove(0)?)
    }

    pub(super) fn membership(&self, prefetch: u32) -> Membership<'_> {
        Membership { topic: &self.topic, group: GROUP, prefetch }
    }

    pub(super) async fn join(&self) -> Result<Box<dyn Consumer>> {
        self.frontend.join(&self.address, self.membership(1)).await
    }

    pub(super) async fn observe(&self, start: Start) -> Result<Box<dyn Observer>> {
        self.frontend.observe(&self.address, &self.topic, start).await
    }

    /// Returns the number of events that the topic has stored, not counting delayed ones.
    pub(super) async fn stored_count(&self) -> Result<u64> {
        let limit = WaitLimit::new("all shard leaders");
        loop {
            let partitions = self.admin.topics().describe(&self.topic).await?.partitions;
            match partitions.iter().map(|partition| partition.end_offset).sum() {
                Some(count) => return Ok(count),
                None => limit.check()?,
            }
            sleep(POLL_TIME).await;
        }
    }

    /// Whether the group of a topic with one partition has acked or dead-lettered every event.
    pub(super) async fn is_drained(&self) -> Result<bool> {
        let cursors = self.admin.groups().describe(&self.topic, GROUP).await?.cursors;
        Ok(cursors.first().is_some_and(|cursor| cursor.lag == 0))
    }

    /// Waits until the group has dead letters, and returns them.
    pub(super) async fn dead_letters(&self) -> Result<Vec<ParkedEvent>> {
        let limit = WaitLimit::new("a dead letter");
        loop {
            let events = self.admin.groups().parked(&self.topic, GROUP, "").await?.events;
            if !events.is_empty() {
                return Ok(events);
            }
            limit.check()?;
            sleep(POLL_TIME).await;
        }
    }
}
