//! Acked retention keeps what a file's job or a Kafka group still needs, also at a new leader, and deletes it afterwards.

use http::{Method, Request};
use tokio::time::sleep;
use weft_proto::v1::KafkaGroupOffset;
use weft_sdk::{Ack, Client, Event, GroupSettings, Retention, StartAt};
use weft_sim::plan::Plan;
use weft_sim::workload::queries::{connect, create_topic, eventually, read_all};
use weft_sim::workload::{Phase, WorkloadContext};

use crate::scenarios::{ms, run_scenario, settings, transfer_leadership};
use crate::uploads::send_slowly;

const TOPIC: &str = "videos";
const GROUP: &str = "transcode";
/// Fills a segment, which has an eighth of the topic's size limit.
const SEGMENT_BYTES: usize = 64 << 10;

fn plan(seed: u64) -> Plan {
    Plan { settings: settings(&[("shards.retention_interval", "500ms")]), ..Plan::calm(seed) }
}

async fn prepare(shared: &WorkloadContext, partitions: u32) -> turmoil::Result<Client> {
    let client = connect(shared).await;
    let partition_bytes = Some(8 * SEGMENT_BYTES as u64);
    create_topic(&client, TOPIC, partitions, Retention { acked: Some(true), partition_bytes, ..Retention::default() })
        .await;
    client.groups().create(TOPIC, GROUP, StartAt::Earliest, GroupSettings::default()).await?;
    shared.phase.send_replace(Phase::Storm);
    Ok(client)
}

/// Returns the first retained offset, after two leaders have had time to apply retention.
async fn settled_start(client: &Client) -> Option<u64> {
    for leader in ["n1", "n2"] {
        transfer_leadership(client, TOPIC, leader).await;
        sleep(ms(3_000)).await;
    }
    read_all(client, TOPIC).await.first().map(|(_, offset, _)| *offset)
}

async fn until_empty(client: &Client) {
    eventually("the events are deleted", async || read_all(client, TOPIC).await.is_empty().then_some(())).await;
}

#[test]
fn a_file_is_kept_while_it_is_uploaded_processed_or_dead_lettered() {
    run_scenario(plan(7501), |shared| async move {
        let client = prepare(&shared, 1).await?;
        let mut consumer = client.subscriber(TOPIC).group(GROUP).await?;
        let server = &shared.servers[0];
        let create = Request::builder().method(Method::POST).header("upload-length", SEGMENT_BYTES);
        let (created, _) = send_slowly(server, create, &format!("/v1/topics/{TOPIC}/files?name=talk"), &[]).await?;
        assert_eq!(settled_start(&client).await, Some(0), "the upload is unfinished");

        let append = Request::builder().method(Method::PATCH).header("upload-offset", 0);
        let (stored, _) =
            send_slowly(server, append, created.headers["location"].to_str()?, &[7; SEGMENT_BYTES]).await?;
        assert_eq!(stored.status, 200);
        let job = consumer.next().await?;
        assert_eq!(job.event.r#type, "dev.weft.file", "a group without a filter receives no chunk");
        assert_eq!(settled_start(&client).await, Some(0), "the job is running");

        job.handle.park("the codec is missing");
        let dead_letters = format!("{TOPIC}.{GROUP}.parked");
        assert_eq!(settled_start(&client).await, Some(0), "the job is dead-lettered");

        let unread = KafkaGroupOffset { topic: TOPIC.to_owned(), offset: job.offset.try_into()?, ..Default::default() };
        client.kafka_groups().set_offsets("index", vec![unread]).await?;
        assert_eq!(client.groups().skip(&dead_letters, GROUP, &[(0, 0, 0)]).await?, 1);
        assert_eq!(settled_start(&client).await, Some(0), "a Kafka group has not read the file's event");

        client.kafka_groups().delete("index").await?;
        until_empty(&client).await;
        Ok(())
    });
}

#[test]
fn events_are_kept_from_the_committed_offset_of_a_kafka_group() {
    run_scenario(plan(7502), |shared| async move {
        let client = prepare(&shared, 1).await?;
        for _ in 0..3 {
            let event = Event { data: vec![7; SEGMENT_BYTES].into(), ..Event::default() };
            client.publish(TOPIC, vec![event], Ack::Committed).await?.remove(0)?;
        }
        let committed = KafkaGroupOffset { topic: TOPIC.to_owned(), offset: 1, ..KafkaGroupOffset::default() };
        client.kafka_groups().set_offsets("analytics", vec![committed]).await?;
        client.groups().skip(TOPIC, GROUP, &[(0, 0, 2)]).await?;
        assert_eq!(settled_start(&client).await, Some(1));

        client.kafka_groups().delete("analytics").await?;
        until_empty(&client).await;
        Ok(())
    });
}

#[test]
fn a_kafka_group_holds_the_partitions_for_which_it_has_not_committed() {
    run_scenario(plan(7503), |shared| async move {
        let client = prepare(&shared, 2).await?;
        let mut consumer = client.subscriber(TOPIC).group(GROUP).await?;
        let receipt = client.publish(TOPIC, vec![Event::default()], Ack::Committed).await?.remove(0)?;
        let partition = 1 - receipt.partition;
        let other = KafkaGroupOffset { topic: TOPIC.to_owned(), partition, ..KafkaGroupOffset::default() };
        client.kafka_groups().set_offsets("analytics", vec![other]).await?;
        consumer.next().await?.handle.ack();
        sleep(ms(3_000)).await;
        assert_eq!(read_all(&client, TOPIC).await.len(), 1);

        client.kafka_groups().delete("analytics").await?;
        until_empty(&client).await;
        Ok(())
    });
}
