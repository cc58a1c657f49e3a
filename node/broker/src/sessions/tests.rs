//! A second frontend, for tests alone: length-prefixed postcard over a pipe. That it is short, and needs nothing but `SessionManager`, is
//! what it shows.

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

/// What a client says. The first frame opens the session.
#[derive(Debug, Serialize, Deserialize)]
enum Ask {
    Publish {
        topic: String,
    },
    /// `last`: at so many events before the end; 0: at the first.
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
    Ack(At),
}

/// What it is told.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Tell {
    Receipt { id: u64, offset: u64 },
    Event { at: At, data: Vec<u8> },
    Acked,
    Failed(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct At {
    partition: u32,
    epoch: u64,
    offset: u64,
}

struct Pipe(Framed<DuplexStream, LengthDelimitedCodec>);

impl Pipe {
    async fn say(&mut self, frame: &impl Serialize) {
        self.0
            .send(Bytes::from(postcard::to_stdvec(frame).expect("it can be written")))
            .await
            .expect("the other end reads");
    }

    async fn hear<T: for<'a> Deserialize<'a>>(&mut self) -> Option<T> {
        let frame = self.0.next().await?.expect("a whole frame");
        Some(postcard::from_bytes(&frame).expect("a frame of ours"))
    }
}

/// The frontend: one pipe is one session.
async fn serve(sessions: SessionManager, mut pipe: Pipe) {
    let caller = Caller::anonymous();
    let ended = match pipe.hear().await {
        Some(Ask::Publish { topic }) => {
            let open = PublishOpen { topic, ..PublishOpen::default() };
            let open = PublishStreamRequest { frame: Some(publish_stream_request::Frame::Open(open)) };
            relay(pipe, open, publishes, receipts, async |requests, responses| {
                sessions.publish_stream(caller, requests, &responses).await
            })
            .await
        }
        Some(Ask::Subscribe { topic, group, last }) => {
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
        pipe.say(&Tell::Failed(error.message)).await;
    }
}

/// Translates both ways while a session runs.
async fn relay<Q, R>(
    mut pipe: Pipe,
    open: Q,
    ask: fn(Ask) -> Q,
    tell: fn(R) -> Vec<Tell>,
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
                for frame in tell(response.expect("errors come at the end")) {
                    pipe.say(&frame).await;
                }
            }
            ended = &mut session => return (pipe, ended),
            frame = pipe.hear(), if requests.is_some() => match frame {
                Some(frame) => requests.as_mut().expect("just looked").send(Ok(ask(frame))).await.expect("it reads"),
                None => requests = None,
            },
        }
    }
}

fn publishes(frame: Ask) -> PublishStreamRequest {
    let Ask::Event { id, key, data } = frame else { panic!("{frame:?} on a stream of publishes") };
    let event = Event { key: key.into(), data: data.into(), ..Event::default() };
    let events = PublishEvents { first_request_id: id, events: vec![event] };
    PublishStreamRequest { frame: Some(publish_stream_request::Frame::Events(events)) }
}

fn receipts(response: PublishStreamResponse) -> Vec<Tell> {
    let tell = |answer: weft_proto::v1::PublishAnswer| match answer.result {
        Some(publish_answer::Result::Receipt(receipt)) => {
            Tell::Receipt { id: answer.request_id, offset: receipt.offset.expect("it is committed") }
        }
        other => Tell::Failed(format!("{other:?}")),
    };
    response.answers.into_iter().map(tell).collect()
}

fn subscribes(frame: Ask) -> SubscribeRequest {
    let Ask::Ack(At { partition, epoch, offset }) = frame else { panic!("{frame:?} on a subscription") };
    let range = OffsetRange { partition, epoch, first: offset, last: offset, ..OffsetRange::default() };
    SubscribeRequest {
        frame: Some(subscribe_request::Frame::Ack(AckFrame {
            request_id: 1,
            ranges: vec![range],
            ..AckFrame::default()
        })),
    }
}

fn deliveries(response: SubscribeResponse) -> Vec<Tell> {
    let data = |record: &[u8]| Event::decode(record).expect("an event").data.to_vec();
    match response.frame {
        Some(subscribe_response::Frame::Deliveries(frame)) => {
            let tell = |delivery: weft_proto::v1::Delivery| {
                let at = At { partition: delivery.partition, epoch: delivery.epoch, offset: delivery.offset };
                Tell::Event { at, data: data(&delivery.event) }
            };
            frame.deliveries.into_iter().map(tell).collect()
        }
        Some(subscribe_response::Frame::Packed(frame)) => {
            let batch = Batch::parse(frame.packed).expect("a stored batch");
            let first = batch.header().base_offset;
            let records = batch.records().expect("it came without compression");
            let records: Vec<_> = records.map(|(_, record)| record).collect();
            let tell = |(offset, record): (u64, &Bytes)| Tell::Event {
                at: At { partition: frame.partition, epoch: 0, offset },
                data: data(record),
            };
            (first..).zip(&records).map(tell).collect()
        }
        Some(subscribe_response::Frame::Ack(answer)) if answer.refused.is_empty() => vec![Tell::Acked],
        _ => Vec::new(),
    }
}

async fn connect(sessions: &SessionManager, node: &TestNode, first: Ask) -> Pipe {
    let (here, there) = tokio::io::duplex(64 << 10);
    let framed = |io| Pipe(Framed::new(io, LengthDelimitedCodec::new()));
    node.tasks.spawn("pipe", serve(sessions.clone(), framed(there)));
    let mut pipe = framed(here);
    pipe.say(&first).await;
    pipe
}

/// Those of a node.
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
async fn a_door_of_another_protocol_publishes_observes_and_consumes() {
    let node = node(&MemoryDisk::default()).await;
    node.topic(1).await;
    let sessions = sessions(&node);
    let topic = || "t".to_owned();

    let mut publisher = connect(&sessions, &node, Ask::Publish { topic: topic() }).await;
    for id in 0..3 {
        publisher.say(&Ask::Event { id, key: id.to_string(), data: vec![id as u8; 10] }).await;
        assert_eq!(publisher.hear().await, Some(Tell::Receipt { id, offset: id }));
    }
    for group in ["", "g"] {
        let open = Ask::Subscribe { topic: topic(), group: group.into(), last: 0 };
        let mut subscriber = connect(&sessions, &node, open).await;
        let mut given = Vec::new();
        for offset in 0..3 {
            let Some(Tell::Event { at, data }) = subscriber.hear().await else { panic!("no event {offset}") };
            assert_eq!((at.offset, data), (offset, vec![offset as u8; 10]));
            given.push(at);
        }
        for at in given.into_iter().filter(|_| !group.is_empty()) {
            subscriber.say(&Ask::Ack(at)).await;
            assert_eq!(subscriber.hear().await, Some(Tell::Acked));
        }
    }
    for (last, first) in [(1, 2), (2, 1), (3, 0), (9, 0)] {
        let open = Ask::Subscribe { topic: topic(), group: String::new(), last };
        let Some(Tell::Event { at, .. }) = connect(&sessions, &node, open).await.hear().await else {
            panic!("no event of the last {last}")
        };
        assert_eq!(at.offset, first, "the last {last}");
    }
    let mut nowhere = connect(&sessions, &node, Ask::Publish { topic: "none".into() }).await;
    assert_eq!(nowhere.hear().await, Some(Tell::Failed("there is no topic named \"none\"".into())));
    node.stop().await;
}
