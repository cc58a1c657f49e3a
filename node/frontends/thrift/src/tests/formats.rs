//! Format detection on the first call, and the forwarding of THeader and HTTP headers.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use weft_thrift_wire::{Headers, Opening, detect};

use super::*;

/// A test server, described by the formats that it accepts.
#[derive(Clone, Copy)]
struct Server {
    transports: &'static [Transport],
    protocol: Protocol,
    /// The prefix of the named processor, if it is multiplexed. It also has a default processor.
    prefix: Option<&'static str>,
}

impl Server {
    /// Registers and starts the server without a format. Responses repeat the request's headers, and add `processor`.
    /// Returns whether it has received a message that it cannot parse.
    fn start(self, net: &MemoryNet, node: &MeshTestNode<ThriftPool>) -> Arc<AtomicBool> {
        instances(node, &[InstanceRecord { thrift: Some(ThriftInstance::default()), ..record(1, node.id(), 80) }]);
        let mut accepted = net.take(80);
        let got_garbage = Arc::<AtomicBool>::default();
        let flag = got_garbage.clone();
        tokio::spawn(async move {
            while let Some(io) = accepted.recv().await {
                let flag = flag.clone();
                tokio::spawn(async move { flag.fetch_or(self.serve(io).await.is_none(), Ordering::Relaxed) });
            }
        });
        got_garbage
    }

    async fn serve(self, mut io: DuplexStream) -> Option<()> {
        let mut buffer = BytesMut::with_capacity(1 << 10);
        io.read_buf(&mut buffer).await.ok()?;
        let transport = *self.transports.iter().find(|known| detect(&buffer) == Ok(Opening::Thrift(**known)))?;
        let mut messages = MessageDecoder::new(transport, ANY_SIZE);
        loop {
            let Message { payload, envelope } = match messages.next(&mut buffer) {
                Err(Error::Incomplete) if io.read_buf(&mut buffer).await.ok()? == 0 => return Some(()),
                Err(Error::Incomplete) => continue,
                message => message.ok()?,
            };
            let (head, body) =
                MessageHeader::split(&payload).ok().filter(|(head, _)| head.protocol == self.protocol)?;
            let (processor, name) = match (self.prefix, head.name.split_once(':')) {
                (Some(prefix), Some((service, method))) => (service == prefix).then_some(("named", method))?,
                _ => ("default", head.name),
            };
            let mut headers = envelope.headers();
            headers.push(("processor".into(), processor.into()));
            let reply = MessageHeader { kind: MessageType::Reply, name, ..head }.join(&body);
            io.write_all(&envelope.into_response(headers).wrap(reply)).await.ok()?;
        }
    }
}

fn empty_call(protocol: Protocol) -> Vec<u8> {
    call(protocol, "echo", 1, if protocol == Protocol::Json { b"{}" } else { b"\0" })
}

fn theader(protocol: Protocol, info: Headers) -> Vec<u8> {
    let id = if protocol == Protocol::Compact { 2 } else { 0 };
    Envelope::Header(Header { protocol: id, info, ..Header::default() }).wrap(empty_call(protocol))
}

/// Makes one successful call on a new connection, and returns the response's envelope.
async fn exchange(frontend: &ThriftListener, transport: Transport, request: &[u8]) -> Envelope {
    let mut client = Client::connect(frontend, transport);
    client.send(request).await;
    let response = client.next().await.expect("a response");
    let (head, body) = MessageHeader::split(&response.payload).expect("a message");
    assert_eq!(head.kind, MessageType::Reply, "{}", String::from_utf8_lossy(&body));
    response.envelope
}

fn header(name: &'static str, value: &'static [u8]) -> (Bytes, Bytes) {
    (name.into(), value.into())
}

