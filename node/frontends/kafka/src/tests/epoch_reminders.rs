//! The leader epoch in the responses to an idle consumer.

use weft_kafka_wire::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use weft_kafka_wire::records::RecordBatch;

use super::*;

#[tokio::test]
async fn only_kafka_python_gets_the_epoch_of_an_idle_partition() {
    let server = TestServer::start(KafkaConfig::default()).await;
    server.create_topic("default").await;
    assert_eq!(server.connect().produce().await, Ok(0));

    for (software, fetch_offset, records) in
        [("kafka-python", 1, Some(0)), ("kafka-python", 0, Some(1)), ("kafka-python", 2, None), ("librdkafka", 1, None)]
    {
        let mut client = server.connect();
        client.call(3, &ApiVersionsRequest { client_software_name: software.into(), ..Default::default() }).await;
        let partitions = vec![FetchPartition { fetch_offset, partition_max_bytes: 1 << 20, ..Default::default() }];
        let topics = vec![FetchTopic { topic: "t".into(), partitions, ..Default::default() }];
        let response = client.call(12, &FetchRequest { topics, ..Default::default() }).await;

        let mut bytes = response.responses[0].partitions[0].records.as_deref().unwrap_or_default();
        let batch = RecordBatch::read(&mut bytes).ok();
        let found = batch.map(|it| (it.base_offset, it.last_offset_delta, it.leader_epoch, it.count));
        assert_eq!(found, records.map(|count| (0, 0, 0, count)), "{software} at {fetch_offset}");
    }
}
