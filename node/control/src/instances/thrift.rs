//! Health checks and protocol detection for Thrift instances.

use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use weft_cluster::registry::names::THRIFT;
use weft_host::Io;
use weft_net::endpoint::{AppProtocol, Dialer, InstanceEndpoint, thrift};
use weft_proto::internal::v1::InstanceRecord;
use weft_proto::v1::{ThriftInstance, ThriftProtocol, ThriftTransport};
use weft_thrift_wire::{Error, Exception, Head, Limits, MessageType, Messages, Protocol};

/// A method that no service has: each answers that it does not know it.
const NO_METHOD: &str = "weftDetect";
/// How long an instance may take to answer in one way. Many say nothing to what they cannot read.
const WAY_TIMEOUT: Duration = Duration::from_millis(300);
/// The same for one that is known to answer in this way. Were it taken for silent because it is busy, all its calls would be made wrongly.
const SURE_TIMEOUT: Duration = Duration::from_secs(3);
/// The ways that are tried, the usual ones first. What takes THeader takes frames, too.
const WAYS: [(ThriftTransport, ThriftProtocol); 9] = [
    (ThriftTransport::Framed, ThriftProtocol::Binary),
    (ThriftTransport::Unframed, ThriftProtocol::Binary),
    (ThriftTransport::Framed, ThriftProtocol::Compact),
    (ThriftTransport::Unframed, ThriftProtocol::Compact),
    (ThriftTransport::Http, ThriftProtocol::Binary),
    (ThriftTransport::Http, ThriftProtocol::Compact),
    (ThriftTransport::Framed, ThriftProtocol::Json),
    (ThriftTransport::Unframed, ThriftProtocol::Json),
    (ThriftTransport::Http, ThriftProtocol::Json),
];
/// An answer to a call without arguments.
const ANSWER_BYTES_MAX: usize = 1 << 20;

/// Calls a method without arguments.
///
/// # Errors
/// One sentence: it does not answer, or with an exception of Thrift's own.
pub(super) async fn check(io: Box<dyn Io>, record: &InstanceRecord, service: &str, method: &str) -> Result<(), String> {
    let speaks = record.thrift.clone().unwrap_or_default();
    match ask(io, &speaks, &record.address, service, method).await? {
        None => Ok(()),
        Some(exception) => Err(format!("{method} answers with exception {}: {}", exception.kind, exception.message)),
    }
}

/// Finds out what the registration of an instance leaves open; `None` if it answers in no way.
pub(super) async fn detect(dialer: &Dialer, record: &InstanceRecord, service: &str) -> Option<ThriftInstance> {
    let given = record.thrift.clone().unwrap_or_default();
    let fits = |(transport, protocol): &(ThriftTransport, ThriftProtocol)| {
        let free = (given.transport() == ThriftTransport::Unspecified, given.protocol() == ThriftProtocol::Unspecified);
        (free.0 || given.transport() == *transport) && (free.1 || given.protocol() == *protocol)
    };
    for (transport, protocol) in WAYS.into_iter().filter(fits) {
        // One that is not multiplexed takes the service for a part of the method that it does not know.
        let multiplexed = ThriftInstance {
            transport: transport.into(),
            protocol: protocol.into(),
            multiplexed: true,
            ..given.clone()
        };
        if answers(dialer, record, service, &multiplexed, WAY_TIMEOUT).await {
            let plain = ThriftInstance { multiplexed: false, ..multiplexed.clone() };
            let is_plain = !given.multiplexed && answers(dialer, record, service, &plain, SURE_TIMEOUT).await;
            return Some(if is_plain { plain } else { multiplexed });
        }
    }
    None
}

/// Whether an instance answers a call that is made in this way, be it by an exception.
async fn answers(
    dialer: &Dialer,
    record: &InstanceRecord,
    service: &str,
    speaks: &ThriftInstance,
    within: Duration,
) -> bool {
    let asking = async {
        let io = dialer.open(&InstanceEndpoint::of(record), AppProtocol::Other).await?.io;
        ask(io, speaks, &record.address, service, NO_METHOD).await
    };
    matches!(timeout(within, asking).await, Ok(Ok(_)))
}

/// Calls a method without arguments; `Some` if it answers with an exception of Thrift's own.
async fn ask(
    mut io: Box<dyn Io>,
    speaks: &ThriftInstance,
    address: &str,
    service: &str,
    method: &str,
) -> Result<Option<Exception>, String> {
    let service = service.strip_prefix(THRIFT).unwrap_or(service);
    let (protocol, name) = (thrift::protocol(speaks), thrift::method(speaks, service, method));
    let arguments: &[u8] = if protocol == Protocol::Json { b"{}" } else { &[0] };
    let call = Head { protocol, kind: MessageType::Call, name: &name, seqid: 0 }.join(arguments);
    let broken = |error: std::io::Error| format!("Thrift: {error}");
    io.write_all(&thrift::wrap(speaks, address, call, 0, &[])).await.map_err(broken)?;
    io.flush().await.map_err(broken)?;
    let limits = Limits { message_bytes_max: ANSWER_BYTES_MAX, ..Limits::default() };
    let (mut messages, mut buffer) = (Messages::new(thrift::transport(speaks), limits), BytesMut::new());
    let unreadable = |error: Error| format!("its answer is not the Thrift that it is registered with: {error}");
    let answer = loop {
        match messages.next(&mut buffer) {
            Err(Error::Incomplete) => {}
            answer => break answer.map_err(unreadable)?,
        }
        if io.read_buf(&mut buffer).await.map_err(broken)? == 0 {
            break messages.closed(&mut buffer).map_err(|_| "Thrift: it ended the connection without an answer")?;
        }
    };
    let (head, result) = Head::split(&answer.payload).map_err(unreadable)?;
    match head.kind {
        MessageType::Reply => Ok(None),
        MessageType::Exception => Ok(Some(Exception::read(head.protocol, &result).map_err(unreadable)?)),
        MessageType::Call | MessageType::Oneway => Err("Thrift: it answered with a call".into()),
    }
}

#[cfg(test)]
mod tests;
