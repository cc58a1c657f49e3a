//! A minimal frontend for tests: length-prefixed postcard over a pipe. It shows that a frontend needs only
//! `SessionManager`.

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use prost::Message;
use serde::{Deserialize, Serialize};
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio_util::codec::{Framed, LengthDelimitedCodec};
use weft_batch::Batch;
use weft_host::testing::MemoryDisk;
use weft_proto::v1::{
    AckFrame, Event, OffsetRange, PublishEvents, PublishOpen, StartAt, SubscribeOpen, publish_answer,
    publish_stream_request, subscribe_request, subscribe_response,
};

use super::*;
use crate::forward::testing::{TestNode, node};

mod validation;

/// A frame from the client. The first one opens the session.
#[derive(Debug, Serialize, Deserialize)]
enum ClientFrame {
    Publish {
        topic: String,
    },
    /// Starts `last` events before the end, or at the earliest event if `last` is 0.
    Subscribe {
        topic: String,
        group: String,
        last: u64,
    },
    Event {
        id: u64,
        key: String,
        data: Vec<u8>,
    },
    Ack(EventPosition),
}

/// A frame for the client.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum ServerFrame {
    Receipt { id: u64, offset: u64 },
    Event { at: EventPosition, data: Vec<u8> },
    Acked,
    Failed(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct EventPosition {
    partition: u32,
    epoch: u64,
    offset: u64,
}

struct Pipe(Framed<DuplexStream, LengthDelimitedCodec>);

impl Pipe {
    async fn send(&mut self, frame: &impl Serialize) {
        self.0
            .send(Bytes::from(postcard::to_stdvec(frame).expect("the frame serializes")))
            .await
            .expect("the other end reads");
    }

    async fn receive<T: for<'a> Deserialize<'a>>(&mut self) -> Option<T> {
        let frame = self.0.next().await?.expect("a whole frame");
        Some(postcard::from_bytes(&frame).expect("a valid frame"))
    }
}

/// The frontend: one pipe is one session.
async fn serve(sessions: SessionManager, mut pipe: Pipe) {
    let caller = Caller::anonymous();
    let ended = match pipe.receive().await {
        Some(ClientFrame::Publish { topic }) => {
            let open = PublishOpen { topic, ..PublishOpen::default() };
            let open = PublishStreamRequest { frame: Some(publish_stream_request::Frame::Open(open)) };
            relay(pipe, open, publishes, receipts, async |requests, responses| {
                sessions.publish_stream(caller, requests, &responses).await
            })
            .await
        }
        Some(ClientFrame::Subscribe { topic, group, last }) => {
            let start = if last == 0 { StartAt::Earliest } else { StartAt::Last };
            let open = SubscribeOpen { topic, group, start: start.into(), offset: last, ..SubscribeOpen::default() };
            let open = SubscribeRequest { frame: Some(subscribe_request::Frame::Open(open)) };
            relay(pipe, open, subscribes, deliveries, async |requests, responses| {
                sessions.subscribe(caller, requests, &responses).await
            })
            .await
        }
        _ => return,
    };
    let (mut pipe, ended) = ended;
    if let Err(error) = ended {
        pipe.send(&ServerFrame::Failed(error.message)).await;
    }
}

/// Translates frames in both directions while a session runs.
async fn relay<Q, R>(
    mut pipe: Pipe,
    open: Q,
    to_request: fn(ClientFrame) -> Q,
    to_frames: fn(R) -> Vec<ServerFrame>,
    session: impl AsyncFnOnce(
        futures::channel::mpsc::Receiver<Result<Q, Error>>,
        Sender<Result<R, Error>>,
    ) -> Result<(), Error>,
) -> (Pipe, Result<(), Error>) {
    let (mut requests, requests_out) = futures::channel::mpsc::channel(RESPONSES_WAITING_MAX);
    let (responses, mut responses_out) = mpsc::channel(RESPONSES_WAITING_MAX);
    requests.send(Ok(open)).await.expect("the session is open");
    let mut session = std::pin::pin!(session(requests_out, responses));
    let mut requests = Some(requests);
    loop {
        tokio::select! {
            biased;
            Some(response) = responses_out.recv() => {
                for frame in to_frames(response.expect("errors come at the end")) {
                    pipe.send(&frame).await;
                }
            }
            ended = &mut session => return (pipe, ended),
            frame = pipe.receive(), if requests.is_some() => match frame {
                Some(frame) => requests.as_mut().expect("checked by the guard").send(Ok(to_request(frame))).await.expect("the session is open"),
                None => requests = None,
            },
        }
    }
}

fn publishes(frame: ClientFrame) -> PublishStreamRequest {
    let ClientFrame::Event { id, key, data } = frame else { panic!("{frame:?} on a stream of publishes") };
    let event = Event { key: key.into(), data: data.into(), ..Event::default() };
    let events = PublishEvents { first_request_id: id, events: vec![event] };
    PublishStreamRequest { frame: Some(publish_stream_request::Frame::Events(events)) }
}

fn receipts(response: PublishStreamResponse) -> Vec<ServerFrame> {
    let to_frame = |answer: weft_proto::v1::PublishAnswer| match answer.result {
        Some(publish_answer::Result::Receipt(receipt)) => {
            ServerFrame::Receipt { id: answer.request_id, offset: receipt.offset.expect("it is committed") }
        }
        other => ServerFrame::Failed(format!("{other:?}")),
    };
    response.answers.into_iter().map(to_frame).collect()
}

fn subscribes(frame: ClientFrame) -> SubscribeRequest {
    let ClientFrame::Ack(EventPosition { partition, epoch, offset }) = frame else {
        panic!("{frame:?} on a subscription")
    };
    let range = OffsetRange { partition, epoch, first: offset, last: offset, ..OffsetRange::default() };
    SubscribeRequest {
        frame: Some(subscribe_request::Frame::Ack(AckFrame {
            request_id: 1,
            ranges: vec![range],
            ..AckFrame::default()
        })),
    }
}

fn deliveries(response: SubscribeResponse) -> Vec<ServerFrame> {
    let data = |record: &[u8]| Event::decode(record).expect("an event").data.to_vec();
    match response.frame {
        Some(subscribe_response::Frame::Deliveries(frame)) => {
            let to_frame = |delivery: weft_proto::v1::Delivery| {
                let at =
                    EventPosition { partition: delivery.partition, epoch: delivery.epoch, offset: delivery.offset };
                ServerFrame::Event { at, data: data(&delivery.event) }
            };
            frame.deliveries.into_iter().map(to_frame).collect()
        }
        Some(subscribe_response::Frame::Packed(frame)) => {
            let batch = Batch::parse(frame.packed).expect("a stored batch");
            let first = batch.header().base_offset;
            let records = batch.records().expect("the batch is uncompressed");
            let records: Vec<_> = records.map(|(_, record)| record).collect();
            let to_frame = |(offset, record): (u64, &Bytes)| ServerFrame::Event {
                at: EventPosition { partition: frame.partition, epoch: 0, offset },
                data: data(record),
            };
            (first..).zip(&records).map(to_frame).collect()
        }
        Some(subscribe_response::Frame::Ack(answer)) if answer.refused.is_empty() => vec![ServerFrame::Acked],
        _ => Vec::new(),
    }
}

async fn connect(sessions: &SessionManager, node: &TestNode, first: ClientFrame) -> Pipe {
    let (here, there) = tokio::io::duplex(64 << 10);
    let framed = |io| Pipe(Framed::new(io, LengthDelimitedCodec::new()));
    node.tasks.spawn("pipe", serve(sessions.clone(), framed(there)));
    let mut pipe = framed(here);
    pipe.send(&first).await;
    pipe
}

/// Creates a session manager for `node` with the default settings.
pub(super) fn sessions(node: &TestNode) -> SessionManager {
    SessionManager::new(
        node.forward.clone(),
        node.registry.clone(),
        EventsConfig::default(),
        node.host.clone(),
        super::ReplyInboxes::default(),
        CancellationToken::new(),
        weft_auth::AuditLog::default(),
    )
}

#[tokio::test]
async fn custom_frontend_publishes_observes_and_consumes() {
    let node = node(&MemoryDisk::default()).await;
    node.topic(1).await;
    let sessions = sessions(&node);
    let topic = || "t".to_owned();

    let mut publisher = connect(&sessions, &node, ClientFrame::Publish { topic: topic() }).await;
    for id in 0..3 {
        publisher.send(&ClientFrame::Event { id, key: id.to_string(), data: vec![id as u8; 10] }).await;
        assert_eq!(publisher.receive().await, Some(ServerFrame::Receipt { id, offset: id }));
    }
    for group in ["", "g"] {
        let open = ClientFrame::Subscribe { topic: topic(), group: group.into(), last: 0 };
        let mut subscriber = connect(&sessions, &node, open).await;
        let mut delivered = Vec::new();
        for offset in 0..3 {
            let Some(ServerFrame::Event { at, data }) = subscriber.receive().await else { panic!("no event {offset}") };
            assert_eq!((at.offset, data), (offset, vec![offset as u8; 10]));
            delivered.push(at);
        }
        for at in delivered.into_iter().filter(|_| !group.is_empty()) {
            subscriber.send(&ClientFrame::Ack(at)).await;
            assert_eq!(subscriber.receive().await, Some(ServerFrame::Acked));
        }
    }
    for (last, first) in [(1, 2), (2, 1), (3, 0), (9, 0)] {
        let open = ClientFrame::Subscribe { topic: topic(), group: String::new(), last };
        let Some(ServerFrame::Event { at, .. }) = connect(&sessions, &node, open).await.receive().await else {
            panic!("no event of the last {last}")
        };
        assert_eq!(at.offset, first, "the last {last}");
    }
    let mut nowhere = connect(&sessions, &node, ClientFrame::Publish { topic: "none".into() }).await;
    assert_eq!(nowhere.receive().await, Some(ServerFrame::Failed("there is no topic named \"none\"".into())));
    node.stop().await;
}
