//! Fetch and ListOffsets against a single-node cluster.

mod compression;
mod limits;
mod offsets;
mod read_ahead;
mod waiting;

use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use weft_batch::{Compression, HEADER_BYTES, Header, Limits, Packer};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{Millis, Offset, PartitionId, TopicId};
use weft_cluster_events::key_index::{ExpiryCause, StoredKey, pack_tombstones};
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionData};
use weft_kafka_wire::records::RecordBatch;
use weft_proto::internal::v1::{PartitionQuery, PartitionRead, RestoreCommand};
use weft_proto::v1::{Ack, Event, RestoreChunk};

use super::partition::PartitionFetch;
use super::space::ResponseSpace;
use super::topics::TopicResolver;
use crate::KafkaConfig;
use crate::tests::{TIMEOUT, TestServer};

const PARTITIONS: u32 = 3;
const VERSION: i16 = 11;

/// A node with the topic `t`.
struct FetchFixture {
    server: TestServer,
    topic: TopicId,
}

impl FetchFixture {
    async fn start() -> FetchFixture {
        FetchFixture::over(TestServer::start(KafkaConfig::default()).await).await
    }

    async fn over(server: TestServer) -> FetchFixture {
        let topic = server.node.topic(PARTITIONS).await;
        let query = |partition| PartitionQuery { topic: topic.0, partition, ..PartitionQuery::default() };
        let queries: Vec<_> = (0..PARTITIONS).map(query).collect();
        let is_served = async || server.node.forward.read_offsets(&queries).await.iter().all(Result::is_ok);
        until(is_served).await;
        FetchFixture { server, topic }
    }

    /// Stores one batch with an event of `bytes` bytes for each time.
    async fn publish(&self, index: u32, times_ms: &[i64], bytes: usize, compression: Compression) {
        let mut packer = Packer::new(Limits { batch_bytes: usize::MAX, compression, ..Limits::default() });
        for &time_ms in times_ms {
            packer.push(&Event { data: vec![b'x'; bytes].into(), time_ms, ..Event::default() }, 1).unwrap();
        }
        let forward = &self.server.node.forward;
        let mut publisher = forward.publisher(Caller::anonymous());
        let partition = PartitionId { topic: self.topic, index };
        publisher.push(partition, packer.finish(None, None).unwrap(), Ack::Committed, forward.publish_deadline(), ());
        let outcomes = timeout(TIMEOUT, publisher.next_results()).await.expect("the batch gets a result");
        assert!(outcomes[0].1.is_ok(), "{outcomes:?}");
    }

    /// Stores one uncompressed batch of `count` events with 100 bytes each.
    async fn publish_events(&self, index: u32, count: usize) {
        self.publish(index, &vec![1; count], 100, Compression::None).await;
    }

    async fn fetch(&self, request: FetchRequest) -> Vec<PartitionData> {
        finish(self.spawn_fetch(request)).await
    }

    fn spawn_fetch(&self, request: FetchRequest) -> oneshot::Receiver<Vec<PartitionData>> {
        let context = self.server.context(VERSION);
        let (sender, receiver) = oneshot::channel();
        self.server.node.tasks.spawn("test fetch", async move {
            let (response, _) = super::fetch(&context, request).await;
            let _ = sender.send(response.responses.into_iter().flat_map(|topic| topic.partitions).collect());
        });
        receiver
    }

    async fn until_waiting(&self, fetches: i64) {
        until(async || self.server.frontend.metrics.fetches_waiting.get() == fetches).await;
    }
}

async fn finish(fetch: oneshot::Receiver<Vec<PartitionData>>) -> Vec<PartitionData> {
    timeout(TIMEOUT, fetch).await.expect("the fetch returns").unwrap()
}

