//! The Thrift API, over the framed binary protocol. Field IDs are those of `weft.thrift`.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::async_trait;
use weft_e2e::cluster::Cluster;
use weft_proto::v1::StartAt;
use weft_sdk::{ErrorCode, Event};
use weft_thrift_wire::{Kind, Limits, MessageHeader, MessageType, Protocol, Tree};

use crate::behaviour::frontend::{
    Consumer, Cursor, Delivery, Frontend, Membership, Observer, Publish, Rejection, Start, Stored,
};

pub(super) struct Thrift;

#[async_trait]
impl Frontend for Thrift {
    fn name(&self) -> &'static str {
        "thrift"
    }

    fn addresses(&self, cluster: &Cluster) -> Vec<String> {
        cluster.thrift_addresses()
    }

    fn connections_gauge(&self) -> &'static str {
        "weft_thrift_connections_open"
    }

    fn polls(&self) -> bool {
        true
    }

    async fn publish(&self, address: &str, publish: Publish<'_>) -> Result<Vec<Result<Stored, Rejection>>> {
        let events = Tree::List(Kind::Struct, publish.events.iter().map(write_event).collect());
        let request = Tree::Struct(vec![(1, text(publish.topic)), (2, events), (3, Tree::I32(publish.ack.into()))]);
        let reply = call(&mut connect(address).await?, "publishMany", vec![request]).await?;
        let result = |result: &Tree| match field(result, 1) {
            Some(receipt) => Ok(Ok(Stored {
                partition: number(receipt, 1).context("a partition")?,
                offset: number(receipt, 2),
                ticket: number(receipt, 6),
                duplicate: field(receipt, 5) == Some(&Tree::Bool(true)),
            })),
            None => Ok(Err(rejection(field(result, 2).context("a receipt or a failure")?))),
        };
        list(&reply, 0).iter().map(result).collect()
    }

    async fn join(&self, address: &str, membership: Membership<'_>) -> Result<Box<dyn Consumer>> {
        Ok(Box::new(GroupPoller {
            socket: connect(address).await?,
            topic: text(membership.topic),
            group: text(membership.group),
            prefetch: membership.prefetch.try_into()?,
            fetched: VecDeque::new(),
        }))
    }

    async fn observe(&self, address: &str, topic: &str, start: Start) -> Result<Box<dyn Observer>> {
        let cursor = match start {
            Start::Earliest => Cursor::new(),
            Start::Cursor(cursor) => cursor,
        };
        Ok(Box::new(TopicReader { socket: connect(address).await?, topic: text(topic), cursor }))
    }
}

struct GroupPoller {
    socket: TcpStream,
    topic: Tree,
    group: Tree,
    prefetch: i32,
    fetched: VecDeque<Delivery>,
}

#[async_trait]
impl Consumer for GroupPoller {
    async fn receive(&mut self, wait: Duration) -> Result<Option<Delivery>> {
        if self.fetched.is_empty() {
            let request = Tree::Struct(vec![
                (1, self.topic.clone()),
                (2, self.group.clone()),
                (3, Tree::I32(self.prefetch)),
                (4, Tree::I32(wait.as_millis().try_into()?)),
            ]);
            for delivery in list(&call(&mut self.socket, "poll", vec![request]).await?, 0) {
                let attempt = number(delivery, 4).context("an attempt")?;
                self.fetched.push_back(Delivery { event: read_event(delivery)?, attempt, token: string(delivery, 5) });
            }
        }
        Ok(self.fetched.pop_front())
    }

    async fn ack(&mut self, token: &str) -> Result<()> {
        call(&mut self.socket, "ack", vec![tokens(token)]).await.map(drop)
    }

    async fn nack(&mut self, token: &str, reason: &str, park: bool) -> Result<()> {
        let (method, arguments) = match park {
            true => ("park", vec![tokens(token), text(reason)]),
            false => ("nack", vec![tokens(token), Tree::I32(0), text(reason)]),
        };
        call(&mut self.socket, method, arguments).await.map(drop)
    }

    async fn leave(mut self: Box<Self>) -> Result<()> {
        call(&mut self.socket, "leave", vec![self.topic.clone(), self.group.clone()]).await.map(drop)
    }
}

struct TopicReader {
    socket: TcpStream,
    topic: Tree,
    cursor: Cursor,
}

#[async_trait]
impl Observer for TopicReader {
    async fn receive(&mut self, wait: Duration) -> Result<Option<(Event, Cursor)>> {
        let offsets = self
            .cursor
            .iter()
            .map(|(partition, offset)| (Tree::I32(partition.cast_signed()), Tree::I64(offset.cast_signed())));
        let request = Tree::Struct(vec![
            (1, self.topic.clone()),
            (2, Tree::Map(Kind::I32, Kind::I64, offsets.collect())),
            (3, Tree::I32(StartAt::Earliest.into())),
            (6, Tree::I32(1)),
            (7, Tree::I32(wait.as_millis().try_into()?)),
        ]);
        let reply = call(&mut self.socket, "observe", vec![request]).await?;
        let observed = field(&reply, 0).context("a result")?;

        for entry in entries(observed, 2) {
            let (Tree::I32(partition), Tree::I64(offset)) = entry else { bail!("{entry:?} is not a position") };
            self.cursor.insert(partition.cast_unsigned(), offset.cast_unsigned());
        }
        list(observed, 1).first().map(|delivery| Ok((read_event(delivery)?, self.cursor.clone()))).transpose()
    }
}

