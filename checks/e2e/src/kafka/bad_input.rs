//! Malformed requests and stalled clients get an error or a closed connection, use bounded memory, and affect no other client.

use anyhow::{Context, Result, bail, ensure};
use bytes::BufMut;
use weft_e2e::cluster::{Cluster, largest_mib};
use weft_kafka_wire::messages::api_versions::ApiVersionsResponse;
use weft_kafka_wire::{ApiKey, ErrorCode, decode_response};

use super::batch::WireBatch;
use super::connection::{KafkaConnection, KafkaError, fetch_request, frame};
use super::endpoint::{DEFAULT_CODEC, Endpoint, KafkaClient};
use super::jobs::eventually;

const TOPIC: &str = "bad-input";
/// The compression bomb, the announced frames and the unread responses would each need 1 GiB.
const GROWTH_MIB_MAX: u64 = 256;
const STALLED_FRAMES: usize = 64;
const STALLED_FRAME_BYTES: i32 = 16 << 20;
const UNREAD_RESPONSES: usize = 2_048;
const UNREAD_RESPONSE_BYTES: usize = 512 << 10;

pub(super) async fn check(kafka: &Endpoint<'_>, cluster: &Cluster) -> Result<()> {
    let address = cluster.kafka_addresses().swap_remove(0);
    let node = &cluster.pids()[..1];
    kafka.create_topic(TOPIC, 1, &[]).await?;
    eventually(async || {
        let mut connection = KafkaConnection::connect(&address).await?;
        connection.produce(TOPIC, 0, WireBatch::of_value(vec![7; UNREAD_RESPONSE_BYTES]).encode()).await
    })
    .await?;
    let before_mib = largest_mib(node, "VmHWM")?;

    let mut bystander = KafkaConnection::connect(&address).await?;
    let _stalled = stall(&address).await?;
    for (name, bytes) in malformed_frames() {
        KafkaConnection::connect(&address).await?.expect_close(&bytes).await.context(name)?;
    }
    unknown_api_versions(&address).await?;
    malformed_batches(&mut bystander).await?;

    let other_topic = "bad-input.bystander";
    kafka.create_topic(other_topic, 3, &[]).await?;
    kafka.produce(KafkaClient::Kcat, other_topic, &[DEFAULT_CODEC]).await?;
    kafka.consume(KafkaClient::Kcat, other_topic, other_topic, &[DEFAULT_CODEC]).await?;
    let records = bystander.fetch(TOPIC, &[(0, 0)], 60_000).await.context("fetch beside stalled clients")?;
    ensure!(!records.is_empty(), "a fetch beside stalled clients returned nothing");

    let growth_mib = largest_mib(node, "VmHWM")? - before_mib;
    ensure!(growth_mib <= GROWTH_MIB_MAX, "the node's peak memory grew by {growth_mib} MiB");
    Ok(())
}

/// Returns a frame with a request header that has no client ID.
fn request(api_key: i16, version: i16, body: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    frame.put_i32(10 + body.len() as i32);
    frame.put_i16(api_key);
    frame.put_i16(version);
    frame.put_i32(1);
    frame.put_i16(-1);
    frame.put_slice(body);
    frame
}

