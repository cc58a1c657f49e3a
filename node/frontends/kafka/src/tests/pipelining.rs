//! The order of responses, and what happens to accepted requests when a connection closes.

use tokio::time::Instant;
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::api_versions::{ApiVersionsRequest, ApiVersionsResponse};
use weft_kafka_wire::messages::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic};
use weft_kafka_wire::messages::produce::ProduceResponse;

use super::{TIMEOUT, TestServer, produce_request, until};
use crate::KafkaConfig;

async fn server_with_topic() -> TestServer {
    let server = TestServer::start(KafkaConfig::default()).await;
    server.create_topic("default").await;
    server
}

fn fetch_request(max_wait_ms: i32) -> FetchRequest {
    let partitions = vec![FetchPartition { partition_max_bytes: 1 << 20, ..FetchPartition::default() }];
    let topics = vec![FetchTopic { topic: "t".into(), partitions, ..Default::default() }];
    FetchRequest { max_wait_ms, min_bytes: 1, topics, ..FetchRequest::default() }
}

#[tokio::test]
async fn pipelined_requests_are_answered_in_order() {
    let server = server_with_topic().await;
    let mut client = server.connect();
    // The sizes lie on both sides of the read buffer and of a frame's first allocation.
    let sizes = [1, 20 << 10, 10, 300 << 10, 40 << 10, 0];
    for size in sizes {
        client.send(8, &produce_request(-1, &vec![7; size])).await;
        client.send(0, &ApiVersionsRequest::default()).await;
    }
    let fetch_id = client.send(11, &fetch_request(0)).await;

    for index in 0..sizes.len() as i32 {
        let (id, response) = client.receive::<ProduceResponse>(8).await.expect("a response");
        assert_eq!((id, response.responses[0].partition_responses[0].base_offset), (2 * index + 1, index.into()));
        let (id, _) = client.receive::<ApiVersionsResponse>(0).await.expect("a response");
        assert_eq!(id, 2 * index + 2);
    }
    let (id, response) = client.receive::<FetchResponse>(11).await.expect("a response");
    let partition = &response.responses[0].partitions[0];
    assert_eq!((id, partition.high_watermark), (fetch_id, sizes.len() as i64));
    assert!(partition.records.as_ref().is_some_and(|records| records.len() > sizes.iter().sum()));
}

#[tokio::test]
async fn acks_0_gets_no_response_and_an_error_closes_the_connection() {
    let server = server_with_topic().await;
    let mut client = server.connect();
    client.send(8, &produce_request(0, b"first")).await;
    assert_eq!(client.produce().await, Ok(1));

    let mut request = produce_request(0, b"lost");
    request.topic_data[0].name = "missing".into();
    client.send(8, &request).await;
    client.assert_closed().await;
    assert_eq!(server.closed("produce_failed"), 1);
}

#[tokio::test]
async fn requests_before_an_invalid_frame_are_answered() {
    let server = server_with_topic().await;
    let mut client = server.connect();
    client.send(8, &produce_request(-1, b"value")).await;
    client.write(&[0xff; 4]).await;

    let (_, response) = client.receive::<ProduceResponse>(8).await.expect("a response");
    assert_eq!(response.responses[0].partition_responses[0].error_code, ErrorCode::NONE);
    client.assert_closed().await;
}

#[tokio::test]
async fn a_disconnect_ends_long_polls() {
    let server = server_with_topic().await;
    let mut client = server.connect();
    // Together these would take longer than `TIMEOUT`, even if the wait of each is capped.
    for _ in 0..100 {
        client.send(11, &fetch_request(i32::MAX)).await;
    }
    let in_flight = &server.frontend.metrics.requests_in_flight;
    until(|| in_flight.get() == 100).await;

    drop(client);
    until(|| in_flight.get() == 0 && server.memory_in_use() == 0).await;
}

#[tokio::test]
async fn shutdown_answers_every_accepted_request() {
    let server = server_with_topic().await;
    let mut idle = server.connect();
    idle.assert_open().await;
    let mut client = server.connect();
    // The long poll, which no record satisfies, keeps the responses of the Produce requests in the queue.
    client.send(11, &FetchRequest { min_bytes: 1 << 19, ..fetch_request(i32::MAX) }).await;
    for _ in 0..10 {
        client.send(8, &produce_request(-1, b"value")).await;
    }
    until(|| server.frontend.metrics.requests_in_flight.get() == 11).await;

    server.frontend.stop.cancel();
    client.receive::<FetchResponse>(11).await.expect("the long poll returns early");
    for offset in 0..10 {
        let (_, response) = client.receive::<ProduceResponse>(8).await.expect("a response");
        assert_eq!(response.responses[0].partition_responses[0].base_offset, offset);
    }
    client.assert_closed().await;
    idle.assert_closed().await;
    assert_eq!(server.listener.finished(Instant::now() + TIMEOUT).await, 0);
}
