//! Transactions together with keys, compaction, retention, truncation and the deletion of aborted batches.

use std::rc::Rc;

use futures::future::join_all;
use tokio::time::{sleep, timeout};
use weft_kafka_wire::ErrorCode as KafkaCode;
use weft_sdk::{Client, ErrorCode, Retention, StartAt};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::kafka::KafkaWorkload;
use weft_sim::workload::{Phase, WorkloadContext};

use super::client::{Broker, Producer, Protocol};
use super::harness::{self, create_topic};
use crate::scenarios::ms;

const TOPIC: &str = "state";
const PARTITION: (&str, i32) = (TOPIC, 0);

async fn producer(kafka: &Rc<KafkaWorkload>, id: &str) -> Producer {
    Producer::init(kafka, id, Protocol::Kip890, 60_000).await.expect("a session")
}

async fn write(producer: &mut Producer, key: &str, value: &str) -> i64 {
    producer.produce(PARTITION, key.as_bytes(), value.as_bytes()).await.expect("the record is stored")
}

/// Returns the values that a subscriber gets, without the filler's.
async fn observed(client: &Client) -> turmoil::Result<Vec<String>> {
    let mut observer = client.subscriber(TOPIC).start(StartAt::Earliest).until_end().observe().await?;
    let mut values = Vec::new();
    while let Some(observed) = observer.next().await? {
        let event = observed.event()?;
        values.extend((event.key != "filler").then(|| String::from_utf8_lossy(&event.data).into_owned()));
    }
    Ok(values)
}

async fn start_offset(client: &Client) -> turmoil::Result<u64> {
    Ok(client.topics().describe(TOPIC).await?.partitions[0].start_offset())
}

async fn last(client: &Client, count: u64) -> turmoil::Result<Vec<u64>> {
    let mut observer = client.subscriber(TOPIC).start(StartAt::Last(count)).until_end().observe().await?;
    let mut offsets = Vec::new();
    while let Some(observed) = observer.next().await? {
        offsets.push(observed.offset);
    }
    Ok(offsets)
}

#[test]
fn the_last_events_exclude_aborted_and_undecided_ones() {
    harness::run(Plan::calm(3749), |native: WorkloadContext, kafka| async move {
        create_topic(&native.connect_with_retry(0).await, TOPIC, 1, Retention::default()).await;
        let mut writer = producer(&kafka, "writer").await;
        for (records, commits) in [(2, true), (1, false), (1, true), (6, false)] {
            for _ in 0..records {
                write(&mut writer, "k", "decided").await;
            }
            writer.end(commits).await.expect("a decision");
        }
        write(&mut writer, "k", "open").await;

        for (node, count, expected) in [(0, 1, &[3][..]), (1, 2, &[1, 3]), (2, 5, &[0, 1, 3])] {
            assert_eq!(last(&native.connect_with_retry(node).await, count).await?, expected);
        }
        Ok(())
    });
}

#[test]
fn keys_and_compaction_ignore_open_and_aborted_transactions() {
    harness::run(Plan::calm(3741), |native: WorkloadContext, kafka| async move {
        let client = native.connect_with_retry(0).await;
        // The size limit is never reached, and makes the segments small.
        let retention = Retention { compacted: Some(true), partition_bytes: Some(512 << 10), ..Retention::default() };
        create_topic(&client, TOPIC, 1, retention).await;
        let store = client.key_value(TOPIC);
        let value = async |key: &'static str| store.get(key).await.map(|entry| entry.map(|entry| entry.event.data));
        store.put("balance", "superseded").await?;
        let offset = store.put("balance", "committed").await?;
        let mut writer = producer(&kafka, "writer").await;
        write(&mut writer, "balance", "aborted").await;

        assert_eq!(value("balance").await?, Some("committed".into()));
        store.create("other", "behind").await?;
        let conditional = timeout(ms(1_500), store.compare_and_set("balance", offset + 1, "never")).await;
        assert!(!matches!(conditional, Ok(Ok(_))), "a condition cannot refer to an undecided event");
        assert_eq!(value("other").await?, Some("behind".into()));
        for _ in 0..3 {
            store.put("filler", vec![0; 40 << 10]).await?;
        }
        sleep(ms(2_000)).await;
        assert_eq!(observed(&client).await?, ["superseded", "committed"], "compaction waits for the transaction");

        writer.end(false).await.expect("an abort");
        while observed(&client).await? != ["committed", "behind"] {
            sleep(ms(300)).await;
        }
        assert_eq!((value("balance").await?, value("other").await?), (Some("committed".into()), Some("behind".into())));
        assert_eq!(last(&client, 3).await?.len(), 3, "removed events do not count");
        store.compare_and_set("balance", offset, "next").await?;
        Ok(())
    });
}

