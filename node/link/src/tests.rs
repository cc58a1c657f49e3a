//! Real endpoints on loopback, through the production host.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "runs outside a simulated node")]

mod bad_input;
mod calls;
mod on_demand;
mod pause;
mod pieces;
mod starts;
mod status;
mod stripes;
mod tcp;

use std::time::Instant;

use prost::Message;
use tokio::sync::mpsc;

use super::*;
use weft_host::SocketBuffers;
use weft_host::disk::OsDisk;
use weft_host::production::Production;
use weft_tls::Authority;

const TIMEOUT: Duration = Duration::from_secs(30);
/// The bound for operations that should not wait, even on a slow machine. One failed dial alone takes 2 s.
const AT_ONCE: Duration = Duration::from_secs(1);

fn host() -> Arc<dyn Host> {
    Arc::new(Production::new(Arc::new(OsDisk)))
}

fn authority() -> Authority {
    Authority::create(&*host(), "test").expect("a CA")
}

/// How often `Echo` repeats the rest of a request that starts with "repeat ".
const REPEATS: usize = 2_000;

/// Echoes requests and streams. Rejects the request "no", and never responds to "never".
struct Echo {
    gossip: mpsc::UnboundedSender<Bytes>,
}

impl InboundHandler for Echo {
    fn request(&self, _from: NodeId, _lane: Lane, body: Bytes) -> BoxFuture<'static, Result<FrameParts, String>> {
        Box::pin(async move {
            match &body[..] {
                b"no" => Err("rejected on request".into()),
                b"never" => std::future::pending().await,
                _ if body.starts_with(b"repeat ") => Ok(vec![body[7..].repeat(REPEATS).into()]),
                _ => Ok(vec![body]),
            }
        })
    }

    fn stream(&self, _from: NodeId, _lane: Lane, mut stream: LinkStream) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            while let Ok(Some(frame)) = stream.receive.next().await {
                if &frame[..] == b"drop" {
                    return;
                }
                stream.send.send(vec![frame]).await.expect("the opener reads");
            }
            stream.send.finish();
        })
    }

    fn gossip(&self, _from: SocketAddr, packet: Bytes) {
        let _ = self.gossip.send(packet);
    }
}

struct Node {
    links: Links,
    gossip_packets: mpsc::UnboundedReceiver<Bytes>,
}

impl Node {
    fn id(&self) -> NodeId {
        self.links.me().id
    }
    fn at(&self) -> SocketAddr {
        self.links.me().peer_address
    }
    fn verdict(&self, of: &Node) -> Option<(Generation, Verdict)> {
        self.links.verdicts().borrow().get(&of.id()).copied()
    }
    async fn request(&self, to: NodeId, body: &'static [u8]) -> Result<Bytes, LinkError> {
        self.links.request(to, Lane::Publish, vec![Bytes::from_static(body)], TIMEOUT).await
    }
    async fn until(&self, of: NodeId, generation: u64, verdict: Verdict) -> Duration {
        let start = Instant::now();
        let mut verdicts = self.links.verdicts();
        let reached = verdicts.wait_for(|all| all.get(&of) == Some(&(Generation(generation), verdict)));
        tokio::time::timeout(TIMEOUT, reached).await.expect("the verdict comes").expect("links live");
        start.elapsed()
    }
    fn broken_streams(&self) -> u64 {
        let mut registry = prometheus_client::registry::Registry::default();
        self.links.register(&mut registry);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).expect("metrics encode");
        let lines = text.lines().filter(|line| line.starts_with("weft_link_streams_broken_total"));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
    }
}

pub(crate) fn me(id: u64, name: &str, generation: u64) -> LocalNode {
    LocalNode {
        id: NodeId(id),
        name: name.into(),
        zone: "a".into(),
        generation: Generation(generation),
        start: 0,
        secret: [id as u8; 32],
        cluster: 7,
        client_address: "127.0.0.1:1".into(),
        peer_address: ([127, 0, 0, 1], 0).into(),
        version: "test".into(),
        level_max: weft_cluster_base::FEATURE_LEVEL,
        edge: false,
    }
}

