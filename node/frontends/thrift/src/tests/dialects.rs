//! The zlib transport, and the openings of Finagle and SASL.

use bytesize::ByteSize;
use weft_host::Io;
use weft_net::endpoint::thrift::{self, ZlibStream};
use weft_thrift_wire::{ExceptionType, ZlibLayer};

use super::*;

const ZLIB_TRANSPORTS: [ThriftTransport; 4] =
    [ThriftTransport::Zlib, ThriftTransport::FramedZlib, ThriftTransport::HeaderZlib, ThriftTransport::ZlibInFrames];

/// Starts an instance that echoes in one format, and closes the connection on any other.
fn serve_compressed(net: &MemoryNet, port: u16, format: ThriftInstance) {
    let mut accepted = net.take(port);
    tokio::spawn(async move {
        while let Some(io) = accepted.recv().await {
            tokio::spawn(echo(thrift::with_compression(Box::new(io), &format), thrift::transport(&format)));
        }
    });
}

async fn echo(mut io: Box<dyn Io>, transport: Transport) -> Option<()> {
    let mut messages = MessageDecoder::new(transport, Limits::default());
    let mut buffer = BytesMut::new();
    loop {
        match messages.next(&mut buffer) {
            Ok(Message { payload, envelope }) => {
                let (head, body) = MessageHeader::split(&payload).ok()?;
                let reply = MessageHeader { kind: MessageType::Reply, ..head }.join(&body);
                io.write_all(&envelope.wrap(reply)).await.ok()?;
                io.flush().await.ok()?;
            }
            Err(Error::Incomplete) if io.read_buf(&mut buffer).await.ok()? > 0 => {}
            Err(_) => return None,
        }
    }
}

#[tokio::test(start_paused = true)]
async fn zlib_clients_and_servers_work_with_all_others_in_both_modes() {
    let binary = |transport| thrift_format(transport, ThriftProtocol::Binary).expect("a format");
    for mode in ["pooled", "session"] {
        for server in ZLIB_TRANSPORTS.into_iter().chain([ThriftTransport::Framed]) {
            let (net, node) = home(&[]).await;
            serve_compressed(&net, 80, binary(server));
            let metadata = [("thrift-connections".into(), mode.into())].into();
            // The format is left to detection.
            let thrift = Some(ThriftInstance::default());
            instances(&node, &[InstanceRecord { metadata, thrift, ..record(1, node.id(), 80) }]);
            let frontend = frontend(&node, ThriftConfig::default());

            for client in ZLIB_TRANSPORTS.into_iter().chain([ThriftTransport::Framed]).map(binary) {
                let mut io =
                    thrift::with_compression(Box::new(Client::connect(&frontend, Transport::Framed).io), &client);
                let mut messages = MessageDecoder::new(thrift::transport(&client), ANY_SIZE);
                let mut buffer = BytesMut::new();
                for body in [TEA.to_vec(), string(300_000), TEA.to_vec()] {
                    let request = thrift::wrap(&client, "", call(Protocol::Binary, "echo", 1, &body), 1, &[]);
                    io.write_all(&request).await.expect("sent");
                    io.flush().await.expect("sent");
                    let response = next(&mut io, &mut messages, &mut buffer).await.expect("a response");
                    let result = MessageHeader::split(&response.payload).expect("a message").1;
                    assert!(result == body, "{mode}: {client:?} to {server:?}: {}", exception(&response));
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_size_limit_applies_to_expanded_messages() {
    for envelope in [Envelope::Framed, Envelope::Unframed] {
        let (net, node) = home(&[80]).await;
        let called = serve(&net, 80, Transport::Framed);
        let frontend =
            frontend(&node, ThriftConfig { message_bytes_max: ByteSize::kib(64), ..ThriftConfig::default() });
        let mut io =
            ZlibStream::new(Box::new(Client::connect(&frontend, Transport::Framed).io), ZlibLayer::Socket, &[]);
        io.write_all(&envelope.wrap(call(Protocol::Binary, "echo", 1, &string(2 << 20)))).await.expect("sent");
        io.flush().await.expect("sent");

        let transport = if envelope == Envelope::Framed { Transport::Framed } else { Transport::Unframed };
        let mut messages = MessageDecoder::new(transport, ANY_SIZE);
        let mut buffer = BytesMut::new();
        let response = next(&mut io, &mut messages, &mut buffer).await.expect("a response");
        assert!(exception(&response).starts_with("TOO_LARGE: "), "{}", exception(&response));
        assert_eq!(next(&mut io, &mut messages, &mut buffer).await, None);
        assert!(called.lock().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn finagles_opening_call_is_declined_without_an_instance() {
    let (net, node) = home(&[80]).await;
    let called = serve(&net, 80, Transport::Framed);
    let mut client = Client::connect(&frontend(&node, ThriftConfig::default()), Transport::Framed);
    client.send(&Envelope::Framed.wrap(call(Protocol::Binary, "__can__finagle__trace__v3__", 0, b"\0"))).await;
    let response = client.next().await.expect("a response");
    let (head, body) = MessageHeader::split(&response.payload).expect("a message");
    let declined = Exception::read(head.protocol, &body).expect("an exception");
    assert_eq!((head.kind, declined.kind), (MessageType::Exception, ExceptionType::UnknownMethod as i32));

    assert_eq!(client.invoke("echo", TEA).await, Ok(()));
    assert_eq!(*called.lock(), ["echo"]);
}

#[tokio::test(start_paused = true)]
async fn a_sasl_client_learns_how_to_connect() {
    let (_net, node) = home(&[]).await;
    let mut client = Client::connect(&frontend(&node, ThriftConfig::default()), Transport::Framed);
    client.send(b"\x01\0\0\0\x05PLAIN").await;
    assert_eq!(client.io.read_u8().await.expect("a status"), 3);
    let reason = client.next().await.expect("a reason").payload;
    assert!(String::from_utf8_lossy(&reason).contains("tcp: service"), "{reason:?}");
}
