//! The readers of the workload. Each runs until it is dropped, and records what it sees.

use std::rc::Rc;

use tokio::task::JoinSet;
use tokio::time::sleep;
use weft_sdk::{Client, StartAt};

use super::client::Broker;
use super::writer;
use super::{LATEST, LEDGER, LEDGER_PARTITIONS, Storm, WRITERS, decode};
use crate::guarantees::p16_transactions::Lookup;
use crate::workload::kafka::now;
use crate::workload::ms;

const KAFKA_CONSUMER: &str = "Kafka consumer";
const OBSERVER: &str = "observer";
const GROUP: &str = "group";
/// The readers that must see every committed record of the ledger.
pub(super) const OF_LEDGER: [&str; 3] = [KAFKA_CONSUMER, OBSERVER, GROUP];

pub(super) fn start(storm: &Rc<Storm>) -> JoinSet<()> {
    let mut readers = JoinSet::new();
    for partition in 0..LEDGER_PARTITIONS {
        readers.spawn_local(fetch(storm.clone(), partition));
    }
    readers.spawn_local(observe(storm.clone()));
    readers.spawn_local(consume(storm.clone()));
    readers.spawn_local(look_up(storm.clone()));
    readers
}

/// Whether the group has also passed the aborted events at the end of each partition.
pub(super) async fn group_has_no_lag(client: &Client) -> bool {
    let group = client.groups().describe(LEDGER, GROUP).await;
    group.is_ok_and(|group| !group.cursors.is_empty() && group.cursors.iter().all(|cursor| cursor.lag == 0))
}

async fn fetch(storm: Rc<Storm>, partition: i32) {
    let mut broker = Broker::new(&storm.kafka);
    let mut next = 0;
    loop {
        let fetched = broker.fetch((LEDGER, partition), next, true).await;
        fetched.records.iter().for_each(|(_, value)| storm.saw(KAFKA_CONSUMER, value));
        next = fetched.next;
    }
}

async fn observe(storm: Rc<Storm>) {
    loop {
        let client = storm.native.connect_with_retry(1).await;
        if let Ok(mut observer) = client.subscriber(LEDGER).start(StartAt::Earliest).observe().await {
            while let Ok(Some(observed)) = observer.next().await {
                storm.saw(OBSERVER, &observed.event().expect("the event is intact").data);
            }
        }
        sleep(ms(100)).await;
    }
}

async fn consume(storm: Rc<Storm>) {
    loop {
        let client = storm.native.connect_with_retry(2).await;
        let subscriber = client.subscriber(LEDGER).start(StartAt::Earliest).ack_deadline(ms(3_000));
        if let Ok(mut consumer) = subscriber.group(GROUP).await {
            while let Ok(delivery) = consumer.next().await {
                storm.saw(GROUP, &delivery.event.data);
                delivery.handle.ack();
            }
        }
        sleep(ms(100)).await;
    }
}

async fn look_up(storm: Rc<Storm>) {
    let store = storm.native.connect_with_retry(0).await.key_value(LATEST);
    for writer in (0..WRITERS).cycle() {
        let began = now();
        if let Ok(entry) = store.get(writer::name(writer)).await {
            entry.iter().for_each(|entry| storm.saw("key lookup", &entry.event.data));
            let found = entry.map(|entry| decode(&entry.event.data).0);
            storm.history.borrow_mut().lookups.push(Lookup { writer, began, found });
        }
        storm.kafka.idle(20..200).await;
    }
}
