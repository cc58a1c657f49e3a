//! Lanes on TCP connections, and their return to QUIC.

use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use weft_cluster_base::ids::Millis;
use weft_host::threads::Threads;
use weft_host::{BlockingWork, Connection, Disk, Io, Listener, Workers};

use super::*;

/// The receiver has one of each.
pub(super) const SENDER_THREADS: Threads = Threads { lanes: 3, workers: 4 };

/// A host whose outgoing TCP connections can be refused, or can silently lose what is written.
pub(super) struct FaultyTcp {
    host: Arc<dyn Host>,
    pub(super) refuses: AtomicBool,
    pub(super) discards: Arc<AtomicBool>,
}

impl Host for FaultyTcp {
    fn connect<'a>(&'a self, to: SocketAddr) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move {
            if self.refuses.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            let Connection { io, remote } = self.host.connect(to).await?;
            Ok(Connection { io: Box::new(Discarding { io, discards: self.discards.clone() }), remote })
        })
    }
    fn disk(&self) -> Arc<dyn Disk> {
        self.host.disk()
    }
    fn quic<'a>(
        &'a self,
        bind: SocketAddr,
        buffers: SocketBuffers,
        config: quinn::EndpointConfig,
        server: quinn::ServerConfig,
    ) -> BoxFuture<'a, io::Result<(quinn::Endpoint, SocketBuffers)>> {
        self.host.quic(bind, buffers, config, server)
    }
    fn listen<'a>(&'a self, bind: SocketAddr) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        self.host.listen(bind)
    }
    fn resolve<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        self.host.resolve(name)
    }
    fn wall(&self) -> Millis {
        self.host.wall()
    }
    fn entropy(&self, buffer: &mut [u8]) {
        self.host.entropy(buffer);
    }
    fn blocking(&self, work: BlockingWork) -> BoxFuture<'static, ()> {
        self.host.blocking(work)
    }
    fn spawn(&self, on: Workers, task: BoxFuture<'static, ()>) -> tokio::task::JoinHandle<()> {
        self.host.spawn(on, task)
    }
    fn threads(&self) -> Threads {
        SENDER_THREADS
    }
    fn abort(&self, reason: &str) -> ! {
        self.host.abort(reason)
    }
}

struct Discarding {
    io: Box<dyn Io>,
    discards: Arc<AtomicBool>,
}

