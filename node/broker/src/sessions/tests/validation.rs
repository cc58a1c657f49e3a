//! Validation of published events, and readers of invalid records that are already stored.

use futures::stream;
use tokio::time::Instant;
use weft_batch::{Compression, Envelope, Limits, Packer};
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_host::Tasks;
use weft_proto::internal::v1::SetSchema;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::v1::publish_stream_request::Frame;
use weft_proto::v1::{Ack, Compatibility, PublishBatch, SchemaDefinition, publish_result, schema_definition};

use super::*;
use crate::sessions::polled::{PolledObserver, SubscriptionOpener};
use crate::sessions::validation::Validation;

const NOT_AN_EVENT: &[u8] = &[0xff; 200];
const WAIT: Duration = Duration::from_secs(60);

/// A node with the topic `t`.
async fn start() -> (TestNode, SessionManager, TopicId) {
    let node = node(&MemoryDisk::default()).await;
    let topic = node.topic(1).await;
    let sessions = SessionManager::new(
        node.forward.clone(),
        node.registry.clone(),
        EventsConfig::default(),
        node.host.clone(),
        ReplyInboxes::default(),
        CancellationToken::new(),
        AuditLog::default(),
    );
    (node, sessions, topic)
}

fn with_data(data: impl Into<Bytes>) -> Event {
    Event { data: data.into(), ..Event::default() }
}

/// Packs records without checking them.
fn pack(records: &[&[u8]], compression: Compression) -> Bytes {
    let mut packer = Packer::new(Limits { compression, ..Limits::default() });
    for record in records {
        packer.push_record(Envelope::default(), record, 1).expect("the batch has capacity");
    }
    packer.finish(None, None).expect("it has records")
}

/// Sends frames on one publish stream, and returns the offset or error of each request ID, in order.
async fn publish_frames(sessions: &SessionManager, frames: Vec<Frame>) -> Vec<Result<u64, Error>> {
    let open = Frame::Open(PublishOpen { topic: "t".into(), ..PublishOpen::default() });
    let frames =
        [open].into_iter().chain(frames).map(|frame| Ok::<_, Error>(PublishStreamRequest { frame: Some(frame) }));
    let (responses, mut received) = mpsc::channel(64);
    sessions.publish_stream(Caller::anonymous(), stream::iter(frames), &responses).await.expect("the stream ends");
    let mut answers = Vec::new();
    while let Ok(response) = received.try_recv() {
        answers.extend(response.expect("the stream has not failed").answers);
    }
    answers.sort_by_key(|answer| answer.request_id);
    let results = answers.into_iter().map(|answer| match answer.result.expect("each answer has a result") {
        publish_answer::Result::Receipt(receipt) => Ok(receipt.offset()),
        publish_answer::Result::Error(error) => Err(error),
    });
    results.collect()
}

#[tokio::test]
async fn rejects_packed_records_that_are_not_legal_events() {
    let (node, sessions, _) = start().await;
    let good = with_data("a".repeat(500)).encode_to_vec();
    let headers = |count: usize, bytes: usize| {
        let headers = (0..count).map(|index| (format!("h{index}"), "v".repeat(bytes))).collect();
        Event { headers, ..Event::default() }.encode_to_vec()
    };
    let cases = [
        (NOT_AN_EVENT.to_vec(), ErrorCode::InvalidArgument, ""),
        (vec![0x1a, 1, 0xff], ErrorCode::InvalidArgument, ""),
        (Event { id: "i".repeat(4_097), ..Event::default() }.encode_to_vec(), ErrorCode::TooLarge, "id_bytes_max"),
        (headers(65, 1), ErrorCode::TooLarge, "headers_max"),
        (headers(1_000, 1), ErrorCode::TooLarge, "headers_max"),
        (headers(2_000, 1), ErrorCode::TooLarge, "headers_max"),
        (headers(1, 17_000), ErrorCode::TooLarge, "headers_bytes_max"),
    ];
    for compression in [Compression::None, Compression::Lz4, Compression::Zstd] {
        let batch = |record: &[u8]| {
            vec![Frame::Batch(PublishBatch { packed: pack(&[&good, record], compression), ..PublishBatch::default() })]
        };
        for (record, code, limit) in &cases {
            let error = publish_frames(&sessions, batch(record)).await.remove(0).expect_err("the batch is rejected");
            assert_eq!((error.code(), error.limit.as_str()), (*code, *limit), "{error:?}");
            assert!(error.message.contains("event 1 of the batch"), "{error:?}");
        }
        assert!(publish_frames(&sessions, batch(&headers(64, 250))).await[0].is_ok());
    }
    node.stop().await;
}

