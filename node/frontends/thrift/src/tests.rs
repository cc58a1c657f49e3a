//! Tests of the Thrift listener and proxy, with in-memory clients and instances.

#![allow(clippy::disallowed_methods, reason = "tests run outside a simulated node")]

mod dialects;
mod formats;
mod instances;
mod isolation;
mod limits;
mod sessions;
mod threads;
mod traffic;

use parking_lot::Mutex;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use weft_cluster_base::ids::NodeId;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, duplex};
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;
use weft_auth::Authenticator;
use weft_host::disk::OsDisk;
use weft_host::production::Production;
use weft_host::{BoxFuture, Connection, Host, Listener};
use weft_mesh::testing::{MemoryNet, MeshTestNode, authority, pair, record, view};
use weft_mesh::{CallsConfig, ThriftPool};
use weft_proto::internal::v1::InstanceRecord;
use weft_proto::v1::{ThriftInstance, ThriftProtocol, ThriftTransport};
use weft_thrift_wire::{
    Envelope, Error, Exception, Header, Http, Limits, Message, MessageDecoder, MessageHeader, MessageType, Protocol,
    Transport,
};
use weft_tls::{HTTP1, ServerTls, ServerTlsConfig};

use super::metrics::CloseReason;
use super::{ThriftConfig, ThriftListener};

/// The struct {1: "tea"} in binary.
const TEA: &[u8] = b"\x0b\x00\x01\x00\x00\x00\x03tea\x00";
const ANY_SIZE: Limits = Limits { message_bytes_max: usize::MAX, depth_max: 64, values_max: usize::MAX };
const TRANSPORTS: [ThriftTransport; 4] =
    [ThriftTransport::Framed, ThriftTransport::Unframed, ThriftTransport::Header, ThriftTransport::Http];

fn thrift_format(transport: ThriftTransport, protocol: ThriftProtocol) -> Option<ThriftInstance> {
    Some(ThriftInstance { transport: transport.into(), protocol: protocol.into(), ..Default::default() })
}

fn frontend(node: &MeshTestNode<ThriftPool>, config: ThriftConfig) -> ThriftListener {
    let host = Arc::new(Production::new(Arc::new(OsDisk)));
    let tls = ServerTls::open_if_enabled(host, &config.tls, &[HTTP1]).expect("good files");
    ThriftListener::new("n1", node.calls.clone(), (None, Authenticator::off()), config, tls, node.tasks.clone())
}

/// A fake listener that accepts these connections, starting from the last.
struct Port(Vec<DuplexStream>);

impl Listener for Port {
    fn local_addr(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], 1))
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async {
            match self.0.pop() {
                Some(client) => Ok(Connection { io: Box::new(client), remote: self.local_addr() }),
                None => std::future::pending().await,
            }
        })
    }
}

/// A Thrift client on an in-memory connection to the frontend.
pub(super) struct Client {
    pub(super) io: DuplexStream,
    buffer: BytesMut,
    messages: MessageDecoder,
}

impl Client {
    fn connect(frontend: &ThriftListener, transport: Transport) -> Client {
        Client::connect_to(frontend, transport, "Echo", CancellationToken::new())
    }

    /// Connects to a port whose default service is `service`.
    pub(super) fn connect_to(
        frontend: &ThriftListener,
        transport: Transport,
        service: &str,
        stop: CancellationToken,
    ) -> Client {
        let (near, far) = duplex(64 << 10);
        frontend.serve(Box::new(Port(vec![far])), service.to_owned(), stop);
        Client::over(near, transport)
    }

    fn over(io: DuplexStream, transport: Transport) -> Client {
        Client { io, buffer: BytesMut::new(), messages: MessageDecoder::new(transport, ANY_SIZE) }
    }

    pub(super) async fn send(&mut self, bytes: &[u8]) {
        self.io.write_all(bytes).await.expect("the frontend reads");
    }

    /// Makes a call in framed binary. An exception's message is the error.
    async fn invoke(&mut self, method: &str, body: &[u8]) -> Result<(), String> {
        self.send(&Envelope::Framed.wrap(call(Protocol::Binary, method, 1, body))).await;
        self.outcome().await
    }