fn credentials(ca: &Authority, name: &str) -> Credentials {
    let issued = ca.issue(&*host(), name, &[], &[]).expect("a certificate");
    weft_tls::credentials(&ca.issued().cert_pem, &issued).expect("credentials")
}

async fn started(ca: &Authority, me: LocalNode, port: u16) -> io::Result<Node> {
    started_with(LinkConfig { unused_after: Duration::from_secs(1), ..LinkConfig::default() }, ca, me, port).await
}

async fn started_with(config: LinkConfig, ca: &Authority, me: LocalNode, port: u16) -> io::Result<Node> {
    resumed(config, ca, me, port, StartHistory::default()).await
}

async fn resumed(
    config: LinkConfig,
    ca: &Authority,
    me: LocalNode,
    port: u16,
    history: StartHistory,
) -> io::Result<Node> {
    let host = host();
    let tasks = Tasks::new(host.clone());
    let credentials = credentials(ca, &me.name);
    let bind = ([127, 0, 0, 1], port).into();
    let config = LinkConfig { mtu: 6_000, ..config };
    let links = Links::resume(host, config, bind, me, credentials, history, &tasks).await?;
    let (gossip, gossip_packets) = mpsc::unbounded_channel();
    links.set_handler(Arc::new(Echo { gossip }));
    Ok(Node { links, gossip_packets })
}

async fn node(ca: &Authority, id: u64, name: &str) -> Node {
    started(ca, me(id, name, 1), 0).await.expect("links start")
}

async fn pair() -> (Node, Node) {
    let ca = authority();
    let a = node(&ca, 1, "n1").await;
    let b = node(&ca, 2, "n2").await;
    let peer = a.links.dial(b.at()).await.expect("n2 answers");
    assert_eq!((peer.id, peer.name.as_str(), peer.peer_address), (b.id(), "n2", b.at()));
    b.until(a.id(), 1, Verdict::Up).await;
    (a, b)
}

/// A node on its own runtime that can be killed: it sends no notification, and the kernel closes its sockets.
struct KillableNode {
    runtime: Option<tokio::runtime::Runtime>,
    node: Option<Node>,
}

impl KillableNode {
    async fn start(ca: &Authority, me: LocalNode, port: u16) -> (KillableNode, SocketAddr) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("a runtime");
        let ca_pem = ca.issued();
        let issued = ca.issue(&*host(), &me.name, &[], &[]).expect("a certificate");
        let credentials = weft_tls::credentials(&ca_pem.cert_pem, &issued).expect("credentials");
        let starting = runtime.spawn(async move {
            let host = host();
            let tasks = Tasks::new(host.clone());
            let bind = ([127, 0, 0, 1], port).into();
            let mut last = None;
            // The port of a node killed a moment ago may not be free yet.
            let mut credentials = Some(credentials);
            while last.is_none() {
                let again = Credentials {
                    name: credentials.as_ref().expect("kept").name.clone(),
                    chain: credentials.as_ref().expect("kept").chain.clone(),
                    key: credentials.as_ref().expect("kept").key.clone_key(),
                    roots: credentials.as_ref().expect("kept").roots.clone(),
                };
                let given = credentials.replace(again).expect("kept");
                let config = LinkConfig { mtu: 6_000, ..LinkConfig::default() };
                match Links::start(host.clone(), config, bind, me.clone(), given, &tasks).await {
                    Ok(links) => last = Some(links),
                    Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
                }
            }
            let links = last.expect("started");
            let (gossip, gossip_packets) = mpsc::unbounded_channel();
            links.set_handler(Arc::new(Echo { gossip }));
            Node { links, gossip_packets }
        });
        let node = tokio::time::timeout(TIMEOUT, starting).await.expect("in time").expect("links start");
        let at = node.at();
        (KillableNode { runtime: Some(runtime), node: Some(node) }, at)
    }

    fn kill(&mut self) {
        self.runtime.take().expect("killed once").shutdown_background();
        self.node = None;
    }
}

impl Drop for KillableNode {
    fn drop(&mut self) {
        if self.runtime.is_some() {
            self.kill();
        }
    }
}

