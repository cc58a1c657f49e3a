//! Filtered groups and observers during crashes and network partitions. They receive exactly the matching events, and
//! skipped events count as acked (P4).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tokio::time::{Instant, sleep};
use weft_sdk::{Client, Event, StartAt};
use weft_sim::plan::Fault;
use weft_sim::workload::{Phase, WorkloadContext};

use super::scenarios::{ms, plan, random, run_scenario, seeds};

const TOPIC: &str = "readings";
const GROUP: &str = "alarms";
const FILTER: &str = "type = alarm and subject = eu/* and header.sensor";
/// Selects the same events as `FILTER`.
const LISTS_AND_PATTERNS: &str = "type in (alarm, fire) and subject matches (eu/*, asia.#) and header.sensor matches *";
const PARTITIONS: u32 = 3;
const EVENTS: u64 = 1_200;
/// One event in this many matches the filter.
const WANTED_EVERY: u64 = 12;

/// How often each event was delivered to the group, by number.
type DeliveryCounts = Arc<Mutex<BTreeMap<u64, u32>>>;
/// The events that an observer received, as (partition, offset, number).
type ObservedEvents = Arc<Mutex<Vec<(u32, u64, u64)>>>;

fn is_wanted(number: u64) -> bool {
    number.is_multiple_of(WANTED_EVERY)
}

fn reading(number: u64) -> Event {
    let wanted = is_wanted(number);
    Event {
        id: number.to_string(),
        // Each condition alone lets through some that are not wanted.
        r#type: if wanted || number.is_multiple_of(3) { "alarm" } else { "reading" }.into(),
        subject: if wanted || number.is_multiple_of(5) { "eu/de" } else { "us/ny" }.into(),
        headers: (wanted || !number.is_multiple_of(15))
            .then(|| ("sensor".to_owned(), "7".to_owned()))
            .into_iter()
            .collect(),
        ..weft_sdk::event(format!("k{}", number % 40), "7 degrees")
    }
}

/// Consumes for the group. Redeliveries after a failover are counted too.
async fn consume(shared: WorkloadContext, node: usize, filter: &str, given: DeliveryCounts) {
    loop {
        let client = shared.connect_with_retry(node).await;
        let subscriber = client.subscriber(TOPIC).filter(filter).ack_deadline(ms(3_000)).credit(16);
        let Ok(mut consumer) = subscriber.group(GROUP).await else {
            sleep(ms(100)).await;
            continue;
        };
        while let Ok(delivery) = consumer.next().await {
            let number = delivery.event.id.parse().expect("a number");
            *given.lock().expect("no holder panics").entry(number).or_default() += 1;
            sleep(ms(2)).await;
            delivery.handle.ack();
        }
    }
}

async fn observe(shared: WorkloadContext, node: usize, filter: &str, seen: ObservedEvents) {
    let client = shared.connect_with_retry(node).await;
    loop {
        seen.lock().expect("no holder panics").clear();
        let Ok(mut observer) = client.subscriber(TOPIC).filter(filter).start(StartAt::Earliest).observe().await else {
            sleep(ms(100)).await;
            continue;
        };
        while let Ok(Some(observed)) = observer.next().await {
            let number = observed.event().expect("an event").id.parse().expect("a number");
            seen.lock().expect("no holder panics").push((observed.partition, observed.offset, number));
        }
    }
}

async fn group_is_done(client: &Client) -> bool {
    let group = client.groups().describe(TOPIC, GROUP).await;
    group.is_ok_and(|group| {
        group.cursors.len() == PARTITIONS as usize && group.cursors.iter().all(|cursor| cursor.lag == 0)
    })
}

async fn client(shared: WorkloadContext, filter: &'static str) -> turmoil::Result {
    let client = shared.connect_with_retry(0).await;
    while client.topics().create(TOPIC, PARTITIONS).await.is_err() && client.topics().describe(TOPIC).await.is_err() {
        sleep(ms(100)).await;
    }
    let given = DeliveryCounts::default();
    let seen: Vec<ObservedEvents> = (0..3).map(|_| ObservedEvents::default()).collect();
    for (node, seen) in seen.iter().enumerate() {
        tokio::spawn(consume(shared.clone(), node, filter, given.clone()));
        tokio::spawn(observe(shared.clone(), node, filter, seen.clone()));
    }
    let producer = client.producer(TOPIC).linger(ms(1)).timeout(ms(60_000)).open().await?;
    shared.phase.send_replace(Phase::Storm);
    for number in 0..EVENTS {
        producer.push(reading(number)).await?;
        sleep(ms(10)).await;
    }
    producer.flush().await?;

    // The newest events do not match, but the cursors must still advance past them.
    let began = Instant::now();
    let wanted = (0..EVENTS).filter(|number| is_wanted(*number)).collect::<Vec<_>>();
    let all_seen = || seen.iter().all(|seen| seen.lock().expect("no holder panics").len() >= wanted.len());
    while !group_is_done(&client).await || !all_seen() {
        assert!(began.elapsed() < ms(60_000), "the group and the observers reach the end");
        sleep(ms(200)).await;
    }
    let given = given.lock().expect("no holder panics").clone();
    assert_eq!(given.keys().copied().collect::<Vec<_>>(), wanted, "the group received exactly the matching events");
    for seen in seen {
        let mut seen = seen.lock().expect("no holder panics").clone();
        for partition in 0..PARTITIONS {
            let offsets = seen.iter().filter(|(of, ..)| *of == partition).map(|(_, offset, _)| *offset);
            assert!(offsets.is_sorted_by(|one, next| one < next), "partition {partition} in order, each event once");
        }
        seen.sort_by_key(|(.., number)| *number);
        assert_eq!(
            seen.iter().map(|(.., number)| *number).collect::<Vec<_>>(),
            wanted,
            "the observer received exactly the matching events"
        );
    }
    Ok(())
}

#[test]
fn filters_deliver_all_matches_through_crashes_and_partitions() {
    for seed in seeds([141, 142, 143]) {
        let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(700) });
        let cut = |at, node| (ms(at), Fault::Partition { side: vec![node], clients: true, lasts: ms(2_000) });
        let faults = vec![kill(1_500, 1), cut(3_500, 2), kill(7_500, 0), cut(9_500, 1)];
        run_scenario(plan(seed, ms(12_000), faults), |shared| client(shared, FILTER));
    }
}

#[test]
fn filters_deliver_all_matches_under_random_faults() {
    for seed in seeds([1310, 1311, 1312, 1313, 1314, 1315]) {
        run_scenario(random(seed), |shared| client(shared, FILTER));
    }
}

#[test]
fn lists_and_patterns_deliver_all_matches_through_crashes() {
    let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(700) });
    let faults = vec![kill(1_500, 1), kill(7_500, 0)];
    run_scenario(plan(144, ms(12_000), faults), |shared| client(shared, LISTS_AND_PATTERNS));
}