    async fn outcome(&mut self) -> Result<(), String> {
        let response = self.next().await.expect("a response");
        let is_reply = MessageHeader::split(&response.payload).expect("a message").0.kind == MessageType::Reply;
        if is_reply { Ok(()) } else { Err(exception(&response)) }
    }

    pub(super) async fn next(&mut self) -> Option<Message> {
        next(&mut self.io, &mut self.messages, &mut self.buffer).await
    }
}

async fn next(
    io: &mut (impl AsyncRead + Unpin),
    messages: &mut MessageDecoder,
    buffer: &mut BytesMut,
) -> Option<Message> {
    loop {
        match messages.next(buffer) {
            Ok(message) => return Some(message),
            Err(Error::Incomplete) => {}
            Err(error) => panic!("{error}"),
        }
        if io.read_buf(buffer).await.expect("a pipe") == 0 {
            return None;
        }
    }
}

pub(super) fn call(protocol: Protocol, name: &str, seqid: i32, body: &[u8]) -> Vec<u8> {
    MessageHeader { protocol, kind: MessageType::Call, name, seqid }.join(body)
}

pub(super) fn exception(message: &Message) -> String {
    let (head, body) = MessageHeader::split(&message.payload).expect("a message");
    assert_eq!(head.kind, MessageType::Exception);
    Exception::read(head.protocol, &body).expect("an exception").message
}

/// Starts an instance that answers `echo` with its arguments, and closes the connection on any other two-way call.
/// Returns the names of the called methods.
fn serve(net: &MemoryNet, port: u16, transport: Transport) -> Arc<Mutex<Vec<String>>> {
    let mut incoming = net.take(port);
    let called = Arc::new(Mutex::new(Vec::new()));
    let seen = called.clone();
    tokio::spawn(async move {
        while let Some(mut io) = incoming.recv().await {
            let seen = seen.clone();
            tokio::spawn(async move {
                let mut messages = MessageDecoder::new(transport, ANY_SIZE);
                let mut buffer = BytesMut::new();
                while let Some(Message { payload, envelope }) = next(&mut io, &mut messages, &mut buffer).await {
                    let (head, body) = MessageHeader::split(&payload).expect("a call");
                    seen.lock().push(head.name.to_owned());
                    match (head.name, head.kind) {
                        (_, MessageType::Oneway) => {}
                        ("echo", _) => {
                            let reply = MessageHeader { kind: MessageType::Reply, ..head }.join(&body);
                            io.write_all(&envelope.wrap(reply)).await.expect("sent");
                        }
                        _ => return,
                    }
                }
            });
        }
    });
    called
}

fn instances(node: &MeshTestNode<ThriftPool>, records: &[InstanceRecord]) {
    node.view.send_replace(Arc::new(view(node.id(), records, &[])));
}

/// Starts a node that is the home of one instance per port.
async fn home(ports: &[u16]) -> (Arc<MemoryNet>, MeshTestNode<ThriftPool>) {
    home_with(ports, CallsConfig::default()).await
}

async fn home_with(ports: &[u16], config: CallsConfig) -> (Arc<MemoryNet>, MeshTestNode<ThriftPool>) {
    let net = MemoryNet::new();
    let node = MeshTestNode::<ThriftPool>::start(&authority(), net.clone(), 1, config).await;
    instances(&node, &Vec::from_iter(ports.iter().map(|port| record((*port).into(), node.id(), *port))));
    (net, node)
}

/// Encodes the struct `{1: string}` in the binary protocol, with a string of `bytes` bytes.
fn string(bytes: usize) -> Vec<u8> {
    [&b"\x0b\x00\x01"[..], &(bytes as u32).to_be_bytes(), &vec![0; bytes + 1]].concat()
}

