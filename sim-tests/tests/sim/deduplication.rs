//! A topic with default settings stores a repeated ID once, also across failovers and added partitions.

use std::collections::BTreeSet;

use futures::future::try_join_all;
use tokio::time::sleep;
use weft_sdk::{Client, Event, EventReceipt, Producer, StartAt};
use weft_sim::plan::Fault;
use weft_sim::workload::{Phase, WorkloadContext};

use super::dead_letters::{connect, eventually};
use super::scenarios::{ms, plan, run_scenario, seeds};

const TOPIC: &str = "payments";
const EVENTS_PER_STEP: u64 = 40;

/// Every third event has no key.
fn event(number: u64) -> Event {
    let key = if number.is_multiple_of(3) { String::new() } else { format!("k{number}") };
    Event { id: number.to_string(), ..weft_sdk::event(key, "one") }
}

async fn publish(producer: &Producer, events: impl Iterator<Item = Event>) -> turmoil::Result<Vec<EventReceipt>> {
    let mut pending = Vec::new();
    for event in events {
        pending.push(producer.send(event).await?);
    }
    Ok(try_join_all(pending).await?)
}

async fn open(client: &Client) -> Producer {
    eventually("the producer is open", async || client.producer(TOPIC).timeout(ms(60_000)).open().await.ok()).await
}

async fn stored_ids(client: &Client) -> turmoil::Result<Vec<String>> {
    let mut observer = client.subscriber(TOPIC).start(StartAt::Earliest).until_end().observe().await?;
    let mut ids = Vec::new();
    while let Some(next) = observer.next().await? {
        ids.push(next.event()?.id);
    }
    Ok(ids)
}

async fn repeat_while_growing(shared: WorkloadContext) -> turmoil::Result {
    let client = connect(&shared).await;
    client.topics().create(TOPIC, 2).await?;
    let mut receipts = publish(&open(&client).await, (0..EVENTS_PER_STEP).map(event)).await?;
    assert!(receipts.iter().any(|receipt| receipt.batch.count > 1), "events with IDs share batches");

    shared.phase.send_replace(Phase::Storm);
    for partitions in [3, 5, 8, 13] {
        eventually("the topic has grown", async || client.topics().partitions(TOPIC, partitions).await.ok()).await;
        let all = 0..receipts.len() as u64 + EVENTS_PER_STEP;
        let again = publish(&open(&client).await, all.map(event)).await?;
        for (first, second) in receipts.iter().zip(&again) {
            assert_eq!((first.partition, first.offset), (second.partition, second.offset));
            assert!(second.batch.duplicate);
        }
        receipts = again;
        sleep(ms(1_000)).await;
    }

    assert!(receipts.iter().any(|receipt| receipt.partition >= 8), "new events use the added partitions");
    let ids = stored_ids(&client).await?;
    assert_eq!((ids.len(), BTreeSet::from_iter(&ids).len()), (receipts.len(), receipts.len()));
    Ok(())
}

#[test]
fn repeated_ids_are_stored_once_across_failovers_and_added_partitions() {
    let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(700) });
    for seed in seeds([7_101, 7_102, 7_103]) {
        run_scenario(plan(seed, ms(6_000), vec![kill(10, 0), kill(1_900, 1), kill(3_800, 2)]), repeat_while_growing);
    }
}

async fn replace_after_growth(shared: WorkloadContext) -> turmoil::Result {
    let client = connect(&shared).await;
    shared.phase.send_replace(Phase::Storm);
    let due_ms = client.topics().create(TOPIC, 1).await?.created_ms + 3_600_000;
    let reminder = |number| Event {
        deliver_at_ms: due_ms,
        headers: [(weft_batch::REPLACE.to_owned(), "true".to_owned())].into(),
        ..event(number)
    };
    publish(&open(&client).await, (0..EVENTS_PER_STEP).map(reminder)).await?;
    client.topics().partitions(TOPIC, 4).await?;
    publish(&open(&client).await, (0..EVENTS_PER_STEP).map(reminder)).await?;

    let partitions = client.topics().describe(TOPIC).await?.partitions;
    let waiting: Vec<u64> = partitions.iter().map(|partition| partition.delayed()).collect();
    assert!(waiting.iter().sum::<u64>() == EVENTS_PER_STEP && waiting[0] < EVENTS_PER_STEP, "{waiting:?}");
    Ok(())
}

#[test]
fn a_delayed_event_is_replaced_after_its_key_has_moved() {
    run_scenario(plan(7_104, ms(100), Vec::new()), replace_after_growth);
}