impl AsyncRead for Discarding {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Discarding {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        match self.discards.load(Ordering::Relaxed) {
            true => Poll::Ready(Ok(data.len())),
            false => Pin::new(&mut self.io).poll_write(cx, data),
        }
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

pub(super) fn current(id: u64) -> LocalNode {
    me(id, &format!("n{id}"), 1)
}

/// Links a sender on a faulty host to a receiver with these settings.
pub(super) async fn linked(ca: &Authority, receiver: LocalNode, config: LinkConfig) -> (Node, Node, Arc<FaultyTcp>) {
    let faulty = Arc::new(FaultyTcp { host: host(), refuses: AtomicBool::new(false), discards: Arc::default() });
    let tasks = Tasks::new(faulty.clone());
    let bind = ([127, 0, 0, 1], 0).into();
    let links = Links::start(faulty.clone(), LinkConfig::default(), bind, current(1), credentials(ca, "n1"), &tasks);
    let sender = Node { links: links.await.expect("links start"), gossip_packets: mpsc::unbounded_channel().1 };
    let receiver = started_with(config, ca, receiver, 0).await.expect("links start");
    sender.links.dial(receiver.at()).await.expect("it responds");
    (sender, receiver, faulty)
}

pub(super) fn tcp_open(node: &Node) -> i64 {
    node.links.inner.metrics.tcp_open.get()
}

pub(super) fn tcp_failures(node: &Node) -> u64 {
    node.links.inner.metrics.tcp_failures.get_or_create(&metrics::PeerLabel { peer: "n2".into() }).get()
}

pub(super) fn quic_bytes_sent(node: &Node) -> u64 {
    node.links.inner.slot(NodeId(2)).and_then(|slot| slot.current()).expect("a link").connection.stats().udp_tx.bytes
}

/// Sends requests, all of which must succeed, until `is_reached`.
async fn request_until(sender: &Node, is_reached: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !is_reached() {
        assert!(Instant::now() < deadline);
        assert_eq!(sender.request(NodeId(2), b"x").await, Ok(Bytes::from_static(b"x")));
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(sender.request(NodeId(2), b"x").await, Ok(Bytes::from_static(b"x")));
}

/// Records the first four bytes of each request.
#[derive(Default)]
pub(super) struct Recorder(pub(super) Mutex<Vec<Bytes>>);

impl InboundHandler for Recorder {
    fn request(&self, _: NodeId, _: Lane, body: Bytes) -> BoxFuture<'static, Result<FrameParts, String>> {
        self.0.lock().push(Bytes::copy_from_slice(&body[..4]));
        Box::pin(std::future::ready(Ok(Vec::new())))
    }
    fn stream(&self, _: NodeId, _: Lane, _: LinkStream) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
    fn gossip(&self, _: SocketAddr, _: Bytes) {}
}

#[tokio::test]
async fn requests_keep_their_order_when_the_lane_moves() {
    let (sender, receiver, _) = linked(&authority(), current(2), LinkConfig::default()).await;
    let recorder = Arc::new(Recorder::default());
    receiver.links.set_handler(recorder.clone());
    // The first requests are large, so that QUIC still delivers them when the TCP connection is ready.
    let numbers: Vec<Bytes> = (0..200_u32).map(|number| number.to_be_bytes().to_vec().into()).collect();
    let mut requests = Vec::new();
    for (index, number) in numbers.iter().enumerate() {
        let body = vec![number.clone(), vec![0; if index < 3 { 4 << 20 } else { 0 }].into()];
        let mut request = Box::pin(sender.links.request(receiver.id(), Lane::Raft, body, TIMEOUT));
        assert!(futures::FutureExt::now_or_never(&mut request).is_none());
        requests.push(request);
        if index >= 2 {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
    for request in requests {
        assert_eq!(request.await, Ok(Bytes::new()));
    }
    assert_eq!(tcp_open(&sender), 1);
    assert_eq!(*recorder.0.lock(), numbers);
}

#[tokio::test]
async fn large_frames_bypass_quic() {
    let (sender, receiver, _) = linked(&authority(), current(2), LinkConfig::default()).await;
    request_until(&sender, || tcp_open(&sender) == 1).await;
    let before = quic_bytes_sent(&sender);
    let parts: FrameParts = (0..40).map(|part| vec![part; 1 + usize::from(part) * 10_000].into()).collect();
    let response = sender.links.request(receiver.id(), Lane::Publish, parts.clone(), TIMEOUT).await;
    assert!(response == Ok(parts.concat().into()));
    assert!(quic_bytes_sent(&sender) - before < 100_000);
}

#[tokio::test]
async fn stays_on_quic_with_an_edge_node_or_a_peer_that_declines() {
    let declining = LinkConfig { tcp: false, ..LinkConfig::default() };
    for (peer, config) in [(LocalNode { edge: true, ..current(2) }, LinkConfig::default()), (current(2), declining)] {
        let (sender, receiver, _) = linked(&authority(), peer, config).await;
        let began = Instant::now();
        request_until(&sender, || began.elapsed() > Duration::from_millis(300)).await;
        assert_eq!((tcp_open(&sender), tcp_failures(&sender), receiver.broken_streams()), (0, 0, 0));
    }
}

#[tokio::test]
async fn uses_quic_until_tcp_is_reachable() {
    let (sender, _receiver, faulty) = linked(&authority(), current(2), LinkConfig::default()).await;
    faulty.refuses.store(true, Ordering::Relaxed);
    request_until(&sender, || tcp_failures(&sender) > 0).await;
    faulty.refuses.store(false, Ordering::Relaxed);
    request_until(&sender, || tcp_open(&sender) == 1).await;
}

#[tokio::test]
async fn abandons_a_connection_that_delivers_nothing() {
    let (sender, receiver, faulty) = linked(&authority(), current(2), LinkConfig::default()).await;
    request_until(&sender, || tcp_open(&sender) == 1).await;
    faulty.discards.store(true, Ordering::Relaxed);
    assert_eq!(sender.request(receiver.id(), b"lost").await, Err(LinkError::Lost(receiver.id())));
    request_until(&sender, || tcp_failures(&sender) > 0).await;
    assert_eq!((tcp_open(&sender), sender.verdict(&receiver)), (0, Some((Generation(1), Verdict::Up))));
    faulty.discards.store(false, Ordering::Relaxed);
    request_until(&sender, || tcp_open(&sender) == 1).await;
}

#[tokio::test]
async fn keeps_a_connection_whose_requests_take_long() {
    let (sender, receiver, _) = linked(&authority(), current(2), LinkConfig::default()).await;
    request_until(&sender, || tcp_open(&sender) == 1).await;
    let slow = sender.links.request(receiver.id(), Lane::Publish, vec!["never".into()], Duration::from_secs(2));
    assert_eq!(slow.await, Err(LinkError::Deadline(receiver.id())));
    assert_eq!((tcp_open(&sender), tcp_failures(&sender)), (1, 0));
}

#[tokio::test]
async fn a_ticket_is_valid_only_with_the_certificate_of_its_link() {
    let ca = authority();
    let (sender, receiver, _) = linked(&ca, current(2), LinkConfig::default()).await;
    let other = started(&ca, current(3), 0).await.expect("links start");
    let link = sender.links.inner.slot(receiver.id()).and_then(|slot| slot.current()).expect("a link");
    for (certificate_of, is_accepted) in [(&other, false), (&sender, true)] {
        let (_send, mut control) =
            link.open_stream(KIND_TCP_CONTROL, Stripe::first(Lane::Raft)).await.expect("it opens");
        let ticket = control.read_u64().await.expect("a ticket");
        let mut io = host().connect(receiver.at()).await.expect("it connects").io;
        io.write_all(format!("weft requests {ticket:016x}\n").as_bytes()).await.expect("it is open");
        let connector = tokio_rustls::TlsConnector::from(certificate_of.links.inner.tcp_tls.lock().client.clone());
        let _tls = connector.connect("weft".try_into().expect("a name"), io).await.expect("the CA is the same");
        assert_eq!(control.read_u64().await.is_ok(), is_accepted);
    }
}