#[tokio::test]
async fn every_client_reaches_every_instance_through_two_nodes() {
    let (net, near, far) = pair::<ThriftPool>(2).await;
    let frontend = frontend(&near, ThriftConfig::default());
    for (at, transport) in TRANSPORTS.into_iter().enumerate() {
        for protocol in [ThriftProtocol::Binary, ThriftProtocol::Compact] {
            let port = 80 + at as u16 * 2 + protocol as u16;
            let instance_transport = [Transport::Framed, Transport::Unframed, Transport::Header, Transport::Http][at];
            let called = serve(&net, port, instance_transport);
            let instance =
                InstanceRecord { thrift: thrift_format(transport, protocol), ..record(port.into(), far.id(), port) };
            instances(&near, std::slice::from_ref(&instance));
            instances(&far, &[instance]);
            for client in [Protocol::Binary, Protocol::OldBinary, Protocol::Compact] {
                let body = weft_thrift_wire::translate(Protocol::Binary, client, &TEA.into(), Limits::default());
                let payload = call(client, "echo", 7, &body.clone().expect("a struct"));
                let cases = [
                    (Transport::Unframed, payload.clone()),
                    (Transport::Framed, Envelope::Framed.wrap(payload.clone())),
                    (
                        Transport::Header,
                        Envelope::Header(Header { seqid: 9, ..Header::default() }).wrap(payload.clone()),
                    ),
                    (Transport::Http, Http::request("h", "/Echo", &payload)),
                ];
                for (client_transport, bytes) in cases {
                    let mut connection = Client::connect(&frontend, client_transport);
                    connection.send(&bytes).await;
                    let response = connection.next().await.expect("a response");
                    let expected = MessageHeader { protocol: client, kind: MessageType::Reply, name: "echo", seqid: 7 };
                    let read = MessageHeader::split(&response.payload).expect("a message");
                    assert_eq!(
                        read,
                        (expected, body.clone().expect("a struct")),
                        "{client:?} {client_transport:?} to {transport:?}"
                    );
                }
            }
            assert_eq!(called.lock().len(), 12);
        }
    }
}

#[tokio::test]
async fn calls_of_a_connection_are_answered_in_order_and_failures_do_not_end_it() {
    let net = MemoryNet::new();
    let node = MeshTestNode::<ThriftPool>::start(&authority(), net.clone(), 1, CallsConfig::default()).await;
    let called = serve(&net, 80, Transport::Framed);
    instances(&node, &[record(1, node.id(), 80)]);
    let frontend =
        frontend(&node, ThriftConfig { message_bytes_max: bytesize::ByteSize::kib(100), ..ThriftConfig::default() });
    let mut client = Client::connect(&frontend, Transport::Framed);
    let mut frames = Vec::new();
    for (seqid, name) in ["echo", "Nobody:echo", "vanish", "echo"].into_iter().enumerate() {
        frames.extend(Envelope::Framed.wrap(call(Protocol::Binary, name, seqid as i32, TEA)));
    }
    client.send(&frames).await;
    let first = client.next().await.expect("a response");
    assert_eq!(MessageHeader::split(&first.payload).expect("a message").0.kind, MessageType::Reply);
    let unknown = exception(&client.next().await.expect("a response"));
    assert!(
        unknown.starts_with("UNKNOWN_SERVICE: no service")
            && unknown.contains("is registered in")
            && unknown.ends_with("(node n1)"),
        "{unknown}"
    );
    let lost = exception(&client.next().await.expect("a response"));
    assert!(lost.starts_with("OUTCOME_UNKNOWN: "), "{lost}");
    let last = client.next().await.expect("a response");
    assert_eq!(MessageHeader::split(&last.payload).expect("a message").0.seqid, 3);
    // A call that may have run is not retried.
    assert_eq!(*called.lock(), ["echo", "vanish", "echo"]);

    let large = Envelope::Framed.wrap(call(Protocol::Compact, "echo", 4, &vec![0; 200 << 10]));
    client.send(&large).await;
    let refused = exception(&client.next().await.expect("a response"));
    assert!(refused.starts_with("TOO_LARGE: ") && refused.contains("thrift.message_bytes_max"), "{refused}");
    client.send(&Envelope::Framed.wrap(call(Protocol::Compact, "echo", 5, b"\0"))).await;
    assert_eq!(
        MessageHeader::split(&client.next().await.expect("the connection is still open").payload)
            .expect("a message")
            .0
            .seqid,
        5
    );
}

