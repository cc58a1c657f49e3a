//! A group with a filter and a limit for deliveries, and events that meet these: some are not wanted, some always fail, some expire
//! behind those, and some are delayed.

use std::time::Duration;

use rand::RngExt as _;
use weft_sdk::producer::EventReceipt;
use weft_sdk::{Client, Delivery, Event, GroupSettings, StartAt};

use super::consume::GROUP;
use super::publish::{answer, invoke, of_event};
use super::{AGAIN, Phase, Shared, TOPIC, event};
use crate::history::What;

/// Failures after which the group parks an event.
const MAX_DELIVERIES: u32 = 4;
/// Between two of them: all together take longer than an event lives.
const NACK_DELAY: Duration = Duration::from_millis(500);
const TTL_S: u32 = 1;
/// How long the producer tries; longer than any fault lasts.
const TIMEOUT: Duration = Duration::from_secs(60);

/// What is special about an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Nothing.
    Plain,
    /// The filter passes over it.
    Unwanted,
    /// Consumers nack it each time.
    Failing,
    /// It has a time to live.
    Perishable,
    /// It is stored later.
    Delayed,
}

impl Kind {
    /// That of the event with this number.
    pub fn of(id: u64) -> Kind {
        match id % 23 {
            0 => Kind::Failing,
            1..=4 => Kind::Unwanted,
            5..=10 => Kind::Perishable,
            11..=13 => Kind::Delayed,
            _ => Kind::Plain,
        }
    }
}

pub(super) async fn create_group(shared: &Shared, client: &Client) {
    let settings = GroupSettings {
        ack_deadline_ms: Some(shared.habits.ack_deadline.as_millis() as u32),
        max_deliveries: Some(MAX_DELIVERIES),
        filter: Some("type = wanted".into()),
        ..GroupSettings::default()
    };
    while client.groups().create(TOPIC, GROUP, StartAt::Earliest, settings.clone()).await.is_err()
        && client.groups().describe(TOPIC, GROUP).await.is_err()
    {
        tokio::time::sleep(AGAIN).await;
    }
}

/// A producer of all kinds.
pub(super) async fn publisher(shared: Shared) {
    const WHO: &str = "picky";
    let mut rng = shared.rng(60);
    let client = shared.connect_surely(0).await;
    let producer = loop {
        match client.producer(TOPIC).timeout(TIMEOUT).open().await {
            Ok(producer) => break producer,
            Err(_) => tokio::time::sleep(AGAIN).await,
        }
    };
    while shared.phase() == Phase::Storm {
        let id = shared.next_id();
        let mut event = Event { r#type: "wanted".into(), ..event(id, &mut rng) };
        let now_ms = turmoil::since_epoch().unwrap_or_default().as_millis() as i64;
        match Kind::of(id) {
            Kind::Unwanted => event.r#type = "other".into(),
            Kind::Perishable => event.ttl_s = TTL_S,
            Kind::Delayed => event.deliver_at_ms = now_ms + rng.random_range(100..3_000),
            Kind::Plain | Kind::Failing => {}
        }
        // What is delayed has no place in the order of its producer.
        invoke(&shared, WHO, id, String::from_utf8_lossy(&event.key).into_owned(), Kind::of(id) != Kind::Delayed);
        let sent = producer.send(event).await;
        let shared = shared.clone();
        let client = client.clone();
        tokio::spawn(async move {
            let outcome = async { sent?.await }.await;
            if let Ok(EventReceipt { partition, ticket: Some(ticket), .. }) = outcome {
                let offset = fired(&client, partition, ticket).await;
                shared.history.add(WHO, What::Fired { id, partition, offset });
            }
            answer(&shared, WHO, id, outcome.map(|receipt| of_event(&receipt)));
        });
        tokio::time::sleep(Duration::from_millis(rng.random_range(5..50))).await;
    }
    let _ = producer.close().await;
    std::future::pending().await
}

/// Waits for the offset that a ticket ends as.
async fn fired(client: &Client, partition: u32, ticket: u64) -> u64 {
    loop {
        tokio::time::sleep(AGAIN * 5).await;
        if let Some(offset) = client.schedules().ticket(TOPIC, partition, ticket).await.ok().and_then(|it| it.offset) {
            return offset;
        }
    }
}

/// Nacks an event. Deliveries that get lost are failures, too, so any nack may be the last that a consumer knows of.
pub(super) fn refuse(shared: &Shared, who: &str, delivery: &Delivery) {
    let Delivery { partition, offset, epoch, .. } = *delivery;
    shared.history.add(who, What::GivenUp { partition, offset, epoch });
    delivery.handle.nack(NACK_DELAY);
}

/// Notes, when the log and the dead-letter topic are read, which events no consumer needs to have seen.
pub(super) async fn read_spared(shared: &Shared) {
    for entry in shared.history.entries() {
        let (partition, offset) = match entry.what {
            What::Final { partition, offset, id, .. } if matches!(Kind::of(id), Kind::Unwanted | Kind::Perishable) => {
                (partition, offset)
            }
            What::Parked { partition, offset, .. } => (partition, offset),
            _ => continue,
        };
        shared.history.add("reader", What::Spared { partition, offset });
    }
    let client = shared.connect_surely(1).await;
    let cursors = loop {
        match client.topics().describe(TOPIC).await.map(|mut topic| (topic.groups.pop(), topic.partitions.len())) {
            Ok((Some(group), partitions)) if group.cursors.len() == partitions => break group.cursors,
            _ => tokio::time::sleep(AGAIN).await,
        }
    };
    shared.history.add("reader", What::Expired { events: cursors.iter().map(|cursor| cursor.expired).sum() });
}
