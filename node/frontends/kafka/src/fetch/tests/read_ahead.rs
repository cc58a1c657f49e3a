//! A connection that reads a backlog gets the same responses as one that has not read ahead.

use proptest::prelude::Rng;
use proptest::test_runner::{RngAlgorithm, TestRng};
use weft_kafka_wire::messages::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};

use super::*;
use crate::context::RequestContext;

/// Two batches of ten events.
const PARTITION_BYTES: i32 = 3_200;

async fn backlog() -> FetchFixture {
    let fixture = FetchFixture::start().await;
    for _ in 0..20 {
        fixture.publish_events(0, 10).await;
        fixture.publish_events(1, 10).await;
    }
    fixture
}

async fn fetch_on(context: &RequestContext, request: FetchRequest) -> Vec<PartitionData> {
    let (response, _) = timeout(TIMEOUT, crate::fetch::fetch(context, request)).await.expect("the fetch returns");
    response.responses.into_iter().flat_map(|topic| topic.partitions).collect()
}

#[tokio::test]
async fn responses_do_not_depend_on_earlier_requests() {
    let fixture = backlog().await;
    let connection = fixture.server.context(VERSION);
    let mut rng = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
    let mut below = |end: u64| rng.next_u64() % end;
    let mut positions = [(0, 0), (1, 0)];
    for _ in 0..200 {
        positions.rotate_left(below(2) as usize);
        if below(8) == 0 {
            positions[0].1 = below(200).cast_signed();
        }
        let listed = if below(4) == 0 { 1 } else { 2 };
        let mut request = request_up_to(&positions[..listed], if below(8) == 0 { 100 } else { PARTITION_BYTES });
        request.isolation_level = i8::from(below(8) == 0);

        let partitions = fetch_on(&connection, request.clone()).await;
        for ((partition, alone), position) in partitions.iter().zip(fixture.fetch(request).await).zip(&mut positions) {
            assert_eq!(*partition, alone);
            position.1 = offsets(partition).last().map_or(position.1, |last| (last + 1) % 200);
        }
    }
}

#[tokio::test]
async fn prepared_records_hold_memory_briefly_and_are_not_served_after_their_deletion() {
    let fixture = backlog().await;
    let connection = fixture.server.context(VERSION);
    let memory = &fixture.server.frontend.backends.memory;
    let free = memory.left();
    let has_prepared = async || {
        for offset in [0, 20] {
            fetch_on(&connection, request_up_to(&[(0, offset)], PARTITION_BYTES)).await;
        }
        sleep(Duration::from_millis(20)).await;
        memory.left() < free
    };
    until(&has_prepared).await;
    until(async || memory.left() == free).await;

    until(&has_prepared).await;
    let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset: 50 }];
    let topics = vec![DeleteRecordsTopic { name: "t".into(), partitions }];
    crate::admin::delete_records(&connection, DeleteRecordsRequest { topics, timeout_ms: 0 }).await;
    let partitions = fetch_on(&connection, request_up_to(&[(0, 40)], PARTITION_BYTES)).await;
    assert_fails(&partitions[0], ErrorCode::OFFSET_OUT_OF_RANGE);
}