#[tokio::test]
async fn oneway_call_continues_after_client_disconnects() {
    let net = MemoryNet::new();
    let node = MeshTestNode::<ThriftPool>::start(&authority(), net.clone(), 1, CallsConfig::default()).await;
    instances(&node, &[record(1, node.id(), 80)]);
    let called = serve(&net, 80, Transport::Framed);
    let frontend = frontend(&node, ThriftConfig::default());
    let mut client = Client::connect(&frontend, Transport::Unframed);
    let oneway =
        MessageHeader { protocol: Protocol::Binary, kind: MessageType::Oneway, name: "note", seqid: 0 }.join(TEA);
    client.send(&[oneway.clone(), oneway].concat()).await;
    drop(client);
    let both = async {
        while called.lock().len() < 2 {
            tokio::time::sleep(Duration::from_millis(1)).await
        }
    };
    tokio::time::timeout(Duration::from_secs(60), both).await.expect("both arrive");
}

#[tokio::test]
async fn invalid_input_closes_only_its_connection() {
    let node = MeshTestNode::<ThriftPool>::start(&authority(), MemoryNet::new(), 1, CallsConfig::default()).await;
    assert_eq!(node.id(), NodeId(1));
    let frontend =
        frontend(&node, ThriftConfig { read_timeout: Duration::from_millis(500), ..ThriftConfig::default() });
    for (bytes, why) in [
        (&b"\xde\xad\xbe\xef\xca\xfe"[..], CloseReason::Protocol),
        (b"\x16\x03\x01\x02\x00\x01", CloseReason::Tls),
        (b"\x00\x00\x00\x00\x80\x01", CloseReason::Protocol),
        (b"GET / HTTP/1.1\r\n\r\n", CloseReason::Protocol),
        // The client stalls in the middle of a message.
        (b"\x80\x01\x00\x01\x00\x00", CloseReason::Slow),
    ] {
        let before = frontend.inner.metrics.ended_count(why);
        let mut client = Client::connect(&frontend, Transport::Unframed);
        client.send(bytes).await;
        let mut last = Vec::new();
        client.io.read_to_end(&mut last).await.expect("it ends");
        assert_eq!(last.starts_with(b"HTTP/1.1 400"), bytes.starts_with(b"GET"), "{bytes:?}");
        assert_eq!(frontend.inner.metrics.ended_count(why), before + 1, "{bytes:?}");
    }
    assert_eq!(frontend.inner.metrics.memory_bytes.get(), 0);
}

/// An instance that violates the protocol in the way that the method's name selects.
async fn misbehave(mut io: DuplexStream) {
    let mut messages = MessageDecoder::new(Transport::Framed, Limits::default());
    let mut buffer = BytesMut::new();
    while let Some(Message { payload, envelope }) = next(&mut io, &mut messages, &mut buffer).await {
        let (head, body) = MessageHeader::split(&payload).expect("a call");
        let answer = |head: MessageHeader<'_>| envelope.wrap(head.join(&body));
        let right = MessageHeader { kind: MessageType::Reply, ..head };
        let bytes = match head.name {
            "name" => answer(MessageHeader { name: "other", ..right }),
            "seqid" => answer(MessageHeader { seqid: head.seqid + 1, ..right }),
            "call" => answer(head),
            "garbage" => Envelope::Framed.wrap(b"\xde\xad\xbe\xef".to_vec()),
            "half" => answer(right)[..20].to_vec(),
            "twice" => answer(right).repeat(2),
            _ => answer(right),
        };
        io.write_all(&bytes).await.expect("sent");
        if head.name == "half" {
            return;
        }
    }
}

