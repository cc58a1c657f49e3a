//! The Kafka protocol. Attributes are headers, as in the binary mode of the CloudEvents binding.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use tonic::async_trait;
use weft_e2e::cluster::Cluster;
use weft_kafka_wire::ErrorCode as KafkaCode;
use weft_sdk::{ErrorCode, Event};

use crate::behaviour::frontend::{
    Consumer, Cursor, Frontend, Membership, NotApplicable, Observer, Publish, Rejection, Start, Stored,
};
use crate::kafka::batch::{WireBatch, WireRecord};
use crate::kafka::connection::{KafkaConnection, KafkaError};

/// Kafka producers always set a timestamp. This one is for events without a time.
const DEFAULT_TIME_MS: i64 = 1_700_000_000_123;

pub(super) struct Kafka;

#[async_trait]
impl Frontend for Kafka {
    fn name(&self) -> &'static str {
        "kafka"
    }

    fn addresses(&self, cluster: &Cluster) -> Vec<String> {
        cluster.kafka_addresses()
    }

    fn connections_gauge(&self) -> &'static str {
        "weft_kafka_connections_open"
    }

    fn uses_kafka_records(&self) -> bool {
        true
    }

    /// A batch is accepted or rejected as a whole, so each event gets its own. All go to partition 0.
    async fn publish(&self, address: &str, publish: Publish<'_>) -> Result<Vec<Result<Stored, Rejection>>> {
        let mut connection = KafkaConnection::connect(address).await?;
        let mut results = Vec::new();
        for event in publish.events {
            ensure!(event.deliver_at_ms == 0, NotApplicable("its records have no delivery time"));
            let batch = WireBatch::of(&write_event(event)?).encode();
            results.push(match connection.produce(publish.topic, 0, batch).await {
                Ok(offset) => {
                    Ok(Stored { partition: 0, offset: Some(offset.try_into()?), ticket: None, duplicate: false })
                }
                Err(error) => Err(rejection(error).downcast()?),
            });
        }
        Ok(results)
    }

    async fn join(&self, _address: &str, _membership: Membership<'_>) -> Result<Box<dyn Consumer>> {
        Err(NotApplicable("its groups commit offsets instead of acking events").into())
    }

    async fn observe(&self, address: &str, topic: &str, start: Start) -> Result<Box<dyn Observer>> {
        let mut connection = KafkaConnection::connect(address).await?;
        let partitions = connection.partition_count(topic).await.map_err(rejection)?;
        let mut cursor: Cursor = (0..partitions as u32).map(|partition| (partition, 0)).collect();
        if let Start::Cursor(start) = start {
            cursor.extend(start);
        }
        Ok(Box::new(Fetcher { connection, topic: topic.to_owned(), cursor }))
    }
}

struct Fetcher {
    connection: KafkaConnection,
    topic: String,
    cursor: Cursor,
}

#[async_trait]
impl Observer for Fetcher {
    async fn receive(&mut self, wait: Duration) -> Result<Option<(Event, Cursor)>> {
        let offsets: Vec<_> =
            self.cursor.iter().map(|(partition, offset)| (*partition as i32, *offset as i64)).collect();
        let records = match self.connection.fetch(&self.topic, &offsets, wait.as_millis().try_into()?).await {
            Ok(records) => records,
            Err(error) => {
                let mut rejection: Rejection = rejection(error).downcast()?;
                // Kafka has one code for an unknown topic and an unknown partition.
                if rejection.code == ErrorCode::UnknownTopic
                    && self.connection.partition_count(&self.topic).await.is_ok()
                {
                    rejection.code = ErrorCode::UnknownPartition;
                }
                return Err(rejection.into());
            }
        };
        let Some((partition, offset, record)) = records.into_iter().next() else { return Ok(None) };
        self.cursor.insert(partition.try_into()?, u64::try_from(offset)? + 1);
        Ok(Some((read_event(record)?, self.cursor.clone())))
    }
}

/// Converts a Kafka error code to a [`Rejection`]. Other errors are returned unchanged.
fn rejection(error: anyhow::Error) -> anyhow::Error {
    let code = match error.downcast_ref::<KafkaError>().map(|error| error.code) {
        Some(KafkaCode::UNKNOWN_TOPIC_OR_PARTITION) => ErrorCode::UnknownTopic,
        Some(KafkaCode::MESSAGE_TOO_LARGE) => ErrorCode::TooLarge,
        Some(KafkaCode::INVALID_RECORD | KafkaCode::OFFSET_OUT_OF_RANGE) => ErrorCode::InvalidArgument,
        _ => return error,
    };
    Rejection { code, message: error.to_string() }.into()
}

fn write_event(event: &Event) -> Result<WireRecord> {
    let timestamp = if event.time_ms == 0 { DEFAULT_TIME_MS } else { event.time_ms };
    let time = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(timestamp.try_into()?)).to_string();
    // Weft keeps any other spelling of the time as an additional header.
    let time = format!("{}Z", time.trim_end_matches(['Z', '0']).trim_end_matches('.'));
    let attributes = [
        ("ce_specversion", "1.0"),
        ("ce_id", &event.id),
        ("ce_source", &event.source),
        ("ce_type", &event.r#type),
        ("ce_subject", &event.subject),
        ("ce_time", &time),
        ("content-type", &event.datacontenttype),
    ];
    let attributes = attributes.into_iter().filter(|(_, value)| !value.is_empty());
    let attributes = attributes.map(|(name, value)| (name.to_owned(), value));
    let extensions = event.headers.iter().map(|(name, value)| (format!("ce_{name}"), value.as_str()));
    let headers = attributes.chain(extensions).map(|(name, value)| (name, Some(Bytes::from(value.to_owned()))));
    let key = Some(event.key.clone()).filter(|key| !key.is_empty());
    Ok(WireRecord { key, value: Some(event.data.clone()), headers: headers.collect(), timestamp })
}

fn read_event(record: WireRecord) -> Result<Event> {
    let mut event = Event {
        key: record.key.unwrap_or_default(),
        data: record.value.unwrap_or_default(),
        time_ms: record.timestamp,
        ..Event::default()
    };
    for (name, value) in record.headers {
        let text = String::from_utf8(value.context("a header is null")?.to_vec())?;
        match name.as_str() {
            "ce_id" => event.id = text,
            "ce_source" => event.source = text,
            "ce_type" => event.r#type = text,
            "ce_subject" => event.subject = text,
            "content-type" => event.datacontenttype = text,
            "ce_specversion" | "ce_time" => {}
            _ => drop(event.headers.insert(name.strip_prefix("ce_").unwrap_or(&name).to_owned(), text)),
        }
    }
    Ok(event)
}