async fn connect(address: &str) -> Result<TcpStream> {
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    Ok(socket)
}

/// Calls a method whose arguments have the IDs 1, 2 and so on. Returns the result struct, whose field 0 is the return value.
async fn call(socket: &mut TcpStream, name: &str, arguments: Vec<Tree>) -> Result<Tree> {
    let protocol = Protocol::Binary;
    let arguments = Tree::Struct((1..).zip(arguments).collect()).write(protocol);
    let message = MessageHeader { protocol, kind: MessageType::Call, name, seqid: 0 }.join(&arguments);
    socket.write_all(&[&u32::try_from(message.len())?.to_be_bytes()[..], &message].concat()).await?;

    let mut reply = vec![0; socket.read_u32().await? as usize];
    socket.read_exact(&mut reply).await?;
    let reply = Bytes::from(reply);
    let (head, body) = MessageHeader::split(&reply)?;
    let result = Tree::read(protocol, &body, Limits::default())?;
    ensure!(head.kind == MessageType::Reply, "{name} failed with {result:?}");
    match field(&result, 1) {
        Some(error) => Err(rejection(error).into()),
        None => Ok(result),
    }
}

fn rejection(error: &Tree) -> Rejection {
    let code = number::<i32>(error, 1).and_then(|code| ErrorCode::try_from(code).ok()).unwrap_or_default();
    Rejection { code, message: string(error, 2) }
}

fn write_event(event: &Event) -> Tree {
    let headers = event.headers.iter().map(|(name, value)| (text(name), text(value)));
    let fields = [
        Tree::Bytes(event.key.clone()),
        Tree::Bytes(event.data.clone()),
        text(&event.id),
        text(&event.source),
        text(&event.r#type),
        text(&event.subject),
        text(&event.datacontenttype),
        Tree::I64(event.time_ms),
        Tree::Map(Kind::Bytes, Kind::Bytes, headers.collect()),
        Tree::I32(event.ttl_s.cast_signed()),
        Tree::I64(event.deliver_at_ms),
    ];
    Tree::Struct((1..).zip(fields).collect())
}

/// Reads the event of a `Delivery` struct.
fn read_event(delivery: &Tree) -> Result<Event> {
    let event = field(delivery, 1).context("an event")?;
    let header = |(name, value): &(Tree, Tree)| (utf8(Some(name)), utf8(Some(value)));
    Ok(Event {
        key: binary(field(event, 1)),
        data: binary(field(event, 2)),
        id: string(event, 3),
        source: string(event, 4),
        r#type: string(event, 5),
        subject: string(event, 6),
        datacontenttype: string(event, 7),
        time_ms: number(event, 8).unwrap_or_default(),
        headers: entries(event, 9).iter().map(header).collect(),
        ttl_s: number(event, 10).unwrap_or_default(),
        deliver_at_ms: number(event, 11).unwrap_or_default(),
        ..Event::default()
    })
}

fn text(text: &str) -> Tree {
    Tree::Bytes(text.to_owned().into())
}

fn tokens(token: &str) -> Tree {
    Tree::List(Kind::Bytes, vec![text(token)])
}

fn field(record: &Tree, id: i16) -> Option<&Tree> {
    let Tree::Struct(fields) = record else { return None };
    fields.iter().find(|(other, _)| *other == id).map(|(_, value)| value)
}

fn number<T: TryFrom<i64>>(record: &Tree, id: i16) -> Option<T> {
    match field(record, id)? {
        Tree::I32(number) => i64::from(*number).try_into().ok(),
        Tree::I64(number) => (*number).try_into().ok(),
        _ => None,
    }
}

fn binary(value: Option<&Tree>) -> Bytes {
    if let Some(Tree::Bytes(bytes)) = value { bytes.clone() } else { Bytes::new() }
}

fn utf8(value: Option<&Tree>) -> String {
    String::from_utf8_lossy(&binary(value)).into_owned()
}

fn string(record: &Tree, id: i16) -> String {
    utf8(field(record, id))
}

fn list(record: &Tree, id: i16) -> &[Tree] {
    if let Some(Tree::List(_, elements)) = field(record, id) { elements } else { &[] }
}

fn entries(record: &Tree, id: i16) -> &[(Tree, Tree)] {
    if let Some(Tree::Map(_, _, entries)) = field(record, id) { entries } else { &[] }
}