#[tokio::test]
async fn invalid_response_fails_only_its_call() {
    let net = MemoryNet::new();
    let node = MeshTestNode::<ThriftPool>::start(&authority(), net.clone(), 1, CallsConfig::default()).await;
    instances(&node, &[record(1, node.id(), 80)]);
    let mut incoming = net.take(80);
    tokio::spawn(async move {
        while let Some(io) = incoming.recv().await {
            tokio::spawn(misbehave(io));
        }
    });
    let frontend = frontend(&node, ThriftConfig::default());
    let mut client = Client::connect(&frontend, Transport::Framed);
    for (method, why) in [
        ("name", "to another method"),
        ("seqid", "to another call"),
        ("call", "with a call"),
        ("garbage", "cannot be decoded"),
        ("half", "before the response was complete"),
    ] {
        client.send(&Envelope::Framed.wrap(call(Protocol::Binary, method, 7, TEA))).await;
        let error = exception(&client.next().await.expect("a response"));
        assert!(error.starts_with("OUTCOME_UNKNOWN: ") && error.contains(why), "{method}: {error}");
    }
    for (seqid, method) in [(8, "twice"), (9, "echo")] {
        client.send(&Envelope::Framed.wrap(call(Protocol::Binary, method, seqid, TEA))).await;
        let response = client.next().await.expect("a response");
        let head = MessageHeader::split(&response.payload).expect("a message").0;
        assert_eq!((head.kind, head.name, head.seqid), (MessageType::Reply, method, seqid));
    }
}

#[tokio::test]
async fn oversized_theader_frame_leaves_connection_open() {
    let net = MemoryNet::new();
    let node = MeshTestNode::<ThriftPool>::start(&authority(), net.clone(), 1, CallsConfig::default()).await;
    serve(&net, 80, Transport::Framed);
    instances(&node, &[record(1, node.id(), 80)]);
    let frontend =
        frontend(&node, ThriftConfig { message_bytes_max: bytesize::ByteSize::kib(100), ..ThriftConfig::default() });
    let mut client = Client::connect(&frontend, Transport::Header);
    let headers = |seqid| Envelope::Header(Header { seqid, info: vec![("a".into(), "b".into())], ..Header::default() });
    client.send(&headers(1).wrap(call(Protocol::Binary, "echo", 1, &vec![0; 200 << 10]))).await;
    let refused = client.next().await.expect("a response");
    assert!(exception(&refused).starts_with("TOO_LARGE: "), "{}", exception(&refused));
    assert!(matches!(refused.envelope, Envelope::Header(Header { seqid: 1, .. })), "{:?}", refused.envelope);
    client.send(&headers(2).wrap(call(Protocol::Binary, "echo", 2, TEA))).await;
    assert_eq!(
        MessageHeader::split(&client.next().await.expect("the connection is still open").payload)
            .expect("a message")
            .0
            .seqid,
        2
    );
}

#[tokio::test]
async fn rejects_fbthrift_compact_protocol_with_explanation() {
    let node = MeshTestNode::<ThriftPool>::start(&authority(), MemoryNet::new(), 1, CallsConfig::default()).await;
    let frontend = frontend(&node, ThriftConfig::default());
    for envelope in [Envelope::Unframed, Envelope::Framed, Envelope::Header(Header::default())] {
        let mut client = Client::connect(&frontend, Transport::Unframed);
        client.send(&envelope.wrap(b"\x82\x22\x07\x04echo\x00".to_vec())).await;
        let mut last = Vec::new();
        client.io.read_to_end(&mut last).await.expect("it ends");
        let text = String::from_utf8_lossy(&last);
        assert!(text.contains("INVALID_ARGUMENT: the compact protocol of fbthrift"), "{envelope:?}: {text}");
    }
}

/// Makes one `echo` call over `io` and returns the response.
async fn echo(mut io: impl AsyncRead + AsyncWrite + Unpin) -> Message {
    io.write_all(&Envelope::Framed.wrap(call(Protocol::Binary, "echo", 7, TEA))).await.expect("it is read");
    io.flush().await.expect("it is read");
    let mut messages = MessageDecoder::new(Transport::Framed, Limits::default());
    let mut buffer = BytesMut::new();
    next(&mut io, &mut messages, &mut buffer).await.expect("a response")
}

