//! The same echo over Thrift: a string there and back, one call at a time on each connection.

use std::hint::black_box;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use weft_thrift_wire::{Envelope, Error, Head, Limits, Message, MessageType, Messages, Opening, Protocol, Transport};

use crate::figure::Figure;
use crate::race::Asks;

/// How a client and its server speak.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wire {
    FramedBinary,
    UnframedCompact,
}

/// What the names of the figures of `heads` begin with.
pub(super) const HEADS: &str = "detection and head";

pub(super) const WAYS: [Wire; 2] = [Wire::FramedBinary, Wire::UnframedCompact];

impl Wire {
    /// The service whose instance speaks so.
    pub(super) fn service(self) -> &'static str {
        match self {
            Wire::FramedBinary => "Echo",
            Wire::UnframedCompact => "CompactEcho",
        }
    }

    /// The same as `weft service register --thrift` takes it.
    pub(super) fn speaks(self) -> &'static str {
        match self {
            Wire::FramedBinary => "binary,framed",
            Wire::UnframedCompact => "compact,unframed",
        }
    }
}

/// Serves on a free port of loopback, prints it, and goes on until it is killed.
pub(crate) async fn serve() -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await.context("bind")?;
    println!("{}", listener.local_addr()?.port());
    loop {
        let (io, _) = listener.accept().await.context("accept")?;
        tokio::spawn(answer(io));
    }
}

/// Answers the calls of one connection, until it ends.
async fn answer(mut io: TcpStream) -> Result<()> {
    io.set_nodelay(true)?;
    let mut buffer = BytesMut::new();
    let transport = loop {
        match weft_thrift_wire::detect(&buffer) {
            Ok(Opening::Thrift(transport)) => break transport,
            Ok(Opening::Tls) => anyhow::bail!("the echo has no TLS"),
            Err(Error::Incomplete) => ensure!(io.read_buf(&mut buffer).await? > 0, "it ended before it began"),
            Err(error) => return Err(error.into()),
        }
    };
    let mut messages = Messages::new(transport, Limits::default());
    loop {
        let Message { payload, envelope } = next(&mut io, &mut messages, &mut buffer).await?;
        let (head, arguments) = Head::split(&payload)?;
        let name = head.name.rsplit(':').next().unwrap_or_default();
        let answer = Head { kind: MessageType::Reply, name, ..head }.join(&result(head.protocol, &arguments));
        io.write_all(&envelope.wrap(answer)).await?;
    }
}

async fn next(io: &mut TcpStream, messages: &mut Messages, buffer: &mut BytesMut) -> Result<Message> {
    loop {
        match messages.next(buffer) {
            Ok(message) => return Ok(message),
            Err(Error::Incomplete) => ensure!(io.read_buf(buffer).await? > 0, "the other end has hung up"),
            Err(error) => return Err(error.into()),
        }
    }
}

/// The struct `{1: string}` as `{0: string}`: a result is a struct whose field 0 is what was returned.
fn result(protocol: Protocol, arguments: &Bytes) -> Vec<u8> {
    match protocol {
        // A type, and two bytes of the field's id.
        Protocol::Binary => [&[11, 0, 0], &arguments[3..]].concat(),
        // One byte has the type and how far the id is from the last; 0 is no distance, so the id is a byte of its own.
        _ => [&[8, 0], &arguments[1..]].concat(),
    }
}

/// The struct `{1: string}` with a string of so many bytes.
fn arguments(protocol: Protocol, bytes: usize) -> Vec<u8> {
    let mut out = match protocol {
        Protocol::Binary => [&[11, 0, 1][..], &(bytes as u32).to_be_bytes()].concat(),
        _ => {
            let mut out = vec![0x18];
            let mut left = bytes;
            while left >= 0x80 {
                out.push((left & 0x7f) as u8 | 0x80);
                left >>= 7;
            }
            out.push(left as u8);
            out
        }
    };
    out.resize(out.len() + bytes, b'x');
    out.push(0);
    out
}

/// A call with a string of `bytes`, as it is sent.
pub(crate) fn call(wire: Wire, bytes: usize) -> (Transport, Vec<u8>) {
    let (protocol, transport, envelope) = match wire {
        Wire::FramedBinary => (Protocol::Binary, Transport::Framed, Envelope::Framed),
        Wire::UnframedCompact => (Protocol::Compact, Transport::Unframed, Envelope::Unframed),
    };
    let name = format!("{}:echo", wire.service());
    let head = Head { protocol, kind: MessageType::Call, name: &name, seqid: 1 };
    (transport, envelope.wrap(head.join(&arguments(protocol, bytes))))
}

/// What it costs to tell a call's transport, find its end and read its head: on one core, without a node, `time` for each way.
pub(super) fn heads(time: Duration) -> Result<Vec<Figure>> {
    const CALLS: u32 = 1_000;
    let mut figures = Vec::new();
    for (wire, name) in WAYS.into_iter().zip(["framed binary", "unframed compact"]) {
        let calls = call(wire, 100).1.repeat(CALLS as usize);
        let mut took = Duration::ZERO;
        let mut rounds = 0u32;
        while rounds == 0 || took < time {
            let mut buffer = BytesMut::from(&calls[..]);
            let started = Instant::now();
            while !buffer.is_empty() {
                read_head(&mut buffer)?;
            }
            (took, rounds) = (took + started.elapsed(), rounds + 1);
        }
        let mut figure = Figure::new(format!("{HEADS}, {name}"));
        figure.set("ns", took.as_secs_f64() * 1e9 / f64::from(rounds) / f64::from(CALLS));
        figures.push(figure);
    }
    Ok(figures)
}

/// Takes the first call out of a buffer, as a door does that knows nothing of the connection yet.
pub(crate) fn read_head(buffer: &mut BytesMut) -> Result<()> {
    let Opening::Thrift(transport) = weft_thrift_wire::detect(black_box(&buffer[..]))? else {
        anyhow::bail!("a call is no TLS")
    };
    let message = Messages::new(transport, Limits::default()).next(buffer)?;
    black_box(Head::read(&message.payload)?);
    Ok(())
}

/// The client's side of one connection to an echo, or to a proxy before it.
pub(super) struct Echoing {
    io: TcpStream,
    messages: Messages,
    buffer: BytesMut,
    call: Vec<u8>,
}

/// Connects; each call will have a string of `bytes`.
pub(super) async fn connect(address: &str, wire: Wire, bytes: usize) -> Result<Echoing> {
    let io = TcpStream::connect(address).await.with_context(|| format!("connect to {address}"))?;
    io.set_nodelay(true)?;
    let (transport, call) = call(wire, bytes);
    Ok(Echoing { io, messages: Messages::new(transport, Limits::default()), buffer: BytesMut::new(), call })
}

impl Asks for Echoing {
    async fn ask(&mut self, _: usize) -> Result<()> {
        self.io.write_all(&self.call).await?;
        let answer = next(&mut self.io, &mut self.messages, &mut self.buffer).await?;
        let (head, result) = Head::split(&answer.payload)?;
        ensure!(head.kind == MessageType::Reply, "the echo answered {:?}: {result:?}", head.kind);
        Ok(())
    }
}
