//! Test fixtures: an in-process registry, and gRPC services over an in-memory connection.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::transport::{Channel, Endpoint, Server};
use weft_api::error;
use weft_cluster_base::SERVING_LEVEL_MIN;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{Epoch, Generation, LogPosition, NodeId, ShardId};
use weft_cluster_registry::registry::State;
use weft_cluster_registry::view::{ClusterView, Member, MemberState, Owner};
use weft_host::BoxFuture;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{
    Bootstrap, NodeRecord, PlanShards, PlannedShard, RegistryCommand, RegistryEntry, RegistryOutcome,
};
use weft_proto::v1::{self, ErrorCode};

use super::{MetadataStore, RegistryBackend};

/// An in-memory registry that applies commands immediately.
pub struct FakeRegistry {
    pub state: Mutex<State>,
    pub view: watch::Sender<Arc<ClusterView>>,
    /// If set, every command fails with this error.
    pub broken: Mutex<Option<v1::Error>>,
}

impl FakeRegistry {
    /// Creates an empty registry with the given view.
    pub fn new(view: ClusterView) -> Arc<FakeRegistry> {
        let view = watch::Sender::new(Arc::new(view));
        Arc::new(FakeRegistry { state: Mutex::default(), view, broken: Mutex::default() })
    }

    /// Creates a cluster of nodes 1 to 3 with four shards, all led by node 1. The last shard is on nodes 1 and 2, and
    /// the others are on all three.
    pub fn bootstrapped() -> Arc<FakeRegistry> {
        let fake = FakeRegistry::new(ClusterView {
            me: NodeId(1),
            registry: Arc::new(State::default()),
            registry_leader: Some(NodeId(2)),
            members: (1..=3).map(|id| (NodeId(id), member(id, &format!("n{id}"), MemberState::Alive))).collect(),
            owners: (0..4).map(|shard| (ShardId(shard), Owner { node: NodeId(1), epoch: Epoch(6) })).collect(),
            cut_off: Default::default(),
            enforces_access: false,
            audit_topic: Default::default(),
            as_of: Default::default(),
            health: Default::default(),
        });
        let nodes = (1..=3).map(record).collect();
        fake.run(Command::Bootstrap(Bootstrap {
            cluster_id: 9,
            shards: 4,
            replication: 3,
            nodes,
            level: SERVING_LEVEL_MIN,
        }));
        let row = |shard, nodes: &[u64]| PlannedShard { shard, nodes: nodes.to_vec(), preferred: 1 };
        let shards = vec![row(0, &[1, 2, 3]), row(1, &[1, 2, 3]), row(2, &[1, 2, 3]), row(3, &[1, 2])];
        fake.run(Command::PlanShards(PlanShards { base_version: 0, shards }));
        fake
    }

    pub fn store(self: &Arc<FakeRegistry>) -> MetadataStore {
        MetadataStore::new(self.clone(), self.view.subscribe())
    }

    pub fn run(&self, command: Command) -> RegistryOutcome {
        let mut state = self.state.lock();
        let index = state.applied().map_or(1, |at| at.index + 1);
        let command = RegistryCommand { level: 1, command: Some(command), id: 0 };
        let entry = RegistryEntry { log_time_ms: 5, command: Some(command) };
        let outcome = state.apply(LogPosition { term: 1, index }, &entry);
        self.view.send_modify(|view| Arc::make_mut(view).registry = Arc::new(state.clone()));
        outcome
    }

    pub fn change(&self, change: impl FnOnce(&mut ClusterView)) {
        self.view.send_modify(|view| change(Arc::make_mut(view)));
    }
}

impl RegistryBackend for FakeRegistry {
    fn settled(&self) -> Result<(), v1::Error> {
        match self.view.borrow().registry.cluster_id() {
            0 => Err(error(ErrorCode::NotReady, "1 of 3 nodes")),
            _ => Ok(()),
        }
    }

    fn propose<'a>(
        &'a self,
        _: &'a Caller,
        command: RegistryCommand,
        _: Duration,
    ) -> BoxFuture<'a, Result<RegistryOutcome, v1::Error>> {
        Box::pin(async move {
            if let Some(error) = self.broken.lock().clone() {
                return Err(error);
            }
            let outcome = self.run(command.command.expect("a command"));
            match outcome.outcome {
                Some(Outcome::Error(error)) => Err(error),
                _ => Ok(outcome),
            }
        })
    }

    fn read(&self, _: Duration) -> BoxFuture<'_, Result<Arc<State>, v1::Error>> {
        Box::pin(async { Ok(Arc::new(self.state.lock().clone())) })
    }
}

pub fn record(id: u64) -> NodeRecord {
    let name = format!("n{id}");
    let zone = format!("z{id}");
    NodeRecord {
        id,
        name,
        zone,
        generation: 1,
        level_max: SERVING_LEVEL_MIN,
        registry_replica_id: id,
        ..Default::default()
    }
}

pub fn member(id: u64, name: &str, state: MemberState) -> Member {
    Member {
        id: NodeId(id),
        name: name.into(),
        zone: format!("z{id}"),
        generation: Generation(1),
        client_address: format!("h{id}:7400"),
        peer_address: format!("h{id}:7401"),
        version: "0".into(),
        disk_full: false,
        replicas_fenced: 0,
        state,
    }
}

/// Serves `service` over an in-memory pipe, and returns a client channel to it.
#[allow(clippy::disallowed_methods, reason = "a test has no Tasks")]
pub async fn connect<S>(service: S) -> Channel
where
    S: tower::Service<
            http::Request<tonic::body::Body>,
            Response = http::Response<tonic::body::Body>,
            Error = Infallible,
        > + tonic::server::NamedService
        + Clone
        + Send
        + Sync
        + 'static,
    S::Future: Send + 'static,
{
    let (near, far) = tokio::io::duplex(1 << 16);
    let incoming = futures::stream::iter([Ok::<_, std::io::Error>(far)]);
    let incoming = futures::StreamExt::chain(incoming, futures::stream::pending());
    tokio::spawn(Server::builder().add_service(service).serve_with_incoming(incoming));
    let mut near = Some(near);
    let connector = tower::service_fn(move |_: http::Uri| {
        let near = near.take().ok_or_else(|| std::io::Error::other("connected once"));
        async move { near.map(TokioIo::new) }
    });
    Endpoint::from_static("http://n1").connect_with_connector(connector).await.expect("the server is listening")
}
