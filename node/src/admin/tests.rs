//! Tests of the admin listener over in-memory streams.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use weft_cluster_base::ids::{Generation, NodeId};
use weft_cluster_registry::health::ClusterHealth;
use weft_cluster_registry::registry::State;
use weft_cluster_registry::view::{Member, MemberState};
use weft_host::BoxFuture;
use weft_host::testing::{MemoryDisk, TestHost};
use weft_proto::internal::v1::{
    LagCause, LaggingReplica, NodeHealth, NodeRecord, RegistryState, ReplicaRecord, ShardRecord,
};
use weft_tls::testing::TestPort;
use weft_tls::{HTTP1, ServerTls};

use super::*;

#[derive(Default)]
struct FakeReplicas {
    cut_off: Mutex<Option<String>>,
    missing: Mutex<Vec<(NodeId, String)>>,
}

impl PeerLinks for FakeReplicas {
    fn isolation_reason(&self) -> Option<String> {
        self.cut_off.lock().clone()
    }

    fn missing_links(&self) -> Vec<(NodeId, String)> {
        self.missing.lock().clone()
    }
}

/// A listener that accepts the server ends of the streams that a test creates.
struct Streams(mpsc::Receiver<DuplexStream>);

impl Listener for Streams {
    fn local_addr(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], 7403))
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async {
            match self.0.recv().await {
                Some(stream) => Ok(Connection { io: Box::new(stream), remote: SocketAddr::from(([127, 0, 0, 1], 1)) }),
                None => std::future::pending().await,
            }
        })
    }
}

struct TestListener {
    connect: mpsc::Sender<DuplexStream>,
    view: watch::Sender<Arc<ClusterView>>,
    replicas: Arc<FakeReplicas>,
    draining: CancellationToken,
    tasks: Tasks,
}

impl TestListener {
    fn open(state: RegistryState) -> TestListener {
        TestListener::with_tls(None, state)
    }

    fn with_tls(tls: Option<Arc<ServerTls>>, state: RegistryState) -> TestListener {
        let host: Arc<dyn Host> = TestHost::new(MemoryDisk::default(), 1);
        let tasks = Tasks::new(host.clone());
        let (view, receiver) = watch::channel(Arc::new(view(state)));
        let draining = CancellationToken::new();
        let config = AdminConfig { headers_timeout: Duration::from_secs(1), ..Default::default() };
        let replicas = Arc::new(FakeReplicas::default());
        let admin = AdminListener::new(
            host,
            MetricsRegistry::new("n1"),
            receiver,
            replicas.clone(),
            draining.clone(),
            None,
            config,
        );
        let admin = admin.with_tls(tls, Arc::default(), tasks.for_clients());
        let (connect, streams) = mpsc::channel(1);
        admin.serve(Box::new(Streams(streams)), &tasks, CancellationToken::new());
        TestListener { connect, view, replicas, draining, tasks }
    }

    async fn connect(&self) -> DuplexStream {
        let (near, far) = tokio::io::duplex(1 << 16);
        self.connect.send(far).await.expect("the listener accepts");
        near
    }

    /// Sends raw bytes, and returns everything received until the listener closes the connection.
    async fn send(&self, request: &str) -> String {
        let mut stream = self.connect().await;
        stream.write_all(request.as_bytes()).await.expect("the listener reads");
        let mut response = String::new();
        stream.read_to_string(&mut response).await.expect("a response");
        response
    }

    /// Returns the status and body of a page.
    async fn get(&self, path: &str) -> (u16, String) {
        let response = self.send(&format!("GET {path} HTTP/1.1\r\nhost: n1\r\nconnection: close\r\n\r\n")).await;
        let status = response.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status");
        (status, response.split_once("\r\n\r\n").expect("a body").1.to_string())
    }
}

fn view(state: RegistryState) -> ClusterView {
    let member = Member {
        id: NodeId(2),
        name: "n2".into(),
        zone: "b".into(),
        generation: Generation(1),
        client_address: "h2:7400".into(),
        peer_address: "h2:7401".into(),
        version: "0".into(),
        disk_full: false,
        replicas_fenced: 0,
        state: MemberState::Alive,
    };
    ClusterView {
        me: NodeId(1),
        registry: Arc::new(State::from_proto(state).expect("a good state")),
        registry_leader: Some(NodeId(2)),
        members: [(NodeId(2), member)].into(),
        owners: BTreeMap::new(),
        cut_off: Default::default(),
        enforces_access: false,
        audit_topic: Default::default(),
        as_of: Default::default(),
        health: health(NodeHealth::default()),
    }
}

