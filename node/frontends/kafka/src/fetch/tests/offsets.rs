//! ListOffsets.

use weft_kafka_wire::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};

use super::*;
use crate::list_offsets::list_offsets;

impl FetchFixture {
    /// Returns the error code, offset and timestamp for pairs of partition and timestamp.
    pub(super) async fn list_offsets(&self, targets: &[(i32, i64)]) -> Vec<(ErrorCode, i64, i64)> {
        self.list_offsets_in(5, targets).await
    }

    async fn list_offsets_in(&self, version: i16, targets: &[(i32, i64)]) -> Vec<(ErrorCode, i64, i64)> {
        let partition = |&(partition_index, timestamp): &(i32, i64)| ListOffsetsPartition {
            partition_index,
            timestamp,
            ..ListOffsetsPartition::default()
        };
        let topic = ListOffsetsTopic { name: "t".into(), partitions: targets.iter().map(partition).collect() };
        let request = ListOffsetsRequest { topics: vec![topic], ..ListOffsetsRequest::default() };
        let response = list_offsets(&self.server.context(version), request).await;
        response.topics[0].partitions.iter().map(|it| (it.error_code, it.offset, it.timestamp)).collect()
    }
}

#[tokio::test]
async fn finds_the_first_record_at_or_after_a_time_in_any_order() {
    let fixture = FetchFixture::start().await;
    // The third batch spans more time than an envelope can express. The sizes spread the batches over several index blocks.
    let batches: [&[i64]; 5] = [&[100, 90], &[50, 300, 200], &[10, 400, 1 << 40], &[20], &[(1 << 40) + 5]];
    for (number, times_ms) in batches.into_iter().enumerate() {
        let compression = if number == 1 { Compression::Lz4 } else { Compression::None };
        fixture.publish(0, times_ms, 30_000, compression).await;
    }
    let times_ms = batches.concat();
    for target in times_ms.iter().flat_map(|time_ms| [*time_ms, time_ms + 1]).chain([0]) {
        let first = times_ms.iter().position(|time_ms| *time_ms >= target);
        let (offset, time_ms) = first.map_or((-1, -1), |offset| (offset as i64, times_ms[offset]));
        assert_eq!(fixture.list_offsets(&[(0, target)]).await, [(ErrorCode::NONE, offset, time_ms)], "at {target}");
    }
}

#[tokio::test]
async fn finds_the_first_record_with_the_largest_timestamp() {
    let fixture = FetchFixture::start().await;
    for times_ms in [&[100, 90][..], &[50, 700, 700], &[700, 20]] {
        fixture.publish(0, times_ms, 30_000, Compression::None).await;
    }
    fixture.publish(1, &[i64::MAX - 1, i64::MAX], 1, Compression::Lz4).await;
    let expected = [(3, 700), (1, i64::MAX), (-1, -1)].map(|(offset, time_ms)| (ErrorCode::NONE, offset, time_ms));
    assert_eq!(fixture.list_offsets_in(7, &[(0, -3), (1, -3), (2, -3)]).await, expected);

    let without_tiers = [(ErrorCode::NONE, 0, -1), (ErrorCode::NONE, -1, -1)];
    assert_eq!(fixture.list_offsets_in(10, &[(0, -4), (1, -5)]).await, without_tiers);
}

#[tokio::test]
async fn reports_bounds_and_never_an_offset_with_an_error() {
    let fixture = FetchFixture::start().await;
    fixture.publish_events(0, 3).await;
    fixture.publish_events(1, 3).await;
    let found = |offset| (ErrorCode::NONE, offset, -1);
    assert_eq!(fixture.list_offsets(&[(0, -1), (1, -2), (2, 0)]).await, [found(3), found(0), found(-1)]);

    let failed = |code| (code, -1, -1);
    let repeated = failed(ErrorCode::INVALID_REQUEST);
    let expected =
        [repeated, repeated, failed(ErrorCode::UNSUPPORTED_VERSION), failed(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION)];
    assert_eq!(fixture.list_offsets(&[(0, -1), (0, -2), (1, -3), (3, -1)]).await, expected);
}

#[tokio::test]
async fn offsets_require_a_role() {
    let fixture = FetchFixture::over(TestServer::start_with_access_control(KafkaConfig::default()).await).await;
    assert_eq!(fixture.list_offsets(&[(0, -1)]).await, [(ErrorCode::TOPIC_AUTHORIZATION_FAILED, -1, -1)]);
}