async fn until(condition: impl AsyncFn() -> bool) {
    let waiting = async {
        while !condition().await {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, waiting).await.expect("the condition comes to hold");
}

/// Returns a request for pairs of partition and offset that does not wait.
fn request(positions: &[(i32, i64)]) -> FetchRequest {
    request_up_to(positions, 1 << 20)
}

fn request_up_to(positions: &[(i32, i64)], partition_max_bytes: i32) -> FetchRequest {
    let partition = |&(partition, fetch_offset): &(i32, i64)| FetchPartition {
        partition,
        fetch_offset,
        partition_max_bytes,
        ..FetchPartition::default()
    };
    let topic =
        FetchTopic { topic: "t".into(), partitions: positions.iter().map(partition).collect(), ..Default::default() };
    FetchRequest { min_bytes: 1, topics: vec![topic], ..FetchRequest::default() }
}

/// Returns the offsets of a partition's records.
fn offsets(partition: &PartitionData) -> Vec<i64> {
    assert_eq!(partition.error_code, ErrorCode::NONE);
    let mut bytes = partition.records.as_deref().unwrap();
    let mut offsets = Vec::new();
    while !bytes.is_empty() {
        let block = RecordBatch::read(&mut bytes).unwrap().decompress(weft_batch::BATCH_BYTES_MAX).unwrap();
        offsets.extend(block.records().map(|record| record.unwrap().offset));
    }
    offsets
}

fn assert_fails(partition: &PartitionData, error_code: ErrorCode) {
    let expected = PartitionData { partition_index: partition.partition_index, error_code, ..PartitionData::default() };
    assert_eq!(*partition, expected);
    assert_eq!((partition.high_watermark, partition.log_start_offset), (-1, -1));
}

#[tokio::test]
async fn starts_within_a_batch_and_reports_the_end() {
    let fixture = FetchFixture::start().await;
    fixture.publish(0, &[1; 3], 100, Compression::Lz4).await;
    fixture.publish_events(0, 2).await;

    let partitions = fixture.fetch(FetchRequest { isolation_level: 1, ..request(&[(0, 1), (1, 0), (0, 3)]) }).await;
    assert_eq!(partitions.iter().map(offsets).collect::<Vec<_>>(), [vec![1, 2, 3, 4], vec![]]);
    let bounds = |it: &PartitionData| (it.log_start_offset, it.last_stable_offset, it.high_watermark);
    assert_eq!(partitions.iter().map(bounds).collect::<Vec<_>>(), [(0, 5, 5), (0, 0, 0)]);
}

#[tokio::test]
async fn each_partition_fails_separately() {
    let fixture = FetchFixture::start().await;
    fixture.publish_events(0, 1).await;
    let mut request = request(&[(1, 1), (2, -1), (3, 0), (-1, 0), (0, 0)]);
    for name in ["missing", "not a name"] {
        request.topics.push(FetchTopic {
            topic: name.into(),
            partitions: vec![FetchPartition::default()],
            ..Default::default()
        });
    }

    // On an overloaded machine, confirming the leadership or a topic's absence can time out.
    let is_final = |partition: &PartitionData| partition.error_code != ErrorCode::NOT_LEADER_OR_FOLLOWER;
    until(async || {
        let partitions = fixture.fetch(request.clone()).await;
        if !partitions.iter().all(is_final) {
            return false;
        }
        partitions[..2].iter().for_each(|it| assert_fails(it, ErrorCode::OFFSET_OUT_OF_RANGE));
        [2, 3, 5, 6].into_iter().for_each(|at| assert_fails(&partitions[at], ErrorCode::UNKNOWN_TOPIC_OR_PARTITION));
        assert_eq!(offsets(&partitions[4]), [0]);
        true
    })
    .await;
}

#[tokio::test]
async fn skips_compacted_offsets_and_rejects_those_below_the_start() {
    let fixture = FetchFixture::start().await;
    let batch_at = |base_offset: u64| {
        let mut packer = Packer::new(Limits::default());
        packer.push(&Event::default(), base_offset.cast_signed()).unwrap();
        let packed = packer.finish(None, None).unwrap();
        let header = Header { base_offset, ..Header::read(&packed).unwrap() };
        [&header.write()[..], &packed[HEADER_BYTES..]].concat().into()
    };
    let batches = [7, 8, 20].map(batch_at).to_vec();
    let chunk = Some(RestoreChunk { source: 1, start_offset: 5, batches, ..RestoreChunk::default() });
    let (shards, _) = fixture.server.node.shards_and_links();
    shards.restore(RestoreCommand { topic: fixture.topic.0, chunk, ..RestoreCommand::default() }).await.unwrap();

    let partition = &fixture.fetch(request(&[(0, 5)])).await[0];
    assert_eq!((offsets(partition), partition.log_start_offset, partition.high_watermark), (vec![7, 8, 20], 5, 21));
    assert_eq!(offsets(&fixture.fetch(request(&[(0, 9)])).await[0]), [20]);
    let below_start = FetchRequest { max_wait_ms: i32::MAX, ..request(&[(0, 0)]) };
    assert_fails(&fixture.fetch(below_start).await[0], ErrorCode::OFFSET_OUT_OF_RANGE);
    assert_eq!(fixture.list_offsets(&[(0, -2)]).await, [(ErrorCode::NONE, 5, -1)]);
    assert_eq!(fixture.list_offsets(&[(0, 9)]).await, [(ErrorCode::NONE, 20, 20)]);
}

#[tokio::test]
async fn rejects_an_incremental_fetch() {
    let context = TestServer::start(KafkaConfig::default()).await.context(VERSION);
    let (response, _) = super::fetch(&context, FetchRequest { session_id: 7, session_epoch: 1, ..request(&[]) }).await;
    assert_eq!((response.error_code, response.session_id), (ErrorCode::FETCH_SESSION_ID_NOT_FOUND, 0));
}

#[tokio::test]
async fn an_empty_batch_spans_a_gap_at_the_end() {
    let fixture = FetchFixture::start().await;
    let context = fixture.server.context(VERSION);
    let topic = TopicResolver::new(&context).resolve("t").await;
    let mut partition =
        PartitionFetch::new(topic.as_ref().map_err(|code| *code), &request(&[(0, 4)]).topics[0].partitions[0]);
    let mut space = ResponseSpace::new(context.frontend.backends.memory.grant(), 1 << 20);
    partition
        .collect(&context, PartitionRead { end_offset: 9, next_offset: 9, ..PartitionRead::default() }, 0, &mut space)
        .await;

    let records = partition.into_response(false).records.unwrap();
    let batch = RecordBatch::read(&mut &records[..]).unwrap();
    assert_eq!((batch.base_offset, batch.last_offset_delta, batch.count), (4, 4, 0));
}

#[tokio::test]
async fn tombstones_from_retention_are_gaps() {
    let fixture = FetchFixture::start().await;
    let partition = PartitionId { topic: fixture.topic, index: 0 };
    for cause in [ExpiryCause::Retention, ExpiryCause::Ttl, ExpiryCause::Retention] {
        let keys = [StoredKey { key: "k".into(), offset: Offset(0) }];
        let packed = pack_tombstones(partition, &keys, cause, Millis(1), 1 << 20).unwrap();
        let forward = &fixture.server.node.forward;
        let mut publisher = forward.publisher(Caller::anonymous());
        publisher.push(partition, packed, Ack::Committed, forward.publish_deadline(), ());
        assert!(timeout(TIMEOUT, publisher.next_results()).await.unwrap()[0].1.is_ok());
    }
    let fetched = fixture.fetch(request(&[(0, 0)])).await.remove(0);
    assert_eq!((offsets(&fetched), fetched.high_watermark), (vec![1], 3));

    let last = fixture.fetch(request(&[(0, 2)])).await.remove(0);
    assert!(offsets(&last).is_empty() && !last.records.unwrap().is_empty(), "an empty batch moves the client on");
}