/// Returns the health of a view in which this node has made `report`.
fn health(report: NodeHealth) -> ClusterHealth {
    ClusterHealth { reports: Arc::new([(NodeId(1), Arc::new(report))].into()), ..ClusterHealth::default() }
}

/// Two nodes and two shards; node 1 is in both.
fn bootstrapped() -> RegistryState {
    let node = |id, name: &str| NodeRecord { id, name: name.into(), registry_replica_id: id, ..Default::default() };
    let replica = |node| ReplicaRecord { replica_id: node, node };
    let shard = |shard| ShardRecord {
        shard,
        replicas: vec![replica(1), replica(2)],
        target: vec![],
        preferred: 2,
        ..Default::default()
    };
    RegistryState {
        cluster_id: 9,
        level: weft_cluster_base::SERVING_LEVEL_MIN,
        shards_total: 2,
        replication: 2,
        nodes: vec![node(1, "n1"), node(2, "n2")],
        shards: vec![shard(0), shard(1)],
        ..Default::default()
    }
}

#[tokio::test]
async fn pages_are_served() {
    let listener = TestListener::open(bootstrapped());
    assert_eq!(listener.get("/livez").await, (200, "ok\n".into()));
    assert_eq!(listener.get("/readyz").await, (200, "ready\n".into()));
    let (status, page) = listener.get("/metrics").await;
    assert!(status == 200 && page.contains("weft_build_info{") && page.contains("weft_node_open_files"), "{page}");
    let (status, page) = listener.get("/debug/view").await;
    let page: serde_json::Value = serde_json::from_str(&page).expect("JSON");
    assert_eq!(status, 200);
    assert_eq!(page["registry"]["leader"], "n2");
    assert_eq!(page["members"][0]["state"], "alive");
    assert_eq!(page["shards"][1]["replicas"][0]["node"], "n1");
    assert_eq!(listener.get("/other").await.0, 404);
    let posted =
        listener.send("POST /livez HTTP/1.1\r\nhost: n\r\nconnection: close\r\ncontent-length: 0\r\n\r\n").await;
    assert!(posted.starts_with("HTTP/1.1 405"), "{posted}");
    listener.tasks.stop(Duration::from_secs(1)).await;
}

#[tokio::test]
async fn tls_port_serves_only_probes_in_plaintext() {
    let port = TestPort::new(TestHost::new(MemoryDisk::default(), 2));
    let listener = TestListener::with_tls(Some(port.tls(&[HTTP1])), bootstrapped());
    assert_eq!(listener.get("/livez").await.0, 200);
    assert_eq!(listener.get("/readyz").await.0, 200);
    let (status, body) = listener.get("/metrics").await;
    assert!(status == 400 && body.contains("use https://"), "{status} {body}");
    let mut io = port.connect(listener.connect().await, &[HTTP1]).await.expect("a handshake");
    io.write_all(b"GET /metrics HTTP/1.1\r\nhost: n1\r\nconnection: close\r\n\r\n").await.expect("it is read");
    let mut page = String::new();
    io.read_to_string(&mut page).await.expect("a graceful close");
    assert!(page.starts_with("HTTP/1.1 200"), "{page}");
    let is_counted = page.contains("weft_admin_refused_total{reason=\"Plain\"} 1\n");
    assert!(is_counted && page.contains("\nweft_admin_certificate_days_left 3"), "{page}");
}

#[tokio::test]
async fn readiness_reports_why_node_is_not_ready() {
    let listener = TestListener::open(RegistryState::default());
    let becomes = async |state, status, part: &str| {
        listener.view.send_replace(Arc::new(view(state)));
        let (got, reason) = listener.get("/readyz").await;
        assert!(got == status && reason.contains(part), "{got} {reason:?} lacks {part:?}");
        assert_eq!(reason.lines().count(), 1);
    };
    becomes(RegistryState::default(), 503, "registry is not known").await;
    becomes(RegistryState { nodes: vec![], ..bootstrapped() }, 503, "not registered").await;
    becomes(RegistryState { shards: vec![], ..bootstrapped() }, 503, "not placed").await;
    becomes(bootstrapped(), 200, "ready").await;
    listener.draining.cancel();
    becomes(bootstrapped(), 503, "stopping").await;
}