#[tokio::test]
async fn requests_are_answered_both_ways_on_one_link() {
    let (a, b) = pair().await;
    assert_eq!(a.request(b.id(), b"hello").await, Ok(Bytes::from_static(b"hello")));
    assert_eq!(b.request(a.id(), b"back").await, Ok(Bytes::from_static(b"back")));
    assert_eq!(a.request(b.id(), b"no").await, Err(LinkError::Refused(b.id(), "rejected on request".into())));
    assert_eq!(a.links.peers().len(), 1);
    assert_eq!(b.links.peers()[0].client_address, "127.0.0.1:1");
    assert_eq!(a.links.dial(b.at()).await.expect("the same").id, b.id());
    assert_eq!(a.verdict(&b), Some((Generation(1), Verdict::Up)));
}

#[tokio::test]
async fn a_peer_that_is_learned_is_dialled() {
    let ca = authority();
    let a = node(&ca, 1, "n1").await;
    let b = node(&ca, 2, "n2").await;
    a.links.learn_address(b.id(), b.at());
    b.links.learn_address(a.id(), a.at());
    assert_eq!(a.request(b.id(), b"x").await, Ok(Bytes::from_static(b"x")));
    assert_eq!(b.request(a.id(), b"y").await, Ok(Bytes::from_static(b"y")));
}

