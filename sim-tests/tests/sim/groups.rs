//! Groups whose consumers join, leave and stall. Every run checks complete, ordered delivery (P4, P5); these tests
//! check its latency.

mod handovers;
mod jobs;
mod limits;
mod pending;
mod sessions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_sdk::{GroupSettings, StartAt};
use weft_sim::history::{Entry, HistoryEvent, LogPosition};
use weft_sim::plan::{ConsumerBehaviour, Fault, Plan};
use weft_sim::run::RunReport;
use weft_sim::workload::{Phase, WorkloadContext};

use super::scenarios::{fault_time, ms, plan, run_checked, run_scenario, seeds};

/// Much longer than the expected waits, so that a missed deadline cannot explain a redelivery.
const ACK_DEADLINE: Duration = ms(10_000);

fn at(entry: &Entry) -> Duration {
    Duration::from_micros(entry.at_us)
}

/// The events that a consumer holds at time `by`: it received them last, and has neither acked nor dead-lettered them.
fn held(verdict: &RunReport, who: &str, by: Duration) -> Vec<LogPosition> {
    let mut holders: BTreeMap<LogPosition, &str> = BTreeMap::new();
    for entry in verdict.history.iter().take_while(|entry| at(entry) <= by) {
        match entry.what {
            HistoryEvent::Delivered { partition, offset, .. } => drop(holders.insert((partition, offset), &entry.who)),
            HistoryEvent::AckInvoke { partition, offset, .. } | HistoryEvent::GivenUp { partition, offset, .. } => {
                holders.remove(&(partition, offset));
            }
            _ => {}
        }
    }
    holders.into_iter().filter(|(_, holder)| *holder == who).map(|(position, _)| position).collect()
}

/// Returns the longest time after `from` until one of these events was redelivered or had a late ack confirmed.
fn redelivery_time(verdict: &RunReport, positions: &[LogPosition], from: Duration) -> Duration {
    let again = |position: &LogPosition| {
        let given = |entry: &&Entry| match entry.what {
            HistoryEvent::Delivered { partition, offset, .. } | HistoryEvent::AckOk { partition, offset, .. } => {
                at(entry) > from && (partition, offset) == *position
            }
            _ => false,
        };
        at(verdict.history.iter().find(given).unwrap_or_else(|| panic!("{position:?} was not redelivered"))) - from
    };
    positions.iter().map(again).max().unwrap_or_default()
}

#[test]
fn redelivers_unacked_events_promptly_when_consumer_leaves() {
    let group = ConsumerBehaviour {
        ack_deadline: ACK_DEADLINE,
        leaves_per_mille: 30,
        forgets_per_mille: 60,
        ..ConsumerBehaviour::default()
    };
    let verdict = run_checked(Plan { group, ..plan(31, ms(6_000), Vec::new()) });
    let mut left = 0;
    let mut given_back = 0;
    for entry in verdict.history.iter().filter(|entry| matches!(entry.what, HistoryEvent::Left)) {
        let held = held(&verdict, &entry.who, at(entry));
        let waited = redelivery_time(&verdict, &held, at(entry));
        // All other consumers may be rejoining at that moment.
        assert!(waited < ms(1_000), "{}: {waited:?} after it left at {:?}: {held:?}", entry.who, at(entry));
        left += 1;
        given_back += held.len();
    }
    assert!(left > 5 && given_back > 5, "{given_back} events of {left} consumers");
}

/// Returns the partitions that accepted an event soon after `from`, so their leader survived or was already replaced.
fn served_after(verdict: &RunReport, from: Duration) -> BTreeSet<u32> {
    let soon = verdict.history.iter().filter(|entry| at(entry) > from + ms(200) && at(entry) < from + ms(2_000));
    let partition = |entry: &Entry| match entry.what {
        HistoryEvent::PublishOk { partition, .. } => Some(partition),
        _ => None,
    };
    soon.filter_map(partition).collect()
}