fn malformed_frames() -> [(&'static str, Vec<u8>); 9] {
    let metadata = ApiKey::Metadata.code();
    [
        ("a negative frame size", (-5_i32).to_be_bytes().into()),
        ("a frame of 2 GiB", i32::MAX.to_be_bytes().into()),
        ("a frame without a header", vec![0, 0, 0, 1, 0]),
        ("an HTTP request", b"GET / HTTP/1.1\r\nhost: weft\r\n\r\n".into()),
        ("an unknown API", request(9_999, 0, &[])),
        ("an unknown version", request(metadata, 999, &[])),
        ("a missing body", request(metadata, 1, &[])),
        ("a false array length", request(metadata, 1, &i32::MAX.to_be_bytes())),
        ("a false string length", request(metadata, 1, &[0, 0, 0, 1, 0x7f, 0xff, b'a'])),
    ]
}

/// A newer client learns the supported versions from the error, whatever its request contains.
async fn unknown_api_versions(address: &str) -> Result<()> {
    let mut connection = KafkaConnection::connect(address).await?;
    connection.send(&request(ApiKey::ApiVersions.code(), 999, &[0xff; 9])).await?;
    let (_, response): (_, ApiVersionsResponse) = decode_response(connection.receive().await?, 0)?;
    let is_helpful = response.error_code == ErrorCode::UNSUPPORTED_VERSION && !response.api_keys.is_empty();
    ensure!(is_helpful, "an unknown version of ApiVersions returned {response:?}");
    connection.partition_count(TOPIC).await.map(drop)
}

/// Each batch is rejected, stores nothing, and leaves the connection usable.
async fn malformed_batches(connection: &mut KafkaConnection) -> Result<()> {
    let valid = || WireBatch::of_value("value");
    let mut bad_crc = valid().encode();
    *bad_crc.last_mut().context("a batch is empty")? ^= 1;
    let mut false_length = valid().encode();
    false_length[8..12].copy_from_slice(&i32::MAX.to_be_bytes());
    let malformed = &[ErrorCode::CORRUPT_MESSAGE, ErrorCode::INVALID_RECORD][..];
    let too_large = &[ErrorCode::MESSAGE_TOO_LARGE][..];
    let cases = [
        ("a bad CRC", bad_crc, &[ErrorCode::CORRUPT_MESSAGE][..]),
        ("a false batch length", false_length, malformed),
        ("a false record count", WireBatch { count: 1_000, ..valid() }.encode(), malformed),
        ("invalid compressed data", WireBatch { codec: 4, ..valid() }.encode(), malformed),
        ("a compression bomb", WireBatch { codec: 4, records: zstd_bomb(), ..valid() }.encode(), too_large),
    ];

    let first = connection.produce(TOPIC, 0, valid().encode()).await?;
    for (name, batch, expected) in cases {
        let Err(error) = connection.produce(TOPIC, 0, batch).await else { bail!("{name} was accepted") };
        let is_expected = error.downcast_ref::<KafkaError>().is_some_and(|error| expected.contains(&error.code));
        ensure!(is_expected, "{name} failed with {error:#}");
    }
    let second = connection.produce(TOPIC, 0, valid().encode()).await?;
    ensure!(second == first + 1, "rejected batches took the offsets between {first} and {second}");
    Ok(())
}

/// Returns a zstd frame of 32 KiB that expands to 1 GiB (RFC 8878).
fn zstd_bomb() -> Vec<u8> {
    const BLOCKS: u64 = 8_192;
    const BLOCK_BYTES: u64 = 128 << 10;
    const RUN_LENGTH_BLOCK: u64 = 1 << 1;
    // The magic number, no content size, and a window of 128 KiB.
    let mut frame = vec![0x28, 0xb5, 0x2f, 0xfd, 0, 0x38];
    for block in 1..=BLOCKS {
        frame.put_uint_le((BLOCK_BYTES << 3) | RUN_LENGTH_BLOCK | u64::from(block == BLOCKS), 3);
        frame.put_u8(0);
    }
    frame
}

/// Opens connections that announce large frames without sending them, and one that requests records but never reads.
async fn stall(address: &str) -> Result<Vec<KafkaConnection>> {
    let mut connections = Vec::new();
    for _ in 0..STALLED_FRAMES {
        let mut connection = KafkaConnection::connect(address).await?;
        connection.send(&[&STALLED_FRAME_BYTES.to_be_bytes()[..], &[0, 0, 0, 8]].concat()).await?;
        connections.push(connection);
    }

    // One client's requests might not fit in the socket buffers once the node stops reading.
    let requests = frame(&fetch_request(TOPIC, &[(0, 0)], 60_000)).repeat(UNREAD_RESPONSES / 4);
    for _ in 0..4 {
        let mut connection = KafkaConnection::connect(address).await?;
        connection.send(&requests).await?;
        connections.push(connection);
    }
    Ok(connections)
}