#[tokio::test]
async fn readers_skip_a_stored_record_that_is_not_an_event() {
    let (node, sessions, topic) = start().await;
    node.group(topic).await;
    let good = with_data("a").encode_to_vec();
    let mut publisher = node.forward.publisher(Caller::anonymous());
    for records in [&[&good, NOT_AN_EVENT, &good][..], &[NOT_AN_EVENT], &[&good]] {
        let packed = pack(records, Compression::Lz4);
        publisher.push(PartitionId { topic, index: 0 }, packed, Ack::Committed, Instant::now() + WAIT, ());
    }
    while !publisher.is_idle() {
        publisher
            .next_results()
            .await
            .into_iter()
            .for_each(|((), receipt)| drop(receipt.expect("the batch is stored")));
    }
    let open = SubscribeOpen { topic: "t".into(), start: StartAt::Earliest.into(), ..SubscribeOpen::default() };

    let opener = SubscriptionOpener { sessions: sessions.clone(), tasks: Tasks::new(node.host.clone()) };
    let until_end = SubscribeOpen { until_end: true, ..open.clone() };
    let mut observer = PolledObserver::open(&opener, Caller::anonymous(), until_end).await.expect("it opens");
    let mut observed = Vec::new();
    while !observer.is_finished() {
        let events = observer.read(10, 1 << 20, Instant::now() + WAIT, &CancellationToken::new()).await;
        observed.extend(events.expect("the read succeeds").iter().map(|event| event.offset));
    }

    let open = subscribe_request::Frame::Open(SubscribeOpen { group: "g".into(), ..open });
    let requests = stream::iter([Ok::<_, Error>(SubscribeRequest { frame: Some(open) })]).chain(stream::pending());
    let (responses, mut received) = mpsc::channel::<Result<SubscribeResponse, Error>>(8);
    let mut delivered = Vec::new();
    let receive = async {
        while !delivered.contains(&4) {
            let response = received.recv().await.expect("the stream is open").expect("it has not failed");
            if let Some(subscribe_response::Frame::Deliveries(frame)) = response.frame {
                delivered.extend(frame.deliveries.iter().map(|delivery| delivery.offset));
            }
        }
    };
    tokio::select! {
        ended = sessions.subscribe(Caller::anonymous(), requests, &responses) => panic!("it ended: {ended:?}"),
        received = tokio::time::timeout(WAIT, receive) => received.expect("the last event is delivered"),
    }
    assert_eq!((observed, delivered), (vec![0, 2, 4], vec![0, 2, 4]));
    assert_eq!(sessions.metrics().unreadable.get(), 2);
    node.stop().await;
}

#[tokio::test]
async fn slow_validation_leaves_the_task_and_keeps_results_in_order() {
    let (node, sessions, topic) = start().await;
    let kind = schema_definition::Kind::JsonSchema(r#"{"items": {"type": "integer"}}"#.into());
    let definition = Some(SchemaDefinition { kind: Some(kind) });
    let compatibility = Compatibility::Backward.into();
    node.propose(Command::SetSchema(SetSchema { topic: topic.0, definition, compatibility, ..SetSchema::default() }))
        .await;
    let mut view = node.registry.view();
    drop(view.wait_for(|view| view.registry.schema_of(topic).is_some()).await.expect("the node runs"));
    let large = |last: &str| with_data(format!("[{}{last}]", "1,".repeat(100_000)));
    let events = vec![with_data("[1]"), large("null"), large("1"), with_data("[null]")];

    let single = |first_request_id, events| Frame::Events(PublishEvents { first_request_id, events });
    let packed = pack(&[&large("null").encode_to_vec()], Compression::None);
    let frames = vec![
        single(0, events.clone()),
        Frame::Batch(PublishBatch { request_id: 4, partition: 0, packed, is_copy: false }),
        single(5, vec![with_data("[2]")]),
    ];
    let results = publish_frames(&sessions, frames).await;
    let results: Vec<_> = results.into_iter().map(|result| result.map_err(|error| error.code())).collect();
    let mismatch = Err(ErrorCode::SchemaMismatch);
    assert_eq!(results, [Ok(0), mismatch, Ok(1), mismatch, mismatch, Ok(2)]);

    assert!(matches!(sessions.validate_events(topic, &events[..1]), Validation::Done { .. }));
    assert!(matches!(sessions.validate_events(topic, &events), Validation::Pending(_)));

    let request = PublishRequest { topic: "t".into(), events, ..PublishRequest::default() };
    let response = sessions.publish(Caller::anonymous(), request, None).await.expect("each event has a result");
    let is_stored = |result: &Option<_>| matches!(result, Some(publish_result::Result::Receipt(_)));
    let stored: Vec<bool> = response.results.iter().map(|result| is_stored(&result.result)).collect();
    assert_eq!(stored, [true, false, true, false]);
    node.stop().await;
}