#[tokio::test]
async fn tls_port_accepts_plaintext_only_if_configured() {
    let net = MemoryNet::new();
    let node = MeshTestNode::<ThriftPool>::start(&authority(), net.clone(), 1, CallsConfig::default()).await;
    serve(&net, 80, Transport::Framed);
    instances(&node, &[record(1, node.id(), 80)]);
    let host: Arc<dyn Host> = Arc::new(Production::new(Arc::new(OsDisk)));
    let ca = authority();
    let directory = tempfile::tempdir().expect("a directory");
    let issued = ca.issue(&*host, "weft.example", &[], &[]).expect("a certificate");
    let cert = directory.path().join("cert.pem");
    let key = directory.path().join("key.pem");
    std::fs::write(&cert, &issued.cert_pem).and_then(|()| std::fs::write(&key, &issued.key_pem)).expect("written");
    let roots = Arc::new(weft_tls::roots_in(&ca.issued().cert_pem).expect("a CA"));
    let client = Arc::new(weft_tls::client(&host, roots, &[]).expect("a client"));
    for plain in [false, true] {
        let tls = ServerTlsConfig { cert: cert.clone(), key: key.clone(), plain, ..Default::default() };
        let handshake_timeout = Duration::from_secs(5);
        let frontend = frontend(&node, ThriftConfig { tls, handshake_timeout, ..ThriftConfig::default() });
        let near = Client::connect(&frontend, Transport::Framed).io;
        let name = "weft.example".try_into().expect("a name");
        let encrypted = TlsConnector::from(client.clone()).connect(name, near).await.expect("a handshake");
        let response = echo(encrypted).await;
        assert_eq!(MessageHeader::split(&response.payload).expect("a message").0.kind, MessageType::Reply);

        // A stop must be able to reset the socket.
        let (near, far) = duplex(16 << 10);
        let connecting = TlsConnector::from(client.clone()).connect("weft.example".try_into().expect("a name"), near);
        let accepting = frontend.inner.tls.as_ref().expect("TLS is on").accept(Default::default(), Box::new(far));
        let (_near, accepted) = tokio::join!(connecting, accepting);
        let mut accepted = accepted.expect("a handshake").0;
        assert!((&**weft_net::endpoint::socket(&mut accepted) as &dyn std::any::Any).is::<DuplexStream>());

        let response = echo(Client::connect(&frontend, Transport::Framed).io).await;
        if plain {
            assert_eq!(MessageHeader::split(&response.payload).expect("a message").0.kind, MessageType::Reply);
        } else {
            let refused = exception(&response);
            assert!(refused.starts_with("FAILED_PRECONDITION: ") && refused.contains("thrift.tls"), "{refused}");
            let mut silent = Client::connect(&frontend, Transport::Framed).io;
            silent.read_u8().await.expect_err("a silent connection is closed");
            assert_eq!(frontend.inner.metrics.ended_count(CloseReason::Handshake), 1);
        }
    }
}

