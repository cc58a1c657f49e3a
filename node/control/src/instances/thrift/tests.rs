//! Tests of protocol detection and health checks for Thrift instances.

#![allow(clippy::disallowed_methods, reason = "tests run outside a simulated node")]

use std::path::Path;

use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use weft_mesh::testing::{MemoryNet, address};
use weft_net::endpoint::Dialer;
use weft_net::endpoint::thrift::Registration;
use weft_proto::v1::health_check::Kind;
use weft_proto::v1::{HealthCheck, ThriftInstance, ThriftProtocol, ThriftTransport};
use weft_thrift_wire::{
    Error, Exception, ExceptionType, Limits, Message, MessageDecoder, MessageHeader, MessageType, Protocol, Transport,
};

use super::*;
use crate::instances::check::CheckError;

/// Starts an instance that supports one format and, like Thrift's libraries, closes the connection on any other.
fn serve(net: &MemoryNet, port: u16, transport: Transport, protocol: Protocol, multiplexed: bool) {
    let mut accepted = net.take(port);
    tokio::spawn(async move {
        while let Some(mut io) = accepted.recv().await {
            tokio::spawn(async move {
                let mut messages = MessageDecoder::new(transport, Limits::default());
                let mut buffer = BytesMut::new();
                loop {
                    match messages.next(&mut buffer) {
                        Ok(Message { payload, envelope }) => {
                            let Ok((head, _)) = MessageHeader::split(&payload) else { return };
                            if head.protocol != protocol || (multiplexed && !head.name.starts_with("Cart:")) {
                                return;
                            }
                            let name = head.name.strip_prefix("Cart:").filter(|_| multiplexed).unwrap_or(head.name);
                            let unknown = ExceptionType::UnknownMethod as i32;
                            let exception = Exception { kind: unknown, message: "unknown".into() }.write(protocol);
                            let answer = match name {
                                "ping" => MessageHeader { kind: MessageType::Reply, name, ..head }.join(&[0]),
                                _ => MessageHeader { kind: MessageType::Exception, name, ..head }.join(&exception),
                            };
                            io.write_all(&envelope.wrap(answer)).await.expect("taken");
                        }
                        Err(Error::Incomplete) => match io.read_buf(&mut buffer).await {
                            Ok(0) | Err(_) => return,
                            Ok(_) => {}
                        },
                        Err(_) => return,
                    }
                }
            });
        }
    });
}

fn record(port: u16, method: &str) -> InstanceRecord {
    let check = HealthCheck { kind: Some(Kind::ThriftMethod(method.into())), timeout_ms: 1_000, ..Default::default() };
    InstanceRecord {
        service: "thrift:Cart".into(),
        address: address(port).to_string(),
        check: Some(check),
        thrift: Some(ThriftInstance::default()),
        ..Default::default()
    }
}

#[tokio::test(start_paused = true)]
async fn a_check_calls_its_method_in_the_registered_format() {
    let net = MemoryNet::new();
    let dialer = Dialer::new(net.clone(), Path::new("")).expect("no file is named");
    let cases = [
        (Transport::Framed, Protocol::Binary, ThriftTransport::Framed, ThriftProtocol::Binary),
        (Transport::Unframed, Protocol::Compact, ThriftTransport::Unframed, ThriftProtocol::Compact),
        (Transport::Header, Protocol::Binary, ThriftTransport::Header, ThriftProtocol::Binary),
        (Transport::Http, Protocol::Binary, ThriftTransport::Http, ThriftProtocol::Binary),
    ];
    for (at, (transport, protocol, registered_transport, registered_protocol)) in cases.into_iter().enumerate() {
        for multiplexed in [false, true] {
            let port = 10 + 2 * at as u16 + u16::from(multiplexed);
            serve(&net, port, transport, protocol, multiplexed);
            let format = ThriftInstance {
                transport: registered_transport.into(),
                protocol: registered_protocol.into(),
                multiplexed,
                ..ThriftInstance::default()
            };
            for (method, passes) in [("ping", true), ("pong", false)] {
                let record = InstanceRecord { thrift: Some(format.clone()), ..record(port, method) };
                let checked =
                    crate::instances::check::check(&dialer, &record, "").await.map_err(CheckError::into_reason);
                assert_eq!(checked.is_ok(), passes, "{method}: {checked:?}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_receives_no_bytes_until_a_call_has_detected_its_format() {
    let net = MemoryNet::new();
    let dialer = Dialer::new(net.clone(), Path::new("")).expect("no file is named");
    let mut accepted = net.take(80);
    let record = record(80, "pong");
    assert_eq!(crate::instances::check::check(&dialer, &record, "").await.map_err(CheckError::into_reason), Ok(()));
    let mut connection = accepted.try_recv().expect("the check connects");
    assert_eq!(connection.read_to_end(&mut Vec::new()).await.ok(), Some(0));
    assert!(accepted.is_empty());

    serve(&net, 80, Transport::Framed, Protocol::Compact, false);
    let detected = weft_api::checks::thrift("compact,framed").expect("a valid format");
    dialer.thrift_formats().insert(Registration::of(&record), detected);
    let checked = crate::instances::check::check(&dialer, &record, "").await.map_err(CheckError::into_reason);
    assert_eq!(checked, Err("pong threw TApplicationException 1: unknown".to_owned()));
}
