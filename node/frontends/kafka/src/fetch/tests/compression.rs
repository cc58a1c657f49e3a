//! The codec of a response, and the conversions that consumers share.

use bytes::{Bytes, BytesMut};
use weft_broker::forward::ReadSource;
use weft_kafka_wire::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use weft_kafka_wire::records::{BatchWriter, Codec, compress_batch};

use super::*;
use crate::codecs::ClientCodecs;
use crate::context::RequestContext;
use crate::fetch::conversions::CACHE_BYTES_MAX;
use crate::produce::ProduceSession;

const LINES: i64 = 1_000;
const JAVA: &str = "apache-kafka-java";

impl FetchFixture {
    /// Produces one batch of log lines, and returns it.
    async fn produce_logs(&self, codec: Codec) -> Bytes {
        let mut plain = BytesMut::new();
        let mut writer = BatchWriter::new(&mut plain, 0);
        for line in 0..LINES {
            let order = line.pow(5) % 1_000_003;
            let value = format!(r#"{{"level":"INFO","path":"/orders/{order}","ms":{},"message":"done"}}"#, order % 900);
            writer.push(1 + line / 10, Some(format!("web-{}", order % 20).as_bytes()), Some(value.as_bytes()), &[]);
        }
        writer.finish(None);
        let batch = Bytes::from(compress_batch(&plain, codec).unwrap());

        let partition_data = vec![PartitionProduceData { index: 0, records: Some(batch.clone()) }];
        let topic_data = vec![TopicProduceData { name: "t".into(), partition_data, ..Default::default() }];
        let request = ProduceRequest { acks: -1, timeout_ms: 30_000, topic_data, ..Default::default() };
        let mut session = ProduceSession::default();
        session.submit(&self.server.context(8), request).await.await;
        batch
    }

    async fn fetch_as(&self, software: &str, version: i16, offset: i64) -> PartitionData {
        let context = RequestContext { codecs: ClientCodecs::of_software(software), ..self.server.context(version) };
        let (mut response, _) = crate::fetch::fetch(&context, request(&[(0, offset)])).await;
        response.responses.remove(0).partitions.remove(0)
    }
}

fn first_batch(partition: &PartitionData) -> RecordBatch<'_> {
    RecordBatch::read(&mut partition.records.as_deref().unwrap()).unwrap()
}

#[tokio::test]
async fn records_keep_their_codec_and_about_their_size() {
    let fixture = FetchFixture::start().await;
    for (number, codec) in (0..).zip([Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd]) {
        let produced = fixture.produce_logs(codec).await;
        let fetched = fixture.fetch_as(JAVA, VERSION, number * LINES).await;
        assert_eq!(first_batch(&fetched).codec, Some(codec));
        assert_eq!(first_batch(&fetched).payload, RecordBatch::read(&mut &produced[..]).unwrap().payload);

        let query = PartitionQuery { topic: fixture.topic.0, offset: (number * LINES) as u64, ..Default::default() };
        let reads = fixture.server.node.forward.read_batches(&[query], 1, ReadSource::Leader).await;
        let stored = reads[0].as_ref().unwrap().batches[0].len();
        assert!(stored * 2 < produced.len() * 3, "{codec}: {} bytes are stored in {stored}", produced.len());
    }
}

#[tokio::test]
async fn a_client_that_may_lack_the_codec_gets_gzip() {
    let fixture = FetchFixture::start().await;
    fixture.produce_logs(Codec::Zstd).await;
    for (software, version, codec) in [
        ("confluent-kafka-go", 10, Codec::Zstd),
        ("confluent-kafka-go", 9, Codec::Gzip),
        (JAVA, 4, Codec::Gzip),
        ("librdkafka", 11, Codec::Gzip),
        ("kafka-python", 12, Codec::Gzip),
        ("", 11, Codec::Gzip),
    ] {
        for from in [0, 700] {
            let fetched = fixture.fetch_as(software, version, from).await;
            assert_eq!(first_batch(&fetched).codec, Some(codec), "{software} with version {version}");
            assert_eq!(offsets(&fetched), Vec::from_iter(from..LINES));
        }
    }
}

#[tokio::test]
async fn concurrent_consumers_convert_a_batch_once() {
    let fixture = FetchFixture::start().await;
    fixture.publish(0, &[1; 4], 100_000, Compression::Zstd).await;
    let fetched = futures::future::join_all((0..5).map(|_| fixture.fetch_as(JAVA, VERSION, 0))).await;
    assert!(fetched.iter().all(|partition| offsets(partition) == [0, 1, 2, 3]));
    assert_eq!(fixture.server.frontend.metrics.conversions_shared.get(), 4);
}

#[tokio::test]
async fn uncompressed_batches_are_shared_after_the_second_read_within_the_limit() {
    let fixture = FetchFixture::start().await;
    let metrics = &fixture.server.frontend.metrics;
    for offset in 0..20 {
        fixture.publish(0, &[1], 1_000_000, Compression::None).await;
        let cached = metrics.conversion_cache_bytes.get();
        let first = fixture.fetch_as(JAVA, VERSION, offset).await;
        assert_eq!(metrics.conversion_cache_bytes.get(), cached, "a single consumer does not fill the cache");
        for _ in 0..2 {
            assert!(fixture.fetch_as(JAVA, VERSION, offset).await == first);
        }
    }
    assert_eq!(metrics.conversions_shared.get(), 20);
    assert!((15_000_000..=CACHE_BYTES_MAX as i64).contains(&metrics.conversion_cache_bytes.get()));
}
