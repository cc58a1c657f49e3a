//! Every kind of reader learns of lost events, and gets the intact ones around them.

use tokio::time::{sleep, timeout};
use weft_backup::BackupLocation;
use weft_kafka_wire::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use weft_sdk::{ErrorCode, GroupSettings, StartAt};
use weft_sim::workload::kafka::client::Connection;

use super::*;
use crate::backups::{back_up, restore};

const TOPIC: &str = "orders";
const EVENTS: u64 = 9;
/// The first event, one in the middle, and the last.
const LOST: [u64; 3] = [0, 4, EVENTS - 1];

fn intact() -> Vec<u64> {
    (0..EVENTS).filter(|offset| !LOST.contains(offset)).collect()
}

fn corrupt(node: &NodeControl, offset: u64) {
    let text = format!("<event {offset}>");
    let segments = node.disk.files().into_iter().filter(|(path, _)| path.extension().is_some_and(|it| it == "seg"));
    for (path, _) in segments {
        let data = node.disk.contents(&path).expect("it exists");
        if let Some(at) = data.windows(text.len()).position(|window| window == text.as_bytes()) {
            return node.disk.flip(&path, at as u64, 0).expect("it exists");
        }
    }
    panic!("event {offset} is in no segment");
}

async fn offsets(client: &Client) -> Vec<u64> {
    read_all(client, TOPIC).await.into_iter().map(|(_, offset, _)| offset).collect()
}

/// Fetches from an offset of each topic, and returns the first one's error code.
async fn kafka_error(site: &Site, offsets: &[(&str, i64)]) -> turmoil::Result<weft_kafka_wire::ErrorCode> {
    let request = |&(topic, fetch_offset): &(&str, i64)| {
        let partitions = vec![FetchPartition { fetch_offset, partition_max_bytes: 1 << 16, ..Default::default() }];
        FetchTopic { topic: topic.into(), partitions, ..Default::default() }
    };
    let topics = offsets.iter().map(request).collect();
    let mut connection = Connection::open(site.kafka.addresses[0].clone()).await?;
    let response = connection.call(FetchRequest { topics, ..Default::default() }).await?;
    Ok(response.responses[0].partitions[0].error_code)
}

/// Until a loss is accepted, no reader passes it unawares.
async fn assert_reported(sites: &Sites) -> turmoil::Result {
    let source = &sites.source;
    let mut observer = source.client.subscriber(TOPIC).start(StartAt::Offset(1)).observe().await?;
    for offset in 1..4 {
        assert_eq!(observer.next().await?.map(|it| it.offset), Some(offset));
    }
    let error = observer.next().await.map(drop).expect_err("the next event is lost");
    assert!(error.code() == ErrorCode::Corrupt && error.to_string().contains("offsets 4 to 4"), "{error}");

    for (from, expected) in [(1, [1, 2, 3]), (5, [5, 6, 7])] {
        let fetched = Broker::new(&source.kafka).fetch((TOPIC, 0), from, false).await;
        assert_eq!(fetched.records.iter().map(|(offset, _)| *offset).collect::<Vec<_>>(), expected);
    }
    source.client.topics().create("other", 1).await?;
    source.send("other", weft_sdk::event("", "intact")).await?;
    assert_eq!(kafka_error(source, &[(TOPIC, 4), ("other", 0)]).await?, weft_kafka_wire::ErrorCode::NONE);
    let error = kafka_error(source, &[(TOPIC, 4), ("other", 1)]).await?;
    assert_eq!(error, weft_kafka_wire::ErrorCode::KAFKA_STORAGE_ERROR);
    source.client.topics().delete("other").await?;

    // The second backup reuses the objects of the first.
    let location = BackupLocation::in_memory();
    for number in 0..2 {
        let report = back_up(&source.client, &location).await?;
        let is_named = |offset| report.warnings.iter().any(|it| it.contains(&format!("offsets {offset} to {offset} ")));
        assert!(LOST.into_iter().all(is_named), "{:?}", report.warnings);
        let copy = restore(&source.client, &location, &report.head.id, number).await;
        assert_eq!(offsets(&copy).await, intact());
        copy.topics().delete(TOPIC).await?;
    }
    let mirror = sites.follow();
    let is_reported = |status: &MirrorStatus| status.problem.contains("offsets 0 to 0");
    eventually("the mirror reports the loss", async || sites.status().await.filter(is_reported)).await;
    mirror.abort();
    Ok(())
}

#[test]
fn all_readers_report_a_loss_and_pass_it_once_it_is_accepted() {
    run(2071, 1, |sites| async move {
        let source = &sites.source;
        source.client.topics().create(TOPIC, 1).await?;
        source.client.groups().create(TOPIC, "all", StartAt::Earliest, GroupSettings::default()).await?;
        for offset in 0..EVENTS {
            source.send(TOPIC, weft_sdk::event("", format!("<event {offset}>"))).await?;
        }
        sleep(ms(4_000)).await;
        LOST.into_iter().for_each(|offset| corrupt(&sites.nodes[0], offset));

        assert_reported(&sites).await?;
        for offset in LOST {
            source.client.topics().accept_loss(TOPIC, 0, offset..=offset).await?;
        }

        assert_eq!(offsets(&source.client).await, intact());
        let (records, end) = source.records(TOPIC).await;
        assert_eq!((records.iter().map(|(offset, _)| *offset as u64).collect(), end as u64), (intact(), EVENTS));
        let mut consumer = source.client.subscriber(TOPIC).group("all").await?;
        for offset in intact() {
            let delivery = timeout(ms(20_000), consumer.next()).await??;
            assert_eq!(delivery.offset, offset);
            delivery.handle.ack();
        }

        sites.copy().await;
        let location = BackupLocation::in_memory();
        let id = back_up(&source.client, &location).await?.head.id;
        assert_eq!(offsets(&restore(&source.client, &location, &id, 2).await).await, intact());

        assert_eq!(offsets(&sites.standby.client).await, intact());
        assert_eq!(sites.standby.records(TOPIC).await, (records, end));
        Ok(())
    });
}
