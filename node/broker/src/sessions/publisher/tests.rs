//! Tests of publish streams on a single node.

use tokio::sync::mpsc;
use weft_host::testing::MemoryDisk;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{ConfigureTopic, DeleteTopic};
use weft_proto::v1::{Event, EventBatch, PublishBatches, PublishEvents, RejectedEvent, publish_answer};

use super::*;
use crate::forward::testing::node;
use crate::sessions::tests::sessions;

#[tokio::test]
async fn an_open_stream_follows_a_new_deduplication_window() {
    let node = node(&MemoryDisk::default()).await;
    let topic = node.topic(8).await;
    let sessions = sessions(&node);
    let open = PublishOpen { topic: "t".into(), ..PublishOpen::default() };
    let mut stream = PublishStream::open(&sessions, Caller::anonymous(), open).await.expect("the topic exists");

    let window = ConfigureTopic {
        namespace: "default".into(),
        name: "t".into(),
        dedup_window_ms: Some(60_000),
        ..ConfigureTopic::default()
    };
    node.propose(Command::ConfigureTopic(window)).await;
    let mut view = node.registry.view();
    view.wait_for(|view| view.registry.topic_by_id(topic).is_some_and(|topic| topic.dedup_window_ms > 0))
        .await
        .expect("the node runs");

    let events = vec![Event { id: "order".into(), ..Event::default() }; 3];
    let frame = Some(Frame::Events(PublishEvents { first_request_id: 0, events }));
    assert!(stream.admit(PublishStreamRequest { frame }).is_ok_and(|waiting| waiting.is_none()));
    assert_eq!(stream.packing.partitions().len(), 1, "all retries go to one partition");
    drop(stream);
    node.stop().await;
}

#[tokio::test]
async fn accepted_frames_are_answered_before_an_error_ends_the_stream() {
    let node = node(&MemoryDisk::default()).await;
    node.topic(1).await;
    let open = Frame::Open(PublishOpen { topic: "t".into(), ..PublishOpen::default() });
    let events = |first_request_id| Frame::Events(PublishEvents { first_request_id, events: vec![Event::default()] });
    let frames = [open.clone(), events(1), open, events(2)];
    let requests =
        futures::stream::iter(frames.map(|frame| Ok::<_, Error>(PublishStreamRequest { frame: Some(frame) })));
    let (responses, mut received) = mpsc::channel(16);
    let ended = sessions(&node).publish_stream(Caller::anonymous(), requests, &responses).await;
    assert_eq!(ended.map_err(|error| error.code()), Err(ErrorCode::InvalidArgument));
    let answers = received.try_recv().expect("the first event is answered").expect("it is a response").answers;
    assert_eq!(answers.iter().map(|answer| (answer.request_id, summary(answer).0)).collect::<Vec<_>>(), [(1, Ok(1))]);
    assert!(received.try_recv().is_err(), "the frame after the error is not read");
    node.stop().await;
}

#[test]
fn processes_every_frame_that_is_read() {
    let frames = FRAMES_PER_TURN * 2 + 3;
    let mut requests = futures::stream::iter((0..frames).map(Ok::<_, Error>));
    let mut taken = Vec::new();
    let mut turns = 0;
    loop {
        turns += 1;
        let first = requests.next().now_or_never().expect("an iterator is ready").transpose();
        let more = read_turn(first, &mut requests, |frame| {
            taken.push(frame);
            Ok(frame != 10)
        });
        if !more.expect("no frame is an error") {
            break;
        }
    }
    assert_eq!(taken, (0..frames).collect::<Vec<_>>());
    assert_eq!(turns, 3, "0..=10, then FRAMES_PER_TURN, and the rest with the end");
}

/// Sends `open` and one frame of batches, and returns the answers sorted by request ID.
async fn answers_to(sessions: &SessionManager, open: PublishOpen, batches: Vec<EventBatch>) -> Vec<PublishAnswer> {
    let open = PublishOpen { topic: "t".into(), producer_id: 7, producer_epoch: 1, ..open };
    let frames = [Frame::Open(open), Frame::Batches(PublishBatches { batches })];
    let requests =
        futures::stream::iter(frames.map(|frame| Ok::<_, Error>(PublishStreamRequest { frame: Some(frame) })));
    let (responses, mut received) = mpsc::channel(16);
    sessions.publish_stream(Caller::anonymous(), requests, &responses).await.expect("the stream ends normally");
    let mut answers = Vec::new();
    while let Ok(response) = received.try_recv() {
        answers.extend(response.expect("it is a response").answers);
    }
    answers.sort_by_key(|answer| answer.request_id);
    answers
}