/// The node that a consumer is connected to fails. The shard leaders learn of it from their link to that node.
#[test]
fn redelivers_promptly_when_consumers_node_fails() {
    for fault in
        [Fault::Kill { node: 0, away: ms(8_000) }, Fault::Partition { side: vec![0], clients: true, lasts: ms(8_000) }]
    {
        let group = ConsumerBehaviour {
            ack_deadline: ACK_DEADLINE,
            leaves_per_mille: 0,
            forgets_per_mille: 300,
            ..ConsumerBehaviour::default()
        };
        let verdict = run_checked(Plan { group, ..plan(32, ms(9_000), vec![(ms(4_000), fault.clone())]) });
        let name = if matches!(fault, Fault::Kill { .. }) { "Kill" } else { "Partition" };
        let gone = fault_time(&verdict, name).expect("the fault begins");
        // Partitions that the failed node led must first elect a leader, so exclude those.
        let served = served_after(&verdict, gone);
        let mut held = held(&verdict, "consumer-0", gone);
        held.retain(|(partition, _)| served.contains(partition));
        assert!(!held.is_empty(), "{name}: the consumer holds unacked events");
        let waited = redelivery_time(&verdict, &held, gone);
        // A partitioned node counts as dead only once gossip confirms it. A killed process is detected immediately.
        assert!(waited < if name == "Kill" { ms(2_000) } else { ms(5_000) }, "{name}: {waited:?}: {held:?}");
    }
}

/// A consumer that moves to another node gives back the deliveries that it is not processing.
#[test]
fn redelivers_promptly_when_consumers_node_shuts_down() {
    let group = ConsumerBehaviour {
        ack_deadline: ACK_DEADLINE,
        leaves_per_mille: 0,
        forgets_per_mille: 300,
        ..ConsumerBehaviour::default()
    };
    let verdict = run_checked(Plan { group, ..plan(34, ms(6_000), vec![(ms(4_000), Fault::Stop { node: 0 })]) });
    let stopped = fault_time(&verdict, "Stop").expect("the node is stopped");
    let held = held(&verdict, "consumer-0", stopped);
    assert!(!held.is_empty(), "the consumer holds unacked events");
    let waited = redelivery_time(&verdict, &held, stopped);
    assert!(waited < ms(1_000), "{waited:?}: {held:?}");
}

/// The P4 checker relies on these entries to recognise an attempt that an ack's confirmation has overtaken.
#[test]
fn the_history_records_when_each_redelivery_was_sent() {
    let group = ConsumerBehaviour { nacks_per_mille: 200, ..ConsumerBehaviour::default() };
    let verdict = run_checked(Plan { group, producers: 1, ..plan(40, ms(2_000), Vec::new()) });
    let mut sent = BTreeSet::new();
    let mut redeliveries = 0;
    for entry in &verdict.history {
        match entry.what {
            HistoryEvent::Redispatched { partition, offset, epoch, given } => {
                sent.insert((partition, offset, epoch, given));
            }
            HistoryEvent::Delivered { partition, offset, epoch, given: given @ (_, 2..), .. } => {
                assert!(sent.contains(&(partition, offset, epoch, given)), "{entry:?}");
                redeliveries += 1;
            }
            _ => {}
        }
    }
    assert!(redeliveries > 0);
}

/// The members are connected to different nodes, and each shard assigns its deliveries independently.
#[test]
fn members_get_the_same_share() {
    let group = ConsumerBehaviour {
        leaves_per_mille: 0,
        forgets_per_mille: 0,
        nacks_per_mille: 0,
        parks_per_mille: 0,
        ..ConsumerBehaviour::default()
    };
    for seed in seeds([35, 36, 37]) {
        let verdict = run_checked(Plan { group, partitions: 6, ..plan(seed, ms(5_000), Vec::new()) });
        let mut given: BTreeMap<&str, usize> = BTreeMap::new();
        let deliveries = verdict.history.iter().filter(|entry| matches!(entry.what, HistoryEvent::Delivered { .. }));
        deliveries.for_each(|entry| *given.entry(&entry.who).or_default() += 1);
        let all: usize = given.values().sum();
        assert!(given.len() == 3 && given.values().all(|count| *count > all / 4), "{seed}: {given:?}");
    }
}