#[tokio::test(start_paused = true)]
async fn a_server_with_its_first_clients_format_receives_no_other() {
    let cases: [(&[Transport], _); 6] = [
        (&[Transport::Framed], Protocol::Binary),
        (&[Transport::Framed], Protocol::Compact),
        (&[Transport::Unframed], Protocol::Compact),
        (&[Transport::Framed], Protocol::Json),
        (&[Transport::Unframed], Protocol::Json),
        (&[Transport::Header], Protocol::Compact),
    ];
    for (transports, protocol) in cases {
        let (net, node) = home(&[]).await;
        let got_garbage = Server { transports, protocol, prefix: None }.start(&net, &node);
        let request = match transports[0] {
            Transport::Framed => Envelope::Framed.wrap(empty_call(protocol)),
            Transport::Header => theader(protocol, Vec::new()),
            _ => empty_call(protocol),
        };
        exchange(&frontend(&node, ThriftConfig::default()), transports[0], &request).await;
        assert!(!got_garbage.load(Ordering::Relaxed), "{transports:?} {protocol:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_named_processor_is_preferred_to_the_default_one() {
    for (prefix, processor) in [(Some("Echo"), "named"), (Some("Other"), "default"), (None, "default")] {
        let (net, node) = home(&[]).await;
        Server { transports: &[Transport::Header], protocol: Protocol::Binary, prefix }.start(&net, &node);
        let request = theader(Protocol::Binary, Vec::new());
        let response = exchange(&frontend(&node, ThriftConfig::default()), Transport::Header, &request).await;
        assert!(response.headers().contains(&header("processor", processor.as_bytes())), "{prefix:?}: {response:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn binary_headers_reach_a_theader_server_whose_first_client_had_none() {
    let binary = header("trace", b"\xff\x00");
    let servers: [&[Transport]; 3] =
        [&[Transport::Header], &[Transport::Header, Transport::Framed], &[Transport::Http]];
    for transports in servers {
        for protocol in [Protocol::Binary, Protocol::Compact] {
            let (net, node) = home(&[]).await;
            Server { transports, protocol, prefix: None }.start(&net, &node);
            let frontend = frontend(&node, ThriftConfig::default());
            exchange(&frontend, Transport::Framed, &Envelope::Framed.wrap(empty_call(protocol))).await;

            let frame = theader(protocol, vec![binary.clone()]);
            for (transport, request) in [(Transport::Http, Http::request("h", "/", &frame)), (Transport::Header, frame)]
            {
                let response = exchange(&frontend, transport, &request).await;
                let info = &response.header().expect("a THeader frame").info;
                assert!(info.contains(&binary), "{transport:?} to {transports:?} {protocol:?}: {info:?}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn http_headers_are_forwarded_both_ways_except_the_token() {
    let (net, node) = home(&[]).await;
    Server { transports: &[Transport::Http], protocol: Protocol::Binary, prefix: None }.start(&net, &node);
    let headers = [header("X-User", b"alice"), header("weft-token", b"secret")];
    let request = Http::request_with_headers("h", "/Echo", &headers, &empty_call(Protocol::Binary));
    let response = exchange(&frontend(&node, ThriftConfig::default()), Transport::Http, &request).await;
    assert_eq!(
        response.headers(),
        [header("x-user", b"alice"), header("weft-hops", b"1"), header("processor", b"default")]
    );
}

#[tokio::test(start_paused = true)]
async fn expect_100_continue_is_answered_before_the_body_is_sent() {
    let (net, node) = home(&[80]).await;
    serve(&net, 80, Transport::Framed);
    let mut client = Client::connect(&frontend(&node, ThriftConfig::default()), Transport::Http);
    let body = empty_call(Protocol::Binary);
    for _ in 0..2 {
        let head = format!("POST /Echo HTTP/1.1\r\nExpect: 100-Continue\r\nContent-Length: {}\r\n\r\n", body.len());
        client.send(head.as_bytes()).await;
        let mut interim = [0; 25];
        client.io.read_exact(&mut interim).await.expect("an interim response");
        assert_eq!(&interim, b"HTTP/1.1 100 Continue\r\n\r\n");
        client.send(&body).await;
        assert_eq!(client.outcome().await, Ok(()));
    }
}
