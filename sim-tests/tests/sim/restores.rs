//! Restores that keep offsets and log times, while nodes fail.

use bytes::Bytes;
use tokio::time::sleep;
use weft_batch::{Batch, Limits, Packer, Stamp};
use weft_proto::v1::RestoreChunk;
use weft_sdk::{Client, Error, StartAt};
use weft_sim::plan::Fault;
use weft_sim::workload::Phase;

use super::dead_letters::{connect, eventually};
use super::scenarios::{ms, plan, run_scenario, transfer_leadership};

const TOPIC: &str = "orders";
const START_OFFSET: u64 = 100;
/// Compaction has left every third event.
const STEP: u64 = 3;
const EVENTS: u64 = 30;

/// The offsets of the backup's events. Each event's data is its offset, and so is its log time.
fn offsets() -> impl Iterator<Item = u64> {
    (0..EVENTS).map(|index| START_OFFSET + index * STEP)
}

fn chunk(offset: u64) -> RestoreChunk {
    let mut packer = Packer::new(Limits::default());
    packer.push(&weft_sdk::event("key", offset.to_string()), 1).expect("the event is legal");
    let batch = Batch::parse(packer.finish(None, None).expect("it has an event")).expect("it was just packed");
    let stamp =
        Stamp { topic: 8, partition: 0, base_offset: offset, term: 90, raft_index: offset, log_time_ms: offset as i64 };
    let stored = Bytes::from([batch.stamp(stamp), batch.body()].concat());
    RestoreChunk { source: 7, start_offset: START_OFFSET, batches: vec![stored], ..RestoreChunk::default() }
}

async fn read(client: &Client) -> Result<Vec<(u64, Bytes)>, Error> {
    let mut observer = client.subscriber(TOPIC).start(StartAt::Earliest).until_end().observe().await?;
    let mut events = Vec::new();
    while let Some(observed) = observer.next().await? {
        events.push((observed.offset, observed.event()?.data));
    }
    Ok(events)
}

#[test]
fn a_restore_survives_a_failover_and_a_power_loss_on_every_replica() {
    let faults = vec![
        (ms(500), Fault::Kill { node: 0, away: ms(1_000) }),
        (ms(2_500), Fault::PowerLoss { nodes: vec![0, 1, 2], away: ms(300) }),
    ];
    run_scenario(plan(311, ms(60_000), faults), |shared| async move {
        let client = connect(&shared).await;
        client.topics().create(TOPIC, 1).await?;
        let members = client.cluster().members().await?;
        let mut nodes: Vec<String> = members.into_iter().map(|member| member.name).collect();
        nodes.sort();
        transfer_leadership(&client, TOPIC, &nodes[0]).await;
        shared.phase.send_replace(Phase::Storm);

        for offset in offsets() {
            let store = async || client.backups().restore_partition(TOPIC, 0, chunk(offset)).await.ok();
            assert_eq!(eventually("the chunk is stored", store).await.end_offset, offset + 1);
            sleep(ms(100)).await;
        }

        let client = connect(&shared).await;
        let expected: Vec<(u64, Bytes)> = offsets().map(|offset| (offset, offset.to_string().into())).collect();
        for node in &nodes {
            transfer_leadership(&client, TOPIC, node).await;
            let events = eventually("the topic is readable", async || read(&client).await.ok()).await;
            assert_eq!(events, expected, "from {node}");
        }
        Ok(())
    });
}