#[tokio::test]
async fn reloads_certificate_without_closing_connections() {
    let (net, node) = home(&[80]).await;
    serve(&net, 80, Transport::Framed);
    let host: Arc<dyn Host> = Arc::new(Production::new(Arc::new(OsDisk)));
    let directory = tempfile::tempdir().expect("a directory");
    let cert = directory.path().join("cert.pem");
    let key = directory.path().join("key.pem");
    // Writes a certificate from a new CA, and returns a client that trusts only that CA.
    let renew = || {
        let ca = authority();
        let issued = ca.issue(&*host, "weft.example", &[], &[]).expect("a certificate");
        std::fs::write(&cert, &issued.cert_pem).and_then(|()| std::fs::write(&key, &issued.key_pem)).expect("written");
        let roots = Arc::new(weft_tls::roots_in(&ca.issued().cert_pem).expect("a CA"));
        TlsConnector::from(Arc::new(weft_tls::client(&host, roots, &[]).expect("a client")))
    };
    let old = renew();
    let tls = ServerTlsConfig { cert: cert.clone(), key: key.clone(), ..Default::default() };
    let frontend = frontend(&node, ThriftConfig { tls, ..ThriftConfig::default() });
    let reload = Arc::default();
    frontend.watch_certificate(Arc::clone(&reload));
    let connect = |client: &TlsConnector| {
        client.connect("weft.example".try_into().expect("a name"), Client::connect(&frontend, Transport::Framed).io)
    };
    let before = connect(&old).await.expect("a handshake");
    let new = renew();
    let taken = async {
        loop {
            reload.notify_waiters();
            match connect(&new).await {
                Ok(io) => return io,
                Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    };
    let after = tokio::time::timeout(Duration::from_secs(50), taken).await.expect("the files are read again");
    for io in [before, after] {
        assert_eq!(MessageHeader::split(&echo(io).await.payload).expect("a message").0.kind, MessageType::Reply);
    }
    assert!(connect(&old).await.is_err(), "the old certificate is no longer presented");
}

#[tokio::test(start_paused = true)]
async fn each_port_has_its_service() {
    let (net, node) = home(&[80]).await;
    serve(&net, 80, Transport::Framed);
    let text = "listen = '127.0.0.1:1'\nservice = 'Other'\n[[ports]]\nlisten = '127.0.0.1:2'\nservice = 'Echo'";
    let config: ThriftConfig = toml::from_str(text).expect("a configuration");
    let ports = config.listening().expect("addresses");
    let frontend = frontend(&node, config);
    assert_eq!(Vec::from_iter(ports.iter().map(|(address, _)| address.port())), [1, 2]);
    let connect =
        |port: usize| Client::connect_to(&frontend, Transport::Framed, &ports[port].1, CancellationToken::new());
    assert!(connect(0).invoke("echo", TEA).await.is_err_and(|error| error.contains("thrift:Other")));
    assert_eq!(connect(0).invoke("Echo:echo", TEA).await, Ok(()));
    assert_eq!(connect(1).invoke("echo", TEA).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn each_failure_has_one_line_in_the_log() {
    let log = tempfile::NamedTempFile::new().expect("a file");
    // With only one subscriber, `tracing` would let another test's thread cache whether a call site is enabled.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let logged = tracing_subscriber::fmt().with_ansi(false).with_writer(log.reopen().expect("a file")).finish();
    let _of_this_thread = tracing::subscriber::set_default(logged);
    let (_net, node) = home(&[]).await;
    let frontend = frontend(&node, ThriftConfig { idle_timeout: Duration::from_secs(5), ..ThriftConfig::default() });
    let oneway = MessageHeader { protocol: Protocol::Binary, kind: MessageType::Oneway, name: "Nobody:note", seqid: 0 };
    let failing = [call(Protocol::Binary, "Nobody:get", 1, TEA), oneway.join(TEA)].concat();
    for bytes in [&failing[..], b"\xde\xad\xbe\xef\xca\xfe", b"\x16\x03\x01\x02\x00\x01"] {
        let mut client = Client::connect(&frontend, Transport::Unframed);
        client.send(bytes).await;
        client.io.read_to_end(&mut Vec::new()).await.expect("it ends");
    }
    let text = std::fs::read_to_string(log.path()).expect("a log");
    let lines: Vec<&str> = text.lines().filter(|line| line.contains("remote=127.0.0.1:1 ")).collect();
    let wanted = [
        r#"service="thrift:Nobody" method="Nobody:get" is_oneway=false code="UNKNOWN_SERVICE" reason="no service"#,
        r#"service="thrift:Nobody" method="Nobody:note" is_oneway=true code="UNKNOWN_SERVICE""#,
        "thrift.idle_timeout",
        r#"service="Echo" reason="data that begins with"#,
        "TLS is disabled (thrift.tls)",
    ];
    assert!(lines.len() == wanted.len() && lines.iter().zip(wanted).all(|(line, it)| line.contains(it)), "{text}");
}
