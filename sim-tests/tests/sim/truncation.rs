//! Truncation during failovers. A confirmed start offset is exact and permanent, and the replicas delete their files.

use tokio::time::{sleep, timeout};
use weft_sdk::{Client, ErrorCode, Event, GroupSettings, StartAt};
use weft_sim::cluster::Cluster;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, WorkloadContext};

use super::dead_letters::{connect, eventually};
use super::retention::segments;
use super::scenarios::{ms, plan, run_scenario, run_scenario_then, seeds};

const TOPIC: &str = "repartition";
const GROUP: &str = "idle";
const ROUNDS: u64 = 12;
const EVENTS_PER_ROUND: u64 = 20;
/// The events that each truncation leaves. Most cuts are within a batch.
const KEPT: u64 = 7;

async fn truncate(client: &Client, before: StartAt) -> u64 {
    let attempt = async || client.topics().truncate(TOPIC, Some(0), before).await.ok();
    eventually("the topic is truncated", attempt).await[0].start_offset
}

async fn stored_offsets(client: &Client) -> turmoil::Result<Vec<u64>> {
    let mut observer = client.subscriber(TOPIC).start(StartAt::Earliest).until_end().observe().await?;
    let mut offsets = Vec::new();
    while let Some(observed) = observer.next().await? {
        offsets.push(observed.offset);
    }
    Ok(offsets)
}

async fn purge_while_publishing(shared: WorkloadContext) -> turmoil::Result {
    let client = connect(&shared).await;
    client.topics().create(TOPIC, 1).await?;
    client.groups().create(TOPIC, GROUP, StartAt::Earliest, GroupSettings::default()).await?;
    let producer = client.producer(TOPIC).timeout(ms(60_000)).open().await?;
    shared.phase.send_replace(Phase::Storm);

    let mut start = 0;
    for round in 1..=ROUNDS {
        for _ in 0..EVENTS_PER_ROUND {
            producer.push(weft_sdk::event("k", vec![7; 100])).await?;
        }
        producer.flush().await?;
        let end = round * EVENTS_PER_ROUND;
        assert_eq!(
            stored_offsets(&client).await?,
            Vec::from_iter(start..end),
            "a failover changed the retained events"
        );
        start = end - KEPT;
        assert_eq!(truncate(&client, StartAt::Offset(start)).await, start);
        assert_eq!(stored_offsets(&client).await?, Vec::from_iter(start..end));
        sleep(ms(700)).await;
    }

    let end = start + KEPT;
    assert_eq!(truncate(&client, StartAt::Time(0)).await, start, "no event is that old");
    let past_end = client.topics().truncate(TOPIC, None, StartAt::Offset(end + 1)).await;
    assert_eq!(past_end.map_err(|error| error.code()), Err(ErrorCode::InvalidArgument));
    let mut consumer = client.subscriber(TOPIC).group(GROUP).await?;
    assert_eq!(timeout(ms(20_000), consumer.next()).await??.offset, start, "the group skips the deleted events");
    assert_eq!(client.groups().describe(TOPIC, GROUP).await?.cursors[0].missed, start);
    assert_eq!(truncate(&client, StartAt::Now).await, end);
    assert!(stored_offsets(&client).await?.is_empty());
    Ok(())
}

fn expect_no_segments(cluster: &mut Cluster<'_>) {
    cluster.heal();
    // Files are deleted after two checkpoints.
    let until = cluster.sim.elapsed() + ms(25_000);
    while cluster.sim.elapsed() < until {
        cluster.tick(true).expect("the nodes keep running");
    }
    for node in &cluster.controls {
        assert!(segments(node).is_empty(), "{} still has segments", node.name);
    }
}

fn failovers(seed: u64) -> Plan {
    let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(700) });
    let power_loss = (ms(6_500), Fault::PowerLoss { nodes: vec![0, 1, 2], away: ms(500) });
    plan(seed, ms(9_000), vec![kill(700, 0), kill(2_500, 1), kill(4_300, 2), power_loss])
}

#[test]
fn a_truncation_is_exact_and_survives_failovers_and_power_loss() {
    for seed in seeds([571, 572, 573]) {
        run_scenario_then(failovers(seed), purge_while_publishing, expect_no_segments);
    }
}

#[test]
fn a_truncation_keeps_dead_letters_and_delayed_events_that_exceed_a_lowered_limit() {
    run_scenario(plan(574, ms(1_000), Vec::new()), |shared| async move {
        let client = connect(&shared).await;
        client.topics().create(TOPIC, 1).await?;
        shared.phase.send_replace(Phase::Storm);
        let producer = client.producer(TOPIC).open().await?;
        let large = weft_sdk::event("k", vec![7; 5_000]);
        producer.send(large.clone()).await?.await?;
        let mut consumer = client.subscriber(TOPIC).group(GROUP).await?;
        let delivery = consumer.next().await?;
        producer.send(Event { deliver_at_ms: delivery.event.time_ms + 8_000, ..large }).await?.await?;
        client.topics().event_bytes_max(TOPIC, 1_000).await?;

        delivery.handle.park("invalid");
        let is_parked =
            async || (client.groups().describe(TOPIC, GROUP).await.ok()?.cursors.first()?.lag == 0).then_some(());
        eventually("the event is parked", is_parked).await;
        assert_eq!(truncate(&client, StartAt::Now).await, 1);
        let is_listed =
            async || client.groups().parked(TOPIC, GROUP, "").await.ok().filter(|list| list.events.len() == 1);
        eventually("the dead letter is listed", is_listed).await;
        assert_eq!(timeout(ms(20_000), consumer.next()).await??.event.data.len(), 5_000);
        Ok(())
    });
}
