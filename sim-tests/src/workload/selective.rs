//! A group with a filter and a delivery limit, and events that exercise both: some are filtered out, some always fail,
//! some expire while they wait behind failing ones, and some are delayed.

use std::time::Duration;

use rand::RngExt as _;
use weft_sdk::producer::EventReceipt;
use weft_sdk::{Client, Delivery, Event, GroupSettings, StartAt};

use super::consume::GROUP;
use super::publish::{invoke, of_event, record_result};
use super::{Phase, RETRY_DELAY, TOPIC, WorkloadContext, event};
use crate::history::HistoryEvent;

/// Failures after which the group parks an event.
const MAX_DELIVERIES: u32 = 4;
/// The delay between failures. All the delays together exceed an event's TTL.
const NACK_DELAY: Duration = Duration::from_millis(500);
const TTL_S: u32 = 1;
/// How long the producer tries; longer than any fault lasts.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The special treatment that an event gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A normal event.
    Plain,
    /// The group's filter skips the event.
    Unwanted,
    /// Consumers nack it each time.
    Failing,
    /// It has a time to live.
    Perishable,
    /// The event has a delivery time in the future.
    Delayed,
}

impl Kind {
    /// Returns the kind of the event with this number.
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

pub(super) async fn create_group(shared: &WorkloadContext, client: &Client) {
    let settings = GroupSettings {
        ack_deadline_ms: Some(shared.plan.group.ack_deadline.as_millis() as u32),
        max_deliveries: Some(MAX_DELIVERIES),
        filter: Some("type = wanted".into()),
        ..GroupSettings::default()
    };
    while client.groups().create(TOPIC, GROUP, StartAt::Earliest, settings.clone()).await.is_err()
        && client.groups().describe(TOPIC, GROUP).await.is_err()
    {
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Publishes events of all kinds until the storm ends.
pub(super) async fn publisher(shared: WorkloadContext) {
    const WHO: &str = "picky";
    let mut rng = shared.rng(60);
    let client = shared.connect_with_retry(0).await;
    let producer = loop {
        match client.producer(TOPIC).timeout(TIMEOUT).open().await {
            Ok(producer) => break producer,
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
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
        // A delayed event is exempt from its producer's ordering.
        invoke(&shared, WHO, id, String::from_utf8_lossy(&event.key).into_owned(), Kind::of(id) != Kind::Delayed);
        let sent = producer.send(event).await;
        let shared = shared.clone();
        let client = client.clone();
        tokio::spawn(async move {
            let outcome = async { sent?.await }.await;
            if let Ok(EventReceipt { partition, ticket: Some(ticket), .. }) = outcome {
                let offset = fired(&client, partition, ticket).await;
                shared.history.add(WHO, HistoryEvent::Fired { id, partition, offset });
            }
            record_result(&shared, WHO, id, outcome.map(|receipt| of_event(&receipt)));
        });
        tokio::time::sleep(Duration::from_millis(rng.random_range(5..50))).await;
    }
    let _ = producer.close().await;
    std::future::pending().await
}

/// Waits until a ticket has fired, and returns its offset.
async fn fired(client: &Client, partition: u32, ticket: u64) -> u64 {
    loop {
        tokio::time::sleep(RETRY_DELAY * 5).await;
        if let Some(offset) = client.schedules().ticket(TOPIC, partition, ticket).await.ok().and_then(|it| it.offset) {
            return offset;
        }
    }
}

/// Nacks an event. Lost deliveries also count as failures, so any nack may be the last one before the event is
/// dead-lettered.
pub(super) fn refuse(shared: &WorkloadContext, who: &str, delivery: &Delivery) {
    let Delivery { partition, offset, epoch, .. } = *delivery;
    shared.history.add(who, HistoryEvent::GivenUp { partition, offset, epoch });
    delivery.handle.nack(NACK_DELAY);
}

/// Records the events that need not have reached a consumer. Call it after the log and the dead-letter topic are read.
pub(super) async fn read_spared(shared: &WorkloadContext) {
    for entry in shared.history.entries() {
        let (partition, offset) = match entry.what {
            HistoryEvent::Final { partition, offset, id, .. }
                if matches!(Kind::of(id), Kind::Unwanted | Kind::Perishable) =>
            {
                (partition, offset)
            }
            HistoryEvent::Parked { partition, offset, .. } => (partition, offset),
            _ => continue,
        };
        shared.history.add("reader", HistoryEvent::Spared { partition, offset });
    }
    let client = shared.connect_with_retry(1).await;
    let cursors = loop {
        match client.topics().describe(TOPIC).await.map(|mut topic| (topic.groups.pop(), topic.partitions.len())) {
            Ok((Some(group), partitions)) if group.cursors.len() == partitions => break group.cursors,
            _ => tokio::time::sleep(RETRY_DELAY).await,
        }
    };
    shared.history.add("reader", HistoryEvent::Expired { events: cursors.iter().map(|cursor| cursor.expired).sum() });
}