/// A stalled consumer holds at most its credit of events, and only until the ack deadline.
#[test]
fn stalled_consumer_delays_only_its_own_events() {
    let group =
        ConsumerBehaviour { slow: 1, leaves_per_mille: 0, forgets_per_mille: 0, ..ConsumerBehaviour::default() };
    let verdict = run_checked(Plan { group, ..plan(33, ms(9_000), Vec::new()) });
    let mut stored: BTreeMap<LogPosition, Duration> = BTreeMap::new();
    let mut waits: Vec<Duration> = Vec::new();
    for entry in &verdict.history {
        match entry.what {
            HistoryEvent::PublishOk { partition, offset, .. } => {
                stored.entry((partition, offset)).or_insert(at(entry));
            }
            HistoryEvent::Delivered { partition, offset, .. } => {
                waits.extend(stored.get(&(partition, offset)).map(|stored| at(entry).saturating_sub(*stored)));
            }
            _ => {}
        }
    }
    waits.sort_unstable();
    let median = waits[waits.len() / 2];
    let longest = waits[waits.len() - 1];
    assert!(median < ms(1_000), "{median:?}");
    assert!(longest < 3 * group.ack_deadline, "{longest:?}");
}

/// The P4 checker verifies that each dead letter is stored once, although the source and destination partitions change
/// leaders.
#[test]
fn dead_letters_are_stored_once_through_failovers() {
    let group = ConsumerBehaviour { parks_per_mille: 200, ..ConsumerBehaviour::default() };
    let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(700) });
    for seed in seeds([38, 39]) {
        let faults = vec![kill(1_000, 0), kill(2_500, 1), kill(4_000, 2), kill(5_500, 0), kill(7_000, 1)];
        let verdict = run_checked(Plan { group, producers: 1, ..plan(seed, ms(9_000), faults) });
        let parked = verdict.history.iter().filter(|entry| matches!(entry.what, HistoryEvent::Parked { .. })).count();
        assert!(parked > 50, "{parked} events were dead-lettered");
    }
}

const PAUSED: &str = "paused";
const GROUP: &str = "workers";
const EVENTS: usize = 300;

/// The data of the events that the group received.
type ReceivedData = Arc<Mutex<BTreeSet<String>>>;

async fn consume(shared: WorkloadContext, given: ReceivedData) {
    loop {
        let client = shared.connect_with_retry(1).await;
        let Ok(mut consumer) = client.subscriber(PAUSED).group(GROUP).await else {
            sleep(ms(100)).await;
            continue;
        };
        while let Ok(delivery) = consumer.next().await {
            let data = String::from_utf8_lossy(&delivery.event.data).into_owned();
            given.lock().expect("no holder panics").insert(data);
            delivery.handle.ack();
        }
    }
}

async fn pause_and_resume(shared: WorkloadContext) -> turmoil::Result {
    let client = shared.connect_with_retry(0).await;
    while client.topics().create(PAUSED, 3).await.is_err() && client.topics().describe(PAUSED).await.is_err() {
        sleep(ms(100)).await;
    }
    let pause = |paused| GroupSettings { paused: Some(paused), ..GroupSettings::default() };
    while client.groups().create(PAUSED, GROUP, StartAt::Earliest, pause(true)).await.is_err()
        && client.groups().describe(PAUSED, GROUP).await.is_err()
    {
        sleep(ms(100)).await;
    }
    let given = ReceivedData::default();
    tokio::spawn(consume(shared.clone(), given.clone()));
    let count = || given.lock().expect("no holder panics").len();
    let producer = client.producer(PAUSED).linger(ms(1)).timeout(ms(60_000)).open().await?;
    shared.phase.send_replace(Phase::Storm);
    for number in 0..EVENTS {
        producer.push(weft_sdk::event(format!("k{number}"), number.to_string())).await?;
        sleep(ms(20)).await;
    }
    producer.flush().await?;
    assert_eq!(count(), 0, "a paused group receives nothing, even after failovers");
    while client.groups().configure(PAUSED, GROUP, pause(false)).await.is_err() {
        sleep(ms(100)).await;
    }
    let resumed = Instant::now();
    while count() < EVENTS {
        assert!(resumed.elapsed() < ms(30_000), "{} of {EVENTS} events were delivered after resuming", count());
        sleep(ms(100)).await;
    }
    Ok(())
}

#[test]
fn group_stays_paused_through_failovers_until_resumed() {
    for seed in seeds([141, 142]) {
        let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(700) });
        let faults = vec![kill(1_000, 0), kill(2_500, 1), kill(4_000, 2), kill(6_500, 0)];
        run_scenario(plan(seed, ms(10_000), faults), pause_and_resume);
    }
}