#[tokio::test]
async fn lag_affects_only_a_starting_node_and_isolation_any() {
    let listener = TestListener::open(bootstrapped());
    let lagging = vec![LaggingReplica { group: 1, cause: LagCause::Behind.into(), entries: 950 }];
    let behind = NodeHealth { lagging, fetched_bytes: 310 << 20, ..NodeHealth::default() };
    let starting = health(NodeHealth { is_starting: true, ..behind.clone() });
    let isolated = ClusterHealth { is_isolated: true, ..health(NodeHealth::default()) };
    for (health, status, start) in [
        (ClusterHealth::default(), 503, "this node is catching up"),
        (starting, 503, "this node is catching up: 1 replica behind by 950 log entries, 310 MiB fetched\n"),
        (health(behind), 200, "ready\n"),
        (isolated, 503, "this node cannot reach a majority of its cluster"),
    ] {
        listener.view.send_replace(Arc::new(ClusterView { health, ..view(bootstrapped()) }));
        let (got, reason) = listener.get("/readyz").await;
        assert!(got == status && reason.starts_with(start), "{got} {reason:?} is not {start:?}");
        let gauge = format!("\nweft_node_ready {}\n", u8::from(status == 200));
        assert!(listener.get("/metrics").await.1.contains(&gauge));
    }
}

#[tokio::test]
async fn readiness_reports_lost_links_with_reasons() {
    let listener = TestListener::open(bootstrapped());
    let lost = |node, why: &str| (NodeId(node), why.to_owned());
    let mut of_three = view(bootstrapped());
    let third = Member { id: NodeId(3), name: "n3".into(), ..of_three.members[&NodeId(2)].clone() };
    of_three.members.insert(NodeId(3), third);
    listener.view.send_replace(Arc::new(of_three.clone()));
    *listener.replicas.missing.lock() = vec![lost(2, "certificate expired")];
    assert_eq!(listener.get("/readyz").await, (200, "ready\nwithout a link with n2: certificate expired\n".into()));
    *listener.replicas.missing.lock() = vec![lost(2, "certificate expired"), lost(3, "no answer")];
    let all = "this node has no link with 2 of 2 other nodes that are alive: n2: certificate expired; n3: no answer\n";
    assert_eq!(listener.get("/readyz").await, (503, all.into()));
    // Links with edge nodes do not compensate for the lost links.
    let edge = |id| NodeRecord { id, name: format!("n{id}"), edge: true, follows: 2, ..Default::default() };
    let with_edges =
        RegistryState { nodes: [bootstrapped().nodes, (4..9).map(edge).collect()].concat(), ..bootstrapped() };
    of_three.registry = view(with_edges).registry;
    for id in 4..9 {
        of_three.members.insert(NodeId(id), Member { id: NodeId(id), ..of_three.members[&NodeId(2)].clone() });
    }
    listener.view.send_replace(Arc::new(of_three.clone()));
    assert_eq!(listener.get("/readyz").await, (503, all.into()));
    // Only this node has declared n2 down. Other nodes still reach it.
    of_three.members.get_mut(&NodeId(2)).expect("a member").state = MemberState::Down;
    of_three.cut_off.insert(NodeId(2));
    listener.view.send_replace(Arc::new(of_three.clone()));
    assert_eq!(listener.get("/readyz").await, (503, all.into()));
    // Every node has declared n2 down, so the lost link does not count against this node.
    of_three.cut_off.clear();
    listener.view.send_replace(Arc::new(of_three));
    *listener.replicas.missing.lock() = vec![lost(2, "no answer")];
    assert_eq!(listener.get("/readyz").await, (200, "ready\n".into()));
    *listener.replicas.cut_off.lock() = Some("this node's certificate has expired".into());
    assert_eq!(listener.get("/readyz").await, (503, "this node's certificate has expired\n".into()));
}

#[tokio::test]
async fn slow_and_hostile_clients_are_cut_off() {
    let listener = TestListener::open(bootstrapped());
    let mut silent = Vec::new();
    for _ in 0..AdminConfig::default().connections_max {
        let mut stream = listener.connect().await;
        stream.write_all(b"GET /livez HT").await.expect("the listener reads");
        silent.push(stream);
    }
    // The listener is at its connection limit, but the silent clients time out.
    assert_eq!(listener.get("/livez").await.0, 200);
    for mut stream in silent {
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await.expect("closed");
    }
    let long = listener.send(&format!("GET /livez HTTP/1.1\r\nx: {}\r\n\r\n", "y".repeat(32 << 10))).await;
    assert!(long.starts_with("HTTP/1.1 431"), "{long}");
    let garbage = listener.send("\0\u{1}\u{2} nonsense\r\n\r\n").await;
    assert!(garbage.is_empty() || garbage.starts_with("HTTP/1.1 400"), "{garbage}");
}
