//! Tests of protocol detection and health checks for Thrift instances.

#![allow(clippy::disallowed_methods, reason = "tests run outside a simulated node")]

use std::path::Path;

use weft_mesh::testing::{MemoryNet, address};
use weft_thrift_wire::{ExceptionType, Message, Transport};

use super::*;

/// An instance that speaks one way, as Thrift's libraries do: it ends the connection at anything else.
fn serve(net: &MemoryNet, port: u16, transport: Transport, protocol: Protocol, multiplexed: bool) {
    let mut taken = net.take(port);
    tokio::spawn(async move {
        while let Some(mut io) = taken.recv().await {
            tokio::spawn(async move {
                let (mut messages, mut buffer) = (Messages::new(transport, Limits::default()), BytesMut::new());
                loop {
                    match messages.next(&mut buffer) {
                        Ok(Message { payload, envelope }) => {
                            let (head, _) = Head::split(&payload).expect("a call");
                            if head.protocol != protocol || (multiplexed && !head.name.starts_with("Cart:")) {
                                return;
                            }
                            let name = head.name.rsplit(':').next().expect("a name");
                            let unknown = ExceptionType::UnknownMethod as i32;
                            let exception = Exception { kind: unknown, message: "unknown".into() }.write(protocol);
                            let answer = match name {
                                "ping" => Head { kind: MessageType::Reply, name, ..head }.join(&[0]),
                                _ => Head { kind: MessageType::Exception, name, ..head }.join(&exception),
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

#[tokio::test]
async fn what_an_instance_speaks_is_found_out_and_checked() {
    let net = MemoryNet::new();
    let dialer = Dialer::new(net.clone(), Path::new("")).expect("no file is named");
    let cases = [
        (Transport::Framed, Protocol::Binary, ThriftTransport::Framed, ThriftProtocol::Binary),
        (Transport::Unframed, Protocol::Compact, ThriftTransport::Unframed, ThriftProtocol::Compact),
        (Transport::Http, Protocol::Binary, ThriftTransport::Http, ThriftProtocol::Binary),
    ];
    for (at, (transport, protocol, wanted_transport, wanted_protocol)) in cases.into_iter().enumerate() {
        for multiplexed in [false, true] {
            let port = 10 + 2 * at as u16 + u16::from(multiplexed);
            serve(&net, port, transport, protocol, multiplexed);
            let mut record = InstanceRecord { address: address(port).to_string(), ..Default::default() };
            let found = detect(&dialer, &record, "thrift:Cart").await.expect("it answers");
            assert_eq!((found.transport(), found.protocol()), (wanted_transport, wanted_protocol));
            assert_eq!(found.multiplexed, multiplexed);
            record.thrift = Some(found);
            let endpoint = InstanceEndpoint::of(&record);
            for (method, good) in [("ping", true), ("pong", false)] {
                let io = dialer.open(&endpoint, AppProtocol::Other).await.expect("it takes connections").io;
                let checked = check(io, &record, "thrift:Cart", method).await;
                assert_eq!(checked.is_ok(), good, "{method}: {checked:?}");
            }
        }
    }
    let nobody = InstanceRecord { address: address(99).to_string(), ..Default::default() };
    assert_eq!(detect(&dialer, &nobody, "thrift:Cart").await, None);
}
