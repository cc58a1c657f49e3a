//! Test fixtures for calls: nodes with links on loopback, and instances behind in-memory connections.

#![allow(clippy::disallowed_methods, reason = "tests run outside a simulated node")]

mod net;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use bytesize::ByteSize;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use weft_cluster_base::ids::{InstanceId, NodeId};
use weft_cluster_registry::registry::{State, names};
use weft_cluster_registry::view::ClusterView;
use weft_host::disk::OsDisk;
use weft_host::production::Production;
use weft_host::{BoxFuture, Host, Tasks};
use weft_link::{FrameParts, InboundHandler, Lane, LinkConfig, LinkStream, Links, LocalNode};
use weft_net::endpoint::Dialer;
use weft_proto::internal::v1::{
    CallHead, CallOpen, InstanceRecord, NodeRecord, RegistryState, ServiceRecord, call_open,
};
use weft_telemetry::Telemetry;
use weft_telemetry::decisions::{DecisionLog, DecisionsConfig};
use weft_tls::Authority;

pub use net::{MemoryNet, SILENT, address};

use crate::{CallProxy, CallRouter, CallsConfig, Http2Pool, MeshParts as CallParts, NetworkRules, Protocol};

/// The service that all instances have.
pub const SERVICE: &str = "t.Echo";
/// The buffer size of an in-memory connection.
pub const PIPE_BYTES: usize = 64 << 10;
/// `thrift.message_bytes_max` towards instances.
pub const THRIFT_BYTES_MAX: usize = 17 << 20;

/// Dispatches the peer requests that calls use.
struct PeerHandler<P: Protocol>(CallProxy<P>);

impl<P: Protocol> InboundHandler for PeerHandler<P> {
    fn request(&self, from: NodeId, lane: Lane, body: Bytes) -> BoxFuture<'static, Result<FrameParts, String>> {
        assert_eq!(lane, Lane::Call);
        self.0.serve_whole(from, CallHead::decode(body).expect("a call"))
    }
    fn stream(&self, from: NodeId, lane: Lane, mut stream: LinkStream) -> BoxFuture<'static, ()> {
        assert_eq!(lane, Lane::Call);
        let calls = self.0.clone();
        Box::pin(async move {
            if let Ok(Some(first)) = stream.receive.next().await {
                match CallOpen::decode(first).expect("a call").open.expect("a call") {
                    call_open::Open::Head(head) => calls.serve_stream(head, stream).await,
                    call_open::Open::Continued(id) => calls.attach_response_stream(from, id, stream),
                }
            }
        })
    }
    fn gossip(&self, _from: SocketAddr, _packet: Bytes) {}
}

/// A node that proxies calls.
pub struct MeshTestNode<P: Protocol = Http2Pool> {
    pub calls: CallProxy<P>,
    pub tasks: Tasks,
    pub view: watch::Sender<Arc<ClusterView>>,
    pub failed: Arc<Mutex<Vec<(InstanceId, String)>>>,
    /// The registry's commit index, as its leader would report it.
    pub newest: Arc<AtomicU64>,
    links: Links,
}

impl<P: Protocol> MeshTestNode<P> {
    pub async fn start(ca: &Authority, net: Arc<MemoryNet>, id: u64, config: CallsConfig) -> MeshTestNode<P> {
        MeshTestNode::start_with_rules(ca, net, id, config, None).await
    }

    pub async fn start_with_rules(
        ca: &Authority,
        net: Arc<MemoryNet>,
        id: u64,
        config: CallsConfig,
        network_rules: Option<Arc<dyn NetworkRules>>,
    ) -> MeshTestNode<P> {
        let host: Arc<dyn Host> = net;
        let tasks = Tasks::new(host.clone());
        let links = links(ca, id, &tasks).await;
        let view = watch::Sender::new(Arc::new(view(NodeId(id), &[], &[])));
        let failed: Arc<Mutex<Vec<_>>> = Arc::default();
        let recorded = failed.clone();
        let newest = Arc::<AtomicU64>::default();
        let committed = newest.clone();
        // A small log fills quickly, so that it does not distort tests that measure the memory left behind by calls.
        let decisions = DecisionsConfig { bytes_max: ByteSize::kib(8) };
        let calls = CallProxy::start(CallRouter::new(CallParts {
            dialer: Dialer::new(host.clone(), &config.tls_ca).expect("no file is named"),
            tasks: tasks.clone(),
            decisions: DecisionLog::new(host.clone(), &decisions),
            host,
            links: links.clone(),
            view: view.subscribe(),
            newest: Arc::new(move || Box::pin(std::future::ready(Ok(committed.load(Ordering::Relaxed))))),
            config,
            thrift_bytes_max: THRIFT_BYTES_MAX as u64,
            telemetry: Telemetry::default(),
            failed: Arc::new(move |id, reason: &str| recorded.lock().push((id, reason.to_owned()))),
            audit: weft_auth::AuditLog::default(),
            limits: Arc::default(),
            network_rules,
        }));
        links.set_handler(Arc::new(PeerHandler(calls.clone())));
        MeshTestNode { calls, tasks, view, failed, newest, links }
    }