#[tokio::test]
async fn both_dial_at_once_and_nothing_is_lost() {
    for _ in 0..5 {
        let ca = authority();
        let a = node(&ca, 1, "n1").await;
        let b = node(&ca, 2, "n2").await;
        a.links.learn_address(b.id(), b.at());
        b.links.learn_address(a.id(), a.at());
        let dials = async { tokio::join!(a.links.dial(b.at()), b.links.dial(a.at())) };
        let requests = async {
            for _ in 0..50 {
                assert!(a.request(b.id(), b"x").await.is_ok());
                assert!(b.request(a.id(), b"y").await.is_ok());
            }
        };
        let ((one, two), ()) = tokio::join!(dials, requests);
        assert!(one.is_ok() && two.is_ok(), "{one:?} {two:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
        let one = a.links.inner.link_at(b.at());
        let two = b.links.inner.link_at(a.at());
        let one = one.expect("a link");
        let two = two.expect("a link");
        assert_ne!(one.dialled, two.dialled, "both ends use the same link");
    }
}

#[tokio::test]
async fn a_foreign_ca_is_refused_by_both() {
    let ours = authority();
    let theirs = authority();
    let a = node(&ours, 1, "n1").await;
    let b = node(&theirs, 2, "n2").await;
    let error = a.links.dial(b.at()).await.expect_err("refused");
    assert!(
        matches!(&error, LinkError::Refused(_, reason)
            if reason.starts_with("this node rejects its certificate (invalid peer certificate") && reason.contains("set tls.ca")),
        "{error}"
    );
    assert!(a.links.peers().is_empty() && b.links.peers().is_empty());
    assert_eq!(a.links.inner.metrics.refused.get(), 1);
    // Again: counted, but logged once.
    a.links.dial(b.at()).await.expect_err("refused");
    assert_eq!(a.links.inner.metrics.refused.get(), 2);
    assert_eq!(lock_reasons(&a), 1);
    // The other node also logs which side rejected the certificate.
    let theirs: Vec<String> = b.links.inner.reasons.lock().iter().cloned().collect();
    assert!(theirs.iter().all(|reason| reason.contains("it rejects this node's certificate")), "{theirs:?}");
}

#[tokio::test]
async fn new_links_use_renewed_certificate() {
    let old = authority();
    let new = authority();
    let a = node(&old, 1, "n1").await;
    let b = node(&new, 2, "n2").await;
    a.links.dial(b.at()).await.expect_err("of another CA");
    assert_eq!(a.links.renew(credentials(&new, "n3")).expect_err("of another name").matches("`n3`").count(), 1);
    assert_eq!(a.links.renew(credentials(&new, "n1")), Ok(()));
    a.links.dial(b.at()).await.expect("as a client");
    let c = node(&new, 3, "n3").await;
    c.links.dial(a.at()).await.expect("as a server");
    assert_eq!(a.links.certificate_expired(), None);
}

#[tokio::test]
async fn reports_expired_certificate() {
    let ca = authority();
    let a = node(&ca, 1, "n1").await;
    let issued = ca.issue_for(&*host(), "n1", &[], &[], Duration::from_secs(2)).expect("a certificate");
    a.links.renew(weft_tls::credentials(&ca.issued().cert_pem, &issued).expect("credentials")).expect("still good");
    let expired = async {
        loop {
            match a.links.certificate_expired() {
                Some(reason) => break reason,
                None => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    };
    let reason = tokio::time::timeout(TIMEOUT, expired).await.expect("the expiry is reported");
    assert!(reason.contains("has expired") && reason.contains("weft ca issue"), "{reason}");
}

#[tokio::test]
async fn reports_unreachable_peer_with_reason() {
    let ours = authority();
    let theirs = authority();
    let a = node(&ours, 1, "n1").await;
    let b = node(&theirs, 2, "n2").await;
    let c = node(&ours, 3, "n3").await;
    a.links.learn_address(b.id(), b.at());
    a.links.learn_address(c.id(), c.at());
    let missing = async {
        loop {
            match &a.links.unreachable_peers(Duration::ZERO)[..] {
                [(node, reason)] if *node == b.id() => break reason.clone(),
                _ => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    };
    let reason = tokio::time::timeout(TIMEOUT, missing).await.expect("the peer is reported");
    assert!(reason.contains("this node rejects its certificate"), "{reason}");
    assert_eq!(a.links.unreachable_peers(Duration::from_secs(600)), []);
}

fn lock_reasons(node: &Node) -> usize {
    node.links.inner.reasons.lock().len()
}

#[tokio::test]
async fn a_certificate_of_another_name_is_refused() {
    let ca = authority();
    let host = host();
    let tasks = Tasks::new(host.clone());
    let bind = ([127, 0, 0, 1], 0).into();
    let start = Links::start(host, LinkConfig::default(), bind, me(1, "n1", 1), credentials(&ca, "n2"), &tasks).await;
    let error = start.err().expect("refused").to_string();
    assert!(error.contains("`n2`") && error.contains("`n1`"), "{error}");

    let a = node(&ca, 1, "n1").await;
    let liar = RawPeer::connect(&ca, "n2", me(3, "n3", 1), a.at()).await;
    let reason = liar.refused().await;
    assert!(reason.contains("identifies as `n3`") && reason.contains("names `n2`"), "{reason}");
}

#[tokio::test]
async fn another_cluster_and_a_second_node_of_one_name_are_refused() {
    let ca = authority();
    let a = node(&ca, 1, "n1").await;
    let foreign = RawPeer::connect(&ca, "n2", LocalNode { cluster: 8, ..me(2, "n2", 1) }, a.at()).await;
    assert!(foreign.refused().await.contains("cluster 0000000000000008"));
    let empty = RawPeer::connect(&ca, "n2", LocalNode { cluster: 0, ..me(2, "n2", 1) }, a.at()).await;
    assert!(empty.accepted().await);
    let duplicate = RawPeer::connect(&ca, "n1", me(3, "n1", 1), a.at()).await;
    assert!(duplicate.refused().await.contains("this node's own"));
    let duplicate = RawPeer::connect(&ca, "n2", me(4, "n2", 1), a.at()).await;
    assert!(duplicate.refused().await.contains("which is running"));
    let duplicate = node(&ca, 5, "n1").await;
    let refused = duplicate.links.dial(a.at()).await;
    assert!(matches!(&refused, Err(LinkError::Refused(_, reason)) if reason.contains("two nodes")), "{refused:?}");
    assert!(!duplicate.links.inner.duplicates.is_quiet());
    let itself = duplicate.links.dial(duplicate.at()).await;
    assert!(matches!(&itself, Err(LinkError::Refused(_, reason)) if reason.contains("itself")), "{itself:?}");
    let alone = node(&ca, 6, "n6").await;
    assert!(alone.links.dial(alone.at()).await.is_err() && alone.links.inner.duplicates.is_quiet());
    // A node that has a link to any peer ignores a rejection as a duplicate.
    alone.links.dial(a.at()).await.expect("a link");
    alone.links.inner.record_duplicate_rejection("rejected by a copy");
    assert!(alone.links.inner.duplicates.is_quiet());
    let copy = RawPeer::connect(&ca, "n3", me(1, "n3", 1), a.at()).await;
    assert!(copy.refused().await.contains("copies of one data directory"));
    // A copy of n2's data directory under another name is rejected, and does not make the real n2 outdated. The first
    // n2 was probed meanwhile, which a `RawPeer` cannot answer, so n2 connects again.
    let real = RawPeer::connect(&ca, "n2", LocalNode { cluster: 0, ..me(2, "n2", 1) }, a.at()).await;
    assert!(real.accepted().await);
    let copy = RawPeer::connect(&ca, "n3", me(2, "n3", 5), a.at()).await;
    assert!(copy.refused().await.contains("is that of node `n2`, which is running"));
    let again = RawPeer::connect(&ca, "n2", LocalNode { cluster: 0, ..me(2, "n2", 1) }, a.at()).await;
    assert!(again.accepted().await);
    let old = RawPeer::connect(&ca, "n2", me(2, "n2", 0), a.at()).await;
    assert!(old.refused().await.contains("its generation 1 was seen before, but this is generation 0"));
}

#[tokio::test]
async fn rejects_and_notifies_old_copy_of_data_directory() {
    let ca = authority();
    let of = |generation, start| LocalNode { start, ..me(2, "n2", generation) };
    let (kept, mut keeping) = mpsc::unbounded_channel();
    let peers = [(NodeId(2), Start { generation: Generation(3), id: 30 })].into();
    let history = StartHistory { peers, store: Some(Arc::new(starts::SavedStarts(kept))), ..StartHistory::default() };
    let a = resumed(LinkConfig::default(), &ca, me(1, "n1", 1), 0, history).await.expect("links start");
    let before = RawPeer::connect(&ca, "n2", of(2, 20), a.at()).await;
    assert!(before.refused().await.contains("its generation 3 was seen before, but this is generation 2"));
    let beside = RawPeer::connect(&ca, "n2", of(3, 31), a.at()).await;
    assert!(beside.refused().await.contains("a different start with generation 3 was seen before"));
    let same = RawPeer::connect(&ca, "n2", of(3, 30), a.at()).await;
    assert!(same.accepted().await);
    let newer = RawPeer::connect(&ca, "n2", of(4, 40), a.at()).await;
    assert!(newer.accepted().await);
    // The start was saved before the peer was accepted.
    assert_eq!(keeping.try_recv().expect("kept")[&NodeId(2)].generation, Generation(4));
    // A newer start from the registry closes the existing link.
    a.links.adopt_starts([(NodeId(2), Start { generation: Generation(5), id: 50 })]);
    assert!(newer.refused().await.contains("its generation 5 was seen before"));
    let copy = started(&ca, of(4, 41), 0).await.expect("links start");
    let refused = copy.links.dial(a.at()).await;
    assert!(matches!(&refused, Err(LinkError::Refused(_, why)) if why.contains("generation 5")), "{refused:?}");
    let reason = tokio::time::timeout(TIMEOUT, copy.links.wait_until_outdated())
        .await
        .expect("the copy learns that it is outdated");
    assert!(reason.contains("its generation 5 was seen before, but this is generation 4"), "{reason}");
}

#[tokio::test]
async fn rejects_dial_to_self() {
    let a = node(&authority(), 1, "n1").await;
    let error = a.links.dial(a.at()).await.expect_err("refused");
    assert!(error.to_string().contains("this node itself"), "{error}");
}

#[tokio::test]
async fn many_requests_share_writes() {
    let (a, b) = pair().await;
    let body = Bytes::from(vec![1; 100]);
    let requests = (0..2_000).map(|_| a.links.request(b.id(), Lane::Publish, vec![body.clone()], TIMEOUT));
    for answer in futures::future::join_all(requests).await {
        assert_eq!(answer.as_ref(), Ok(&body));
    }
    let stats = a.links.inner.link_at(b.at()).expect("a link").connection.stats();
    assert!(stats.udp_tx.datagrams < 500, "{} datagrams for 2,000 requests", stats.udp_tx.datagrams);
}

#[tokio::test]
async fn requests_arrive_in_the_order_of_their_polls() {
    struct Order(mpsc::UnboundedSender<Bytes>);
    impl InboundHandler for Order {
        fn request(&self, _from: NodeId, _lane: Lane, body: Bytes) -> BoxFuture<'static, Result<FrameParts, String>> {
            let _ = self.0.send(body);
            Box::pin(async { Ok(vec![]) })
        }
        fn stream(&self, _from: NodeId, _lane: Lane, _stream: LinkStream) -> BoxFuture<'static, ()> {
            Box::pin(async {})
        }
        fn gossip(&self, _from: SocketAddr, _packet: Bytes) {}
    }
    let ca = authority();
    let a = node(&ca, 1, "n1").await;
    let b = node(&ca, 2, "n2").await;
    let (sender, mut order) = mpsc::unbounded_channel();
    b.links.set_handler(Arc::new(Order(sender)));
    a.links.learn_address(b.id(), b.at());
    // Some requests are issued before the link exists, and together they exceed the queue's capacity.
    let requests = (0..500u32).map(|n| {
        let body = vec![Bytes::copy_from_slice(&n.to_be_bytes()), vec![0; 200_000].into()];
        a.links.request(b.id(), Lane::Publish, body, TIMEOUT)
    });
    assert!(futures::future::join_all(requests).await.iter().all(Result::is_ok));
    for n in 0..500u32 {
        assert_eq!(order.recv().await.expect("as many as sent")[..4], n.to_be_bytes());
    }
}

#[tokio::test]
async fn large_frames_pass_and_larger_ones_are_refused_here() {
    let (a, b) = pair().await;
    let bytes_max = Lane::Publish.frame_bytes_max();
    let body = Bytes::from(vec![9; bytes_max]);
    let answer = a.links.request(b.id(), Lane::Publish, vec![body.clone()], TIMEOUT).await;
    assert!(answer == Ok(body.clone()));
    let over = vec![body, Bytes::from_static(b"x")];
    let answer = a.links.request(b.id(), Lane::Publish, over, TIMEOUT).await;
    assert_eq!(answer, Err(LinkError::TooLarge { bytes: bytes_max + 1, bytes_max }));
}

#[tokio::test]
async fn distinguishes_deadline_from_not_sent() {
    let (a, b) = pair().await;
    let short = Duration::from_millis(50);
    let never = vec![Bytes::from_static(b"never")];
    // Long enough to be sent on a busy machine.
    let answer = a.links.request(b.id(), Lane::Raft, never, Duration::from_secs(2)).await;
    assert_eq!(answer, Err(LinkError::Deadline(b.id())));
    let stranger = NodeId(99);
    assert_eq!(a.request(stranger, b"x").await, Err(LinkError::NotSent(stranger)));
    a.links.learn_address(stranger, ([127, 0, 0, 1], 9).into());
    let x = vec![Bytes::from_static(b"x")];
    assert_eq!(a.links.request(stranger, Lane::Raft, x, short).await, Err(LinkError::NotSent(stranger)));
}

#[tokio::test]
async fn streams_end_cleanly_or_report_loss() {
    let (a, b) = pair().await;
    let mut stream = a.links.open(b.id(), Lane::Deliver).await.expect("a stream");
    for n in 0..100u8 {
        stream.send.send(vec![vec![n; 10_000].into()]).await.expect("sent");
        assert_eq!(stream.receive.next().await.expect("echoed").expect("a frame")[..], vec![n; 10_000]);
    }
    stream.send.finish();
    assert_eq!(stream.receive.next().await, Ok(None));

    let mut stream = a.links.open(b.id(), Lane::Deliver).await.expect("a stream");
    stream.send.send(vec![Bytes::from_static(b"drop")]).await.expect("sent");
    assert_eq!(stream.receive.next().await, Err(LinkError::Lost(b.id())));

    let mut stream = a.links.open(b.id(), Lane::Call).await.expect("a stream");
    let over = vec![vec![0; Lane::Call.frame_bytes_max() + 1].into()];
    assert!(matches!(stream.send.send(over).await, Err(LinkError::TooLarge { .. })));
}

#[tokio::test]
async fn gossip_of_any_size_arrives() {
    let ca = authority();
    let a = node(&ca, 1, "n1").await;
    let mut b = node(&ca, 2, "n2").await;
    for bytes in [1, 1_150, 40_000] {
        let packet = Bytes::from(vec![5; bytes]);
        a.links.gossip(b.at(), packet.clone());
        let received = tokio::time::timeout(TIMEOUT, b.gossip_packets.recv()).await.expect("in time");
        assert_eq!(received, Some(packet));
    }
}

#[tokio::test]
async fn a_killed_peer_is_dead_at_once_and_its_successor_is_up() {
    let ca = authority();
    let a = node(&ca, 1, "n1").await;
    let (mut victim, at) = KillableNode::start(&ca, me(2, "n2", 1), 0).await;
    let id = NodeId(2);
    a.links.dial(at).await.expect("n2 answers");
    assert_eq!(a.request(id, b"x").await, Ok(Bytes::from_static(b"x")));
    // Wait for the TCP liveness connection.
    tokio::time::sleep(Duration::from_millis(100)).await;
    let request = a.request(id, b"never");
    let killing = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        victim.kill();
        a.until(id, 1, Verdict::Dead).await
    };
    let (answer, took) = tokio::join!(request, killing);
    assert_eq!(answer, Err(LinkError::Lost(id)));
    assert!(took < AT_ONCE, "dead after {took:?}");
    let start = Instant::now();
    assert_eq!(a.request(id, b"x").await, Err(LinkError::NotSent(id)));
    assert!(start.elapsed() < AT_ONCE, "a dead peer is not waited for");

    let (_successor, _) = KillableNode::start(&ca, me(2, "n2", 2), at.port()).await;
    a.until(id, 2, Verdict::Up).await;
    assert_eq!(a.request(id, b"y").await, Ok(Bytes::from_static(b"y")));
}

#[tokio::test]
async fn paused_peer_is_suspect_until_it_resumes() {
    let ca = authority();
    let a = node(&ca, 1, "n1").await;
    let (victim, at) = KillableNode::start(&ca, me(2, "n2", 1), 0).await;
    a.links.dial(at).await.expect("n2 answers");
    let (wake, still) = std::sync::mpsc::channel::<()>();
    victim.runtime.as_ref().expect("alive").spawn(async move {
        let _ = still.recv();
    });
    let took = a.until(NodeId(2), 1, Verdict::Suspect).await;
    assert!(took > Duration::from_millis(500), "suspect after {took:?}");
    drop(wake);
    a.until(NodeId(2), 1, Verdict::Up).await;
    assert_eq!(a.request(NodeId(2), b"x").await, Ok(Bytes::from_static(b"x")));
}

#[tokio::test]
async fn graceful_shutdown_marks_peer_dead_immediately() {
    let (a, b) = pair().await;
    b.links.close().await;
    assert!(a.until(b.id(), 1, Verdict::Dead).await < AT_ONCE);
}

#[tokio::test]
async fn probing_live_peer_changes_nothing() {
    let (a, b) = pair().await;
    let mut verdicts = a.links.verdicts();
    verdicts.mark_unchanged();
    a.links.probe(b.id(), Generation(1));
    tokio::time::sleep(Duration::from_millis(150)).await;
    assert!(!verdicts.has_changed().expect("links live"));
    assert_eq!(a.request(b.id(), b"x").await, Ok(Bytes::from_static(b"x")));
}

#[tokio::test]
async fn only_a_report_about_the_current_generation_starts_a_probe() {
    let ca = authority();
    let a = node(&ca, 1, "n1").await;
    // It answers no probe, like a node that is busy starting.
    let busy = RawPeer::connect(&ca, "n2", me(2, "n2", 2), a.at()).await;
    assert!(busy.accepted().await);
    a.links.probe(NodeId(2), Generation(1));
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(busy.connection.close_reason(), None);

    a.links.probe(NodeId(2), Generation(2));
    a.until(NodeId(2), 2, Verdict::Dead).await;
}

#[tokio::test]
async fn a_peer_that_has_closed_its_link_is_dead_once_it_is_reported() {
    let ca = authority();
    let a = node(&ca, 1, "n1").await;
    let deaf = RawPeer::connect(&ca, "n2", me(2, "n2", 2), a.at()).await;
    assert!(deaf.accepted().await);
    deaf.connection.close(code::DEAD, b"no ping was answered");
    a.until(NodeId(2), 2, Verdict::Suspect).await;

    let verdict = || a.links.verdicts().borrow().get(&NodeId(2)).map(|(_, verdict)| *verdict);
    a.links.probe(NodeId(2), Generation(1));
    assert_eq!(verdict(), Some(Verdict::Suspect), "the report is about an earlier start");
    a.links.probe(NodeId(2), Generation(2));
    assert_eq!(verdict(), Some(Verdict::Dead));
}

#[tokio::test]
async fn a_forgotten_peer_is_gone() {
    let (a, b) = pair().await;
    a.links.forget(b.id());
    assert_eq!(a.verdict(&b), None);
    assert_eq!(a.request(b.id(), b"x").await, Err(LinkError::NotSent(b.id())));
}

/// A bare QUIC peer with a valid certificate, which sends the Hello that a test specifies.
struct RawPeer {
    connection: quinn::Connection,
    hello: tokio::sync::Mutex<quinn::RecvStream>,
    _endpoint: quinn::Endpoint,
}

impl RawPeer {
    async fn connect(ca: &Authority, certified: &str, claimed: LocalNode, to: SocketAddr) -> RawPeer {
        let host = host();
        let me = LocalNode { name: certified.into(), ..claimed.clone() };
        let settings = tls::settings(&host, &LinkConfig::default(), &me, credentials(ca, certified)).expect("settings");
        let buffers = SocketBuffers { receive_bytes: 1 << 16, send_bytes: 1 << 16 };
        let bind = ([127, 0, 0, 1], 0).into();
        let bound = host.quic(bind, buffers, settings.endpoint, settings.server).await;
        let (endpoint, _) = bound.expect("an endpoint");
        let connecting = endpoint.connect_with(settings.client, to, "weft").expect("a dial");
        let connection = connecting.await.expect("a connection");
        let (mut send, receive) =
            open_stream(&connection, Lane::Control, &[KIND_HELLO, Lane::Control as u8]).await.expect("a stream");
        let claimed = LocalNode { peer_address: endpoint.local_addr().expect("bound"), ..claimed };
        let hello = hello::local_hello(&claimed, claimed.cluster).encode_to_vec();
        let length = u32::try_from(hello.len()).expect("short").to_be_bytes();
        send.write_all(&[&length[..], &hello].concat()).await.expect("sent");
        let _ = send.finish();
        RawPeer { connection, hello: receive.into(), _endpoint: endpoint }
    }

    async fn accepted(&self) -> bool {
        // An accepting node sends its Hello and finishes the stream. A rejecting node closes the connection first.
        let mut hello = self.hello.lock().await;
        let read = tokio::time::timeout(TIMEOUT, hello.read_to_end(1 << 16)).await.expect("an answer in time");
        read.is_ok_and(|hello| !hello.is_empty()) && self.connection.close_reason().is_none()
    }

    async fn refused(&self) -> String {
        match tokio::time::timeout(TIMEOUT, self.connection.closed()).await.expect("refused in time") {
            quinn::ConnectionError::ApplicationClosed(close) => String::from_utf8_lossy(&close.reason).into_owned(),
            other => panic!("refused with a reason, not {other}"),
        }
    }
}
