//! A Thrift echo server and client. Each connection has one call in flight, whose argument is a string.

use std::hint::black_box;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use weft_thrift_wire::{
    Envelope, Error, Limits, Message, MessageDecoder, MessageHeader, MessageType, Opening, Protocol, Transport,
};

use crate::closed_loop::LoadClient;
use crate::figure::Figure;

/// A combination of Thrift transport and protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wire {
    FramedBinary,
    UnframedCompact,
}

/// The name prefix of the figures from [`heads`].
pub(super) const HEADS: &str = "detection and head";

pub(super) const WIRES: [Wire; 2] = [Wire::FramedBinary, Wire::UnframedCompact];

impl Wire {
    /// Returns the name of the service that is registered with this encoding.
    pub(super) fn service(self) -> &'static str {
        match self {
            Wire::FramedBinary => "Echo",
            Wire::UnframedCompact => "CompactEcho",
        }
    }

    /// Returns the value for `weft service register --thrift`.
    pub(super) fn flag_value(self) -> &'static str {
        match self {
            Wire::FramedBinary => "binary,framed",
            Wire::UnframedCompact => "compact,unframed",
        }
    }
}

/// Serves on a free loopback port until killed. Prints the port first.
pub(crate) async fn serve() -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await.context("bind")?;
    println!("{}", listener.local_addr()?.port());
    loop {
        let (io, _) = listener.accept().await.context("accept")?;
        tokio::spawn(serve_connection(io));
    }
}

/// Serves one connection until it closes.
async fn serve_connection(mut io: TcpStream) -> Result<()> {
    io.set_nodelay(true)?;
    let mut buffer = BytesMut::new();
    let transport = loop {
        match weft_thrift_wire::detect(&buffer) {
            Ok(Opening::Thrift(transport)) => break transport,
            Ok(other) => anyhow::bail!("the echo server does not support {other:?}"),
            Err(Error::Incomplete) => {
                ensure!(io.read_buf(&mut buffer).await? > 0, "the connection closed before the first call")
            }
            Err(error) => return Err(error.into()),
        }
    };
    let mut messages = MessageDecoder::new(transport, Limits::default());
    loop {
        let Message { payload, envelope } = next(&mut io, &mut messages, &mut buffer).await?;
        let (head, arguments) = MessageHeader::split(&payload)?;
        let name = head.name.rsplit(':').next().unwrap_or_default();
        let reply = MessageHeader { kind: MessageType::Reply, name, ..head }.join(&result(head.protocol, &arguments));
        io.write_all(&envelope.wrap(reply)).await?;
    }
}

async fn next(io: &mut TcpStream, messages: &mut MessageDecoder, buffer: &mut BytesMut) -> Result<Message> {
    loop {
        match messages.next(buffer) {
            Ok(message) => return Ok(message),
            Err(Error::Incomplete) => ensure!(io.read_buf(buffer).await? > 0, "the peer closed the connection"),
            Err(error) => return Err(error.into()),
        }
    }
}

/// Turns the argument struct `{1: string}` into the result struct `{0: string}`. Field 0 holds the return value.
fn result(protocol: Protocol, arguments: &Bytes) -> Vec<u8> {
    match protocol {
        // The field header is a type byte and a two-byte field ID.
        Protocol::Binary => [&[11, 0, 0], &arguments[3..]].concat(),
        // The short field header holds the type and an ID delta. A delta of 0 selects the long form, where the ID
        // follows in its own byte.
        _ => [&[8, 0], &arguments[1..]].concat(),
    }
}

/// Encodes the struct `{1: string}` with a string of length `bytes`.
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

/// Encodes a complete call whose string has length `bytes`.
fn call(wire: Wire, bytes: usize) -> (Transport, Vec<u8>) {
    let (protocol, transport, envelope) = match wire {
        Wire::FramedBinary => (Protocol::Binary, Transport::Framed, Envelope::Framed),
        Wire::UnframedCompact => (Protocol::Compact, Transport::Unframed, Envelope::Unframed),
    };
    let name = format!("{}:echo", wire.service());
    let head = MessageHeader { protocol, kind: MessageType::Call, name: &name, seqid: 1 };
    (transport, envelope.wrap(head.join(&arguments(protocol, bytes))))
}

/// Measures the cost of detecting a call's transport, finding its end and parsing its header. Runs on one core without
/// a node, for `time` per encoding.
pub(super) fn heads(time: Duration) -> Result<Vec<Figure>> {
    const CALLS: u32 = 1_000;
    let mut figures = Vec::new();
    for (wire, name) in WIRES.into_iter().zip(["framed binary", "unframed compact"]) {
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

/// Takes the first call from a buffer, as the Thrift frontend does on a new connection.
fn read_head(buffer: &mut BytesMut) -> Result<()> {
    let Opening::Thrift(transport) = weft_thrift_wire::detect(black_box(&buffer[..]))? else {
        anyhow::bail!("the call was detected as TLS")
    };
    let message = MessageDecoder::new(transport, Limits::default()).next(buffer)?;
    black_box(MessageHeader::read(&message.payload)?);
    Ok(())
}

/// A client connection to an echo server, or to a proxy in front of it.
pub(crate) struct EchoClient {
    io: TcpStream,
    messages: MessageDecoder,
    buffer: BytesMut,
    call: Vec<u8>,
}

/// Connects a client whose calls carry a string of length `bytes`.
pub(crate) async fn connect(address: &str, wire: Wire, bytes: usize) -> Result<EchoClient> {
    let io = TcpStream::connect(address).await.with_context(|| format!("connect to {address}"))?;
    io.set_nodelay(true)?;
    let (transport, call) = call(wire, bytes);
    Ok(EchoClient { io, messages: MessageDecoder::new(transport, Limits::default()), buffer: BytesMut::new(), call })
}

impl LoadClient for EchoClient {
    async fn send_request(&mut self, _: usize) -> Result<()> {
        self.io.write_all(&self.call).await?;
        let reply = next(&mut self.io, &mut self.messages, &mut self.buffer).await?;
        let (head, result) = MessageHeader::split(&reply.payload)?;
        ensure!(head.kind == MessageType::Reply, "the echo server returned {:?}: {result:?}", head.kind);
        Ok(())
    }
}
