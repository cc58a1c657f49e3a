//! Lookups of keys that a Kafka client has put into another partition than the topic's partitioner selects.

use anyhow::ensure;
use bytes::BytesMut;
use tokio::time::{sleep, timeout};
use weft_batch::hashing::partition_with;
use weft_kafka_wire::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use weft_kafka_wire::records::BatchWriter;
use weft_sdk::{ErrorCode, Partitioner, Retention};
use weft_sim::plan::Plan;
use weft_sim::workload::Phase;

use super::{TOPIC, create};
use crate::dead_letters::{connect, eventually};
use crate::kafka::client::Connection;
use crate::scenarios::{ms, run_scenario};

const PORT: u16 = 9_092;
const PARTITIONS: u32 = 4;

fn with_kafka(seed: u64) -> Plan {
    Plan { kafka_port: Some(PORT), ..Plan::calm(seed) }
}

/// Writes a value or a tombstone to the partition that is `shift` after the key's own.
async fn produce(key: &str, value: Option<&str>, shift: u32) -> anyhow::Result<()> {
    let mut batch = BytesMut::new();
    let mut writer = BatchWriter::new(&mut batch, 0);
    writer.push(1, Some(key.as_bytes()), value.map(str::as_bytes), &[]);
    writer.finish(None);
    let index = ((partition_with(Partitioner::Murmur2, key.as_bytes(), PARTITIONS) + shift) % PARTITIONS) as i32;
    let partition_data = vec![PartitionProduceData { index, records: Some(batch.freeze()) }];
    let topic_data = vec![TopicProduceData { name: TOPIC.into(), partition_data, ..Default::default() }];
    let request = ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 5_000, topic_data };
    let response = Connection::open(format!("{}:{PORT}", turmoil::lookup("n2"))).await?.call(request).await?;
    let code = response.responses[0].partition_responses[0].error_code;
    ensure!(!code.is_error(), "{code:?}");
    Ok(())
}

#[test]
fn a_misplaced_key_is_found_and_an_ambiguous_one_is_an_error() {
    run_scenario(with_kafka(751), |shared| async move {
        let store = create(&connect(&shared).await, PARTITIONS, Retention::default()).await?;
        shared.phase.send_replace(Phase::Storm);
        produce("placed", Some("0"), 0).await?;
        store.create("native", "1").await?;

        produce("moved", Some("2"), 1).await?;
        assert_eq!(store.get("moved").await?.map(|entry| entry.event.data), Some("2".into()));
        assert_eq!(store.get("placed").await?.map(|entry| entry.event.data), Some("0".into()));
        assert_eq!(store.get("absent").await?, None);
        let created = store.create("moved", "3").await;
        assert_eq!(created.map_err(|error| error.code()), Err(ErrorCode::FailedPrecondition));
        let offset = store.create("unaffected", "1").await?;
        store.compare_and_set("unaffected", offset, "2").await?;

        let mut watch = store.watch("moved").await?;
        assert_eq!(watch.next().await?.event.data, "2");
        produce("moved", Some("4"), 2).await?;
        assert_eq!(timeout(ms(1_000), watch.next()).await??.event.data, "4");
        assert_eq!(store.get("moved").await.map_err(|error| error.code()), Err(ErrorCode::FailedPrecondition));
        produce("moved", None, 1).await?;
        assert_eq!(store.get("moved").await?.map(|entry| entry.event.data), Some("4".into()));
        Ok(())
    });
}

#[test]
fn keys_that_were_misplaced_before_compaction_was_enabled_are_found() {
    run_scenario(with_kafka(752), |shared| async move {
        let client = connect(&shared).await;
        client.topics().create(TOPIC, PARTITIONS).await?;
        shared.phase.send_replace(Phase::Storm);
        sleep(ms(100)).await;
        produce("moved", Some("1"), 1).await?;
        client.topics().retention(TOPIC, Retention { compacted: Some(true), ..Retention::default() }).await?;
        let found = eventually("the key is found", async || client.key_value(TOPIC).get("moved").await.ok()?).await;
        assert_eq!(found.event.data, "1");
        Ok(())
    });
}