/// Returns the number of stored events or the batch's error, and the rejected events.
fn summary(answer: &PublishAnswer) -> (Result<u32, ErrorCode>, Vec<(u32, ErrorCode)>) {
    let stored = match answer.result.as_ref().expect("an answer has a result") {
        publish_answer::Result::Receipt(receipt) => Ok(receipt.count),
        publish_answer::Result::Error(error) => Err(error.code()),
    };
    let code = |rejected: &RejectedEvent| (rejected.index, rejected.error.as_ref().expect("it has an error").code());
    (stored, answer.rejected.iter().map(code).collect())
}

fn batch(request_id: u64, first_sequence: u64, events: Vec<Event>) -> EventBatch {
    EventBatch { request_id, first_sequence, events, ..EventBatch::default() }
}

#[tokio::test]
async fn invalid_events_are_rejected_alone_and_invalid_batches_whole() {
    use ErrorCode::{InvalidArgument, TooLarge, UnknownPartition};

    let node = node(&MemoryDisk::default()).await;
    node.topic(2).await;
    let sessions = sessions(&node);
    let valid = Event::default;
    let sized = |bytes: usize| Event { data: vec![0; bytes].into(), ..valid() };
    let due = |deliver_at_ms: i64| Event { deliver_at_ms, ..valid() };
    let other_partition = Event { key: "N14228".into(), ..valid() };
    let tomorrow = node.host.wall().0 + 86_400_000;
    let cases = [
        (batch(0, 0, vec![valid(), sized(2 << 20), valid()]), (Ok(2), vec![(1, TooLarge)])),
        (batch(1, 3, vec![other_partition]), (Ok(0), vec![(0, InvalidArgument)])),
        (batch(2, 4, vec![due(i64::MAX), due(1), due(2)]), (Ok(1), vec![(0, InvalidArgument), (2, InvalidArgument)])),
        (batch(3, 7, vec![sized(600_000), sized(600_000), valid()]), (Ok(2), vec![(1, TooLarge)])),
        (batch(4, 10, vec![due(tomorrow), due(-1), due(tomorrow)]), (Ok(2), vec![(1, InvalidArgument)])),
        (batch(5, 13, Vec::new()), (Err(InvalidArgument), vec![])),
        (batch(6, u64::MAX, vec![valid()]), (Err(InvalidArgument), vec![])),
        (EventBatch { partition: 2, ..batch(7, 0, vec![valid()]) }, (Err(UnknownPartition), vec![])),
        (batch(8, 13, vec![valid()]), (Ok(1), vec![])),
    ];
    let (batches, expected): (Vec<_>, Vec<_>) = cases.into_iter().unzip();
    let answers = answers_to(&sessions, PublishOpen::default(), batches).await;
    assert_eq!(answers.iter().map(summary).collect::<Vec<_>>(), expected);

    let handled = PublishOpen { ack: Ack::Handled.into(), ..PublishOpen::default() };
    let answers = answers_to(&sessions, handled, vec![batch(0, 14, vec![due(tomorrow)])]).await;
    assert_eq!(summary(&answers[0]), (Ok(0), vec![(0, InvalidArgument)]));
    node.stop().await;
}

#[tokio::test]
async fn a_watching_stream_gets_settings_and_heartbeats_until_its_topic_is_deleted() {
    let node = node(&MemoryDisk::default()).await;
    let topic = node.topic(1).await;
    let sessions = sessions(&node);
    let open = |topic_id| {
        let open =
            PublishOpen { topic: "t".into(), watch_settings: true, heartbeat_ms: 100, topic_id, ..Default::default() };
        let request = Ok::<_, Error>(PublishStreamRequest { frame: Some(Frame::Open(open)) });
        futures::stream::iter([request]).chain(futures::stream::pending())
    };
    let (responses, mut received) = mpsc::channel(1_024);
    let mismatch = sessions.publish_stream(Caller::anonymous(), open(topic.0 + 1), &responses).await;
    assert_eq!(mismatch.map_err(|error| error.code()), Err(ErrorCode::UnknownTopic));

    let client = async {
        let mut next = async || received.recv().await.expect("the stream is open").expect("it is a response");
        let window = |response: PublishStreamResponse| Some(response.opened?.topic?.dedup_window_ms);
        assert_eq!(window(next().await), Some(0));
        assert_eq!(next().await, PublishStreamResponse::default());
        let change = ConfigureTopic {
            namespace: "default".into(),
            name: "t".into(),
            dedup_window_ms: Some(60_000),
            ..ConfigureTopic::default()
        };
        node.propose(Command::ConfigureTopic(change)).await;
        let changed = loop {
            if let Some(window_ms) = window(next().await) {
                break window_ms;
            }
        };
        assert_eq!(changed, 60_000);
        node.propose(Command::DeleteTopic(DeleteTopic { namespace: "default".into(), name: "t".into(), id: None }))
            .await;
    };
    let (ended, ()) = tokio::join!(sessions.publish_stream(Caller::anonymous(), open(topic.0), &responses), client);
    assert_eq!(ended.map_err(|error| error.code()), Err(ErrorCode::UnknownTopic));
    node.stop().await;
}
