//! Backups of a pipeline under faults (guarantee P18): each restored ack has exactly its output or its dead letter.

use std::collections::BTreeMap;

use tokio::task::JoinSet;
use tokio::time::sleep;
use weft_backup::BackupLocation;
use weft_sdk::{Client, Delivery, Event, GroupSettings, StartAt};
use weft_sim::workload::{Phase, WorkloadContext};

use super::pipeline::failovers;
use super::read_all;
use crate::backups::{back_up, back_up_for, restore, tear};
use crate::dead_letters::{connect, eventually};
use crate::scenarios::{ms, run_scenario, seeds};

pub(crate) const TOPICS: [&str; 3] = ["orders", "invoices", "ledger"];
pub(crate) const GROUP: &str = "stage";

/// The inputs that have fewer or more results than acks, over all backups.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Violations {
    pub(crate) lost: Vec<String>,
    pub(crate) repeated: Vec<String>,
}

/// Dead-letters some events, and delays the outputs of others so briefly that they become due during a backup.
fn process(delivery: Delivery, stage: usize) {
    let number: usize = delivery.event.id.parse().expect("a number");
    let now_ms = turmoil::since_epoch().expect("clients run in the simulation").as_millis() as i64;
    let deliver_at_ms = match (number + stage) % 4 {
        0 => return delivery.handle.park("rejected"),
        2 => now_ms + 50 + number as i64 % 400,
        _ => 0,
    };
    let event = Event { id: number.to_string(), deliver_at_ms, ..weft_sdk::event(number.to_string(), "") };
    // If this fails, the event is redelivered.
    let _ = delivery.handle.ack_and_publish([weft_sdk::output(TOPICS[stage + 1], event)]);
}

async fn consume(client: Client, stage: usize) {
    loop {
        if let Ok(mut consumer) = client.subscriber(TOPICS[stage]).group(GROUP).await {
            while let Ok(delivery) = consumer.next().await {
                process(delivery, stage);
            }
        }
        sleep(ms(100)).await;
    }
}

/// Starts two stages, and a producer that publishes for 16 seconds.
pub(crate) async fn start_pipeline(shared: &WorkloadContext, client: &Client) -> turmoil::Result<JoinSet<()>> {
    for topic in TOPICS {
        client.topics().create(topic, 2).await?;
    }
    let mut workers = JoinSet::new();
    for (stage, topic) in TOPICS[..2].iter().enumerate() {
        let settings = GroupSettings { ack_deadline_ms: Some(1_000), ..GroupSettings::default() };
        client.groups().create(topic, GROUP, StartAt::Earliest, settings).await?;
        workers.spawn(consume(shared.connect_with_retry(stage + 1).await, stage));
    }
    let producer = client.producer(TOPICS[0]).linger(ms(1)).timeout(ms(120_000)).open().await?;
    workers.spawn(async move {
        for number in 0..800 {
            let event = Event { id: number.to_string(), ..weft_sdk::event(number.to_string(), "") };
            producer.push(event).await.expect("the producer outlasts the faults");
            sleep(ms(20)).await;
        }
    });
    Ok(workers)
}

/// Checks each backup. If `torn_topic` is set, that topic comes from a backup that follows them all instead.
async fn run(shared: WorkloadContext, torn_topic: Option<&str>) -> turmoil::Result<Violations> {
    let client = connect(&shared).await;
    let workers = start_pipeline(&shared, &client).await?;
    let location = BackupLocation::in_memory();
    shared.phase.send_replace(Phase::Storm);
    let backups = back_up_for(ms(11_000), &client, &location).await;
    drop(workers);

    let client = connect(&shared).await;
    let later = eventually("a later backup", async || back_up(&client, &location).await.ok()).await.head.id;
    let mut violations = Violations::default();
    let mut acks = 0;
    for (number, id) in backups.iter().enumerate() {
        let restored = restore(&client, &location, id, number).await;
        if let Some(topic) = torn_topic {
            tear(&restored, &location, &later, topic).await;
        }
        for stage in 0..2 {
            acks += check(&restored, stage, &mut violations).await?;
        }
    }
    assert!(acks > 500, "the backups have only {acks} acks");
    Ok(violations)
}

/// Returns the number of acked inputs.
pub(crate) async fn check(client: &Client, stage: usize, violations: &mut Violations) -> turmoil::Result<usize> {
    let (source, destination) = (TOPICS[stage], TOPICS[stage + 1]);
    let cursors = client.groups().describe(source, GROUP).await?.cursors;
    let mut surplus = BTreeMap::<_, i32>::new();
    for (partition, offset, input) in read_all(client, source).await {
        let cursor = &cursors[partition as usize];
        if offset < cursor.acked_below || cursor.acked.iter().any(|range| (range.first..=range.last).contains(&offset))
        {
            surplus.insert(input.key, -1);
        }
    }
    let acks = surplus.len();

    let is_delivered = async || {
        client
            .topics()
            .describe(destination)
            .await
            .ok()?
            .partitions
            .iter()
            .all(|it| it.delayed == Some(0))
            .then_some(())
    };
    eventually("the delayed outputs are delivered", is_delivered).await;
    let mut results = read_all(client, destination).await;
    let dead_letters = format!("{source}.{GROUP}.parked");
    if client.topics().describe(&dead_letters).await.is_ok() {
        results.extend(read_all(client, &dead_letters).await);
    }
    for (.., result) in results {
        *surplus.entry(result.key).or_default() += 1;
    }

    for (key, surplus) in surplus.into_iter().filter(|(_, surplus)| *surplus != 0) {
        let kind = if surplus < 0 { &mut violations.lost } else { &mut violations.repeated };
        kind.push(format!("{}/{source} {key:?}", client.namespace()));
    }
    Ok(acks)
}

#[test]
fn restored_acks_have_exactly_their_results() {
    for seed in seeds([1901, 1902, 1903, 1904, 1905, 1906]) {
        run_scenario(failovers(seed), |shared| async move {
            let seed = shared.seed();
            assert_eq!(run(shared, None).await?, Violations::default(), "P18, seed {seed}");
            Ok(())
        });
    }
}

/// The checker's negative test.
#[test]
#[ignore = "for `cargo xtask proof`"]
fn results_from_a_later_backup_are_repeated_but_not_lost() {
    run_scenario(failovers(1901), |shared| async move {
        let violations = run(shared, Some(TOPICS[2])).await?;
        assert_eq!(violations.lost, [""; 0]);
        assert!(!violations.repeated.is_empty());
        Ok(())
    });
}
