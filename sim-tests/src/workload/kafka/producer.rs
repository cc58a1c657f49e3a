//! An idempotent producer that pipelines batches and resends them until they are acknowledged.

use std::collections::VecDeque;
use std::rc::Rc;

use bytes::BytesMut;
use futures::future::join_all;
use weft_kafka_wire::messages::init_producer_id::InitProducerIdRequest;
use weft_kafka_wire::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use weft_kafka_wire::records::{BatchProducer, BatchWriter};
use weft_kafka_wire::{ApiKey, ErrorCode};

use super::client::{KafkaClient, REQUEST_TIMEOUT, Route};
use super::history::{Operation, RecordId};
use super::{KafkaWorkload, PARTITIONS, TOPIC, now};

/// The most batches that Kafka allows an idempotent producer to have in flight for one partition.
const IN_FLIGHT_MAX: u64 = 5;
const RECORDS_PER_BATCH_MAX: u64 = 3;
/// One round in this many is sent again although it succeeded, as if its responses had been lost.
const RESEND_ONE_IN: u64 = 8;

/// Writes to every partition until the workload stops producing and all batches are acknowledged.
pub(super) async fn run(workload: Rc<KafkaWorkload>, producer: u32, route: fn(i32) -> Route) {
    let mut client = KafkaClient::new(&workload, Route::AnyNode);
    let session = loop {
        if let Some(response) = client.call(InitProducerIdRequest::default()).await
            && client.succeeded(ApiKey::InitProducerId, response.error_code).await
        {
            break BatchProducer { id: response.producer_id, epoch: response.producer_epoch, base_sequence: 0 };
        }
    };
    let write =
        |partition| write_partition(KafkaClient::new(&workload, route(partition)), producer, session, partition);
    join_all((0..PARTITIONS).map(write)).await;
}

async fn write_partition(mut client: KafkaClient, producer: u32, session: BatchProducer, partition: i32) {
    let workload = client.workload.clone();
    let mut ids = (0..).map(|sequence| RecordId { producer, sequence });
    let mut pending: VecDeque<Vec<RecordId>> = VecDeque::new();
    loop {
        let window = if workload.producing.get() { workload.random(1..IN_FLIGHT_MAX + 1) } else { 0 };
        while pending.len() < window as usize {
            pending.push_back(ids.by_ref().take(workload.random(1..RECORDS_PER_BATCH_MAX + 1) as usize).collect());
        }
        if pending.is_empty() {
            return;
        }

        let requests: Vec<_> = pending.iter().map(|records| request(session, partition, records)).collect();
        let began = now();
        let responses = client.pipeline(&requests, REQUEST_TIMEOUT).await;
        let results: Vec<_> = responses.iter().map(|response| &response.responses[0].partition_responses[0]).collect();
        for (result, records) in results.iter().zip(&pending).filter(|(result, _)| !result.error_code.is_error()) {
            let base_offset = result.base_offset;
            workload.record(began, Operation::Produce { partition, base_offset, records: records.clone() });
        }

        // Only the first error counts: a sequence gap is the expected result for the batches after a failed one.
        let acknowledged = results.iter().take_while(|result| !result.error_code.is_error()).count();
        let first_error = results.get(acknowledged).map_or(ErrorCode::NONE, |result| result.error_code);
        if client.succeeded(ApiKey::Produce, first_error).await && workload.random(0..RESEND_ONE_IN) == 0 {
            client.disconnect();
            continue;
        }
        pending.drain(..acknowledged);
        workload.idle(50..400).await;
    }
}

fn request(session: BatchProducer, partition: i32, records: &[RecordId]) -> ProduceRequest {
    let mut batch = BytesMut::new();
    let mut writer = BatchWriter::new(&mut batch, 0);
    for id in records {
        writer.push(1, Some(&id.producer.to_be_bytes()[..]), Some(&id.sequence.to_be_bytes()[..]), &[]);
    }
    writer.finish(Some(BatchProducer { base_sequence: records[0].sequence, ..session }));
    let partition_data = vec![PartitionProduceData { index: partition, records: Some(batch.freeze()) }];
    ProduceRequest {
        transactional_id: None,
        acks: -1,
        timeout_ms: REQUEST_TIMEOUT.as_millis() as i32 / 2,
        topic_data: vec![TopicProduceData { name: TOPIC.into(), partition_data, ..Default::default() }],
    }
}