    pub fn id(&self) -> NodeId {
        self.links.me().id
    }

    /// Changes the settings of the service, as this node knows them.
    pub fn configure(&self, change: impl FnOnce(&mut ServiceRecord)) {
        self.view.send_modify(|view| {
            let mut state = view.registry.to_proto();
            change(&mut state.services[0]);
            Arc::make_mut(view).registry = Arc::new(State::from_proto(state).expect("a good state"));
        });
    }

    pub fn links(&self) -> &Links {
        &self.links
    }
}

/// Starts two linked nodes. The first sees the instance's home as the second, and the second sees it as node `home`.
pub async fn pair<P: Protocol>(home: u64) -> (Arc<MemoryNet>, MeshTestNode<P>, MeshTestNode<P>) {
    let ca = authority();
    let net = MemoryNet::new();
    let near = MeshTestNode::start(&ca, net.clone(), 1, CallsConfig::default()).await;
    let far = MeshTestNode::start(&ca, net.clone(), 2, CallsConfig::default()).await;
    near.links().dial(far.links().me().peer_address).await.expect("it answers");
    near.view.send_replace(Arc::new(view(near.id(), &[record(1, far.id(), 80)], &[])));
    far.view.send_replace(Arc::new(view(far.id(), &[record(1, NodeId(home), 80)], &[])));
    (net, near, far)
}

async fn links(ca: &Authority, id: u64, tasks: &Tasks) -> Links {
    let host: Arc<dyn Host> = Arc::new(Production::new(Arc::new(OsDisk)));
    let name = format!("n{id}");
    let issued = ca.issue(&*host, &name, &[], &[]).expect("a certificate");
    let credentials = weft_tls::credentials(&ca.issued().cert_pem, &issued).expect("credentials");
    let me = LocalNode {
        id: NodeId(id),
        name,
        zone: "a".into(),
        generation: weft_cluster_base::ids::Generation(1),
        start: 1,
        secret: [id as u8; 32],
        cluster: 7,
        client_address: "127.0.0.1:1".into(),
        peer_address: ([127, 0, 0, 1], 0).into(),
        version: "test".into(),
        level_max: 1,
        edge: false,
    };
    Links::start(host, LinkConfig::default(), ([127, 0, 0, 1], 0).into(), me, credentials, tasks)
        .await
        .expect("links start")
}

pub fn authority() -> Authority {
    let host: Arc<dyn Host> = Arc::new(Production::new(Arc::new(OsDisk)));
    Authority::create(&*host, "test").expect("a CA")
}

/// Returns the record of an instance on a port of the in-memory network.
pub fn record(id: u64, home: NodeId, port: u16) -> InstanceRecord {
    InstanceRecord {
        id,
        namespace: "default".into(),
        service: "echo".into(),
        home: home.0,
        address: address(port).to_string(),
        weight: 100,
        healthy: true,
        ..Default::default()
    }
}

/// Returns a view with one service that has these instances and idempotent methods.
pub fn view(me: NodeId, instances: &[InstanceRecord], idempotent: &[&str]) -> ClusterView {
    let service = ServiceRecord {
        namespace: "default".into(),
        name: "echo".into(),
        grpc_services: vec![SERVICE.into(), "thrift:Echo".into(), "echo".into(), names::http_route("shop.example", "")],
        idempotent_methods: idempotent.iter().map(|name| name.to_string()).collect(),
        balance: weft_proto::v1::Balance::RoundRobin.into(),
        ..ServiceRecord::default()
    };
    let nodes =
        [1, 2].map(|id| NodeRecord { id, name: format!("n{id}"), registry_replica_id: id, ..Default::default() });
    let registry = RegistryState {
        cluster_id: 7,
        shards_total: 1,
        nodes: nodes.to_vec(),
        services: vec![service],
        instances: instances.to_vec(),
        next_instance_id: 100,
        ..Default::default()
    };
    let member = |id: u64| weft_cluster_registry::view::Member {
        id: NodeId(id),
        name: format!("n{id}"),
        zone: String::new(),
        generation: weft_cluster_base::ids::Generation(1),
        client_address: String::new(),
        peer_address: String::new(),
        version: String::new(),
        disk_full: false,
        replicas_fenced: 0,
        state: weft_cluster_registry::view::MemberState::Alive,
    };
    ClusterView {
        me,
        registry: Arc::new(State::from_proto(registry).expect("a good state")),
        registry_leader: Some(me),
        members: [1, 2].map(|id| (NodeId(id), member(id))).into(),
        owners: BTreeMap::new(),
        cut_off: Default::default(),
        enforces_access: false,
        audit_topic: Default::default(),
        as_of: Default::default(),
        health: Default::default(),
    }
}