#[test]
fn retention_and_truncation_wait_for_an_open_transaction_until_it_is_aborted() {
    harness::run(Plan::calm(3742), |native: WorkloadContext, kafka| async move {
        let client = native.connect_with_retry(0).await;
        create_topic(&client, TOPIC, 1, Retention { age_ms: Some(1_000), ..Retention::default() }).await;
        let mut writer = producer(&kafka, "writer").await;
        write(&mut writer, "k", "first").await;
        writer.end(true).await.expect("a commit");
        sleep(ms(300)).await;
        assert_eq!(write(&mut writer, "k", "open").await, 1);
        sleep(ms(3_000)).await;
        assert_eq!(start_offset(&client).await?, 1);
        let truncated = client.topics().truncate(TOPIC, Some(0), StartAt::Offset(2)).await;
        assert_eq!(truncated.err().map(|error| error.code()), Some(ErrorCode::FailedPrecondition));

        let transactions = client.kafka_transactions();
        let open = transactions.list_open().await?;
        assert!(matches!(&open[..], [it] if it.age_ms >= 2_000 && it.partitions[0].topic == TOPIC), "{open:?}");
        transactions.abort("writer").await?;
        assert_eq!(writer.end(true).await, Err(KafkaCode::PRODUCER_FENCED));
        assert_eq!(
            transactions.abort("writer").await.map_err(|error| error.code()),
            Err(ErrorCode::FailedPrecondition)
        );
        while start_offset(&client).await? < 2 {
            sleep(ms(300)).await;
        }
        Ok(())
    });
}

#[test]
fn aborted_batches_are_deleted_and_stay_invisible_after_restarts() {
    const WRITERS: usize = 60;
    const ROUNDS: usize = 19;
    let faults = vec![(ms(0), Fault::PowerLoss { nodes: vec![0, 1, 2], away: ms(300) })];
    harness::run(Plan { faults, ..Plan::calm(3743) }, |native: WorkloadContext, kafka| async move {
        let client = native.connect_with_retry(0).await;
        create_topic(&client, TOPIC, 1, Retention::default()).await;
        let run = async |number: usize| {
            let mut writer = producer(&kafka, &format!("writer-{number}")).await;
            for round in 0..ROUNDS {
                let commits = round == number % ROUNDS;
                write(&mut writer, "k", if commits { "committed" } else { "aborted" }).await;
                writer.end(commits).await.expect("a decision");
            }
        };
        join_all((0..WRITERS).map(run)).await;

        let mut broker = Broker::new(&kafka);
        while broker.read_all(PARTITION, 0, false).await.len() > WRITERS * ROUNDS / 4 {
            sleep(ms(500)).await;
        }
        for phase in [Phase::Storm, Phase::Read] {
            assert_eq!(broker.read_all(PARTITION, 0, true).await, ["committed"; WRITERS]);
            assert_eq!(observed(&native.connect_with_retry(0).await).await?, ["committed"; WRITERS]);
            native.phase.send_replace(phase);
            sleep(ms(3_000)).await;
        }
        Ok(())
    });
}
