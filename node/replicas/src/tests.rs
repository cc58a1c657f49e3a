//! Tests of whole nodes at the Raft level, with real links on loopback and real storage on an in-memory disk. Each node
//! has its own runtime, so it can be killed: it sends no notification, and the kernel closes its sockets.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "runs outside a simulated node")]

mod heal;
mod probing;
mod transfer;
mod voters;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use bytesize::ByteSize;
use prost::Message;
use tokio::runtime::Runtime;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{Generation, LogPosition, RaftGroup, ShardId};
use weft_cluster_registry::registry::State;
use weft_cluster_registry::view::{ClusterView, MemberState};
use weft_host::BoxFuture;
use weft_host::production::Production;
use weft_host::testing::{Crash, MemoryDisk};
use weft_link::{FrameParts as Frame, InboundHandler, Lane, LinkConfig, LinkStream, LocalNode};
use weft_proto::internal::v1 as wire;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{ControlRequest, ControlResponse, CreateTopic, RegistryCommand, RegistryOutcome};
use weft_proto::v1::ErrorCode;
use weft_raft::testing;
use weft_registry::RegistryHandle;
use weft_shard::{ShardConfig, ShardManager};
use weft_storage::StorageConfig;
use weft_telemetry::Telemetry;
use weft_telemetry::decisions::DecisionsConfig;
use weft_tls::Authority;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(60);

type Members = Arc<BTreeMap<NodeId, Member>>;

/// Dispatches peer requests. Emptied when the node is killed, so that it does not keep the node's sockets open.
#[derive(Clone)]
struct PeerHandler(Arc<parking_lot::Mutex<Option<ReplicaManager>>>);

impl PeerHandler {
    fn replicas(&self) -> ReplicaManager {
        self.0.lock().clone().expect("the node runs")
    }
}

impl InboundHandler for PeerHandler {
    fn request(&self, from: NodeId, lane: Lane, body: Bytes) -> BoxFuture<'static, Result<Frame, String>> {
        let replicas = self.replicas();
        Box::pin(async move {
            match lane {
                Lane::Raft => replicas.request(from, body).await,
                Lane::Control => {
                    let request = ControlRequest::decode(body).map_err(|error| error.to_string())?;
                    let answer = answer(&replicas, from, request.request.expect("a kind")).await;
                    let response = Some(answer.unwrap_or_else(Response::Error));
                    Ok(vec![ControlResponse { response }.encode_to_vec().into()])
                }
                lane => Err(format!("no {lane:?} here")),
            }
        })
    }
    fn stream(&self, from: NodeId, lane: Lane, mut stream: LinkStream) -> BoxFuture<'static, ()> {
        let replicas = self.replicas();
        Box::pin(async move {
            let Ok(Some(first)) = stream.receive.next().await else { return };
            match lane {
                Lane::Control => replicas.watch(from, first, stream).await,
                _ => replicas.fetch(from, first, stream).await,
            }
        })
    }
    fn gossip(&self, _from: SocketAddr, _packet: Bytes) {}
}

/// Dispatches the control requests that concern replicas. The test nodes serve no others.
async fn answer(replicas: &ReplicaManager, from: NodeId, request: Request) -> Result<Response, v1::Error> {
    let done = Response::Done(wire::Done {});
    Ok(match request {
        Request::Probe(_) => Response::Probe(replicas.probe()),
        Request::Found(found) => replicas.found(from, &found).await.map(|()| done)?,
        Request::RegistryPropose(propose) => {
            let command = propose.command.expect("a command");
            Response::Registry(replicas.propose(&Caller::from_wire(propose.caller), command).await?)
        }
        Request::LogEnds(request) => Response::LogEnds(replicas.log_ends(from, &request)),
        Request::Dead(notice) => {
            replicas.context.links.probe(NodeId(notice.node), Generation(notice.generation));
            done
        }
        Request::Owned(notice) => {
            replicas.owned(from, &notice);
            done
        }
        Request::ReadIndex(_) => Response::ReadIndex(wire::ReadIndexAnswer { index: replicas.read_index().await? }),
        Request::Transfer(transfer) => {
            let caller = Caller::from_wire(transfer.caller);
            let epoch = replicas.transfer_here(&caller, RaftGroup(transfer.group), NodeId(transfer.to)).await?;
            Response::Transfer(wire::TransferAnswer { epoch: epoch.0 })
        }
        Request::Leaving(_) => {
            replicas.leaving(from);
            done
        }
        Request::DiskSpace(_) => Response::DiskSpace(wire::DiskSpaceAnswer { free_bytes: replicas.free_bytes() }),
        Request::Health(notice) => {
            replicas.health_reported(from, notice);
            done
        }
        _ => panic!("unexpected control request"),
    })
}

/// The parts of a node that outlive its process.
struct Machine {
    disk: MemoryDisk,
    name: String,
    address: SocketAddr,
}

struct Node {
    runtime: Option<Runtime>,
    id: NodeId,
    handler: PeerHandler,
    replicas: ReplicaManager,
    registry: RegistryHandle,
    storage: Storage,
}

struct Cluster {
    ca: Arc<Authority>,
    members: watch::Sender<Members>,
    machines: Vec<Machine>,
    nodes: Vec<Option<Node>>,
    config: RaftConfig,
}

/// Returns a free address below the ephemeral port range, so that it stays free until it is used.
fn free_address() -> SocketAddr {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    loop {
        let turn = std::process::id() % 100 * 200 + NEXT.fetch_add(1, Ordering::Relaxed);
        let address = SocketAddr::from(([127, 0, 0, 1], 10_000 + (turn % 20_000) as u16));
        if std::net::TcpListener::bind(address).is_ok() && std::net::UdpSocket::bind(address).is_ok() {
            return address;
        }
    }
}

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

fn storage_config() -> StorageConfig {
    StorageConfig {
        journal_slot_bytes: ByteSize::kib(256),
        checkpoint_interval: Duration::from_secs(1),
        free_bytes_min: ByteSize::b(0),
        ballast_bytes: ByteSize::b(0),
        ..StorageConfig::default()
    }
}

impl Cluster {
    fn new(expect: u32) -> Cluster {
        let host: Arc<dyn Host> = Arc::new(Production::new(Arc::new(MemoryDisk::default())));
        let ca = Arc::new(Authority::create(&*host, "test").unwrap());
        let config = RaftConfig { bootstrap_expect: expect, shards: 4, entries_kept: 4, ..RaftConfig::default() };
        let members = watch::Sender::default();
        let machines = Vec::new();
        let nodes = Vec::new();
        Cluster { ca, members, machines, nodes, config }
    }

    fn add(&mut self) -> usize {
        let address = free_address();
        let name = format!("n{}", self.machines.len() + 1);
        self.machines.push(Machine { disk: MemoryDisk::default(), name, address });
        self.nodes.push(None);
        self.machines.len() - 1
    }

    fn start(&mut self, which: usize) {
        let machine = &self.machines[which];
        let host: Arc<dyn Host> = Arc::new(Production::new(Arc::new(machine.disk.clone())));
        let seeds = self.machines.iter().map(|machine| machine.address).filter(|at| *at != machine.address);
        let seeds: Vec<String> = seeds.map(|at| at.to_string()).collect();
        let issued = self.ca.issue(&*host, &machine.name, &[], &[]).unwrap();
        let credentials = weft_tls::credentials(&self.ca.issued().cert_pem, &issued).unwrap();
        let name = machine.name.clone();
        let address = machine.address;
        let members = self.members.clone();
        let config = self.config.clone();
        let runtime = runtime();
        let node = runtime.block_on(async move {
            let tasks = Tasks::new(host.clone());
            let opened = Storage::open(host.clone(), PathBuf::from("/data"), storage_config(), &tasks).await;
            let (storage, recovered) = opened.unwrap();
            let identity = storage.identity();
            let me = LocalNode {
                id: identity.node,
                name: name.clone(),
                zone: String::new(),
                generation: identity.generation,
                start: identity.start,
                secret: identity.secret,
                cluster: identity.cluster.unwrap_or(0),
                client_address: "127.0.0.1:1".into(),
                peer_address: address,
                version: "test".into(),
                level_max: weft_cluster_base::FEATURE_LEVEL,
                edge: false,
            };
            let links = links(&host, address, &me, credentials, &tasks).await;
            members
                .send_modify(|all| drop(Arc::make_mut(all).insert(identity.node, member(&name, &identity, address))));
            let record = NodeRecord {
                id: identity.node.0,
                name,
                generation: identity.generation.0,
                start: identity.start,
                client_address: "127.0.0.1:1".into(),
                peer_address: address.to_string(),
                weight: 100,
                version: "test".into(),
                level_max: weft_cluster_base::FEATURE_LEVEL,
                ..NodeRecord::default()
            };
            let parts = ReplicaParts {
                host: host.clone(),
                tasks: tasks.clone(),
                storage: storage.clone(),
                recovered,
                links: links.clone(),
                members: members.subscribe(),
                me: record,
                seeds,
                config,
                enforces_access: false,
                audit_topic: Arc::default(),
                decisions: DecisionLog::new(host.clone(), &DecisionsConfig::default()),
            };
            let (replicas, registry) = ReplicaManager::open(parts).await;
            let view = registry.view();
            let shards = ShardManager::start(
                host,
                storage.clone(),
                links.clone(),
                view,
                ShardConfig::default(),
                Telemetry::default(),
                tasks,
            );
            replicas.serve(shards).await.unwrap();
            let handler = PeerHandler(Arc::new(parking_lot::Mutex::new(Some(replicas.clone()))));
            links.set_handler(Arc::new(handler.clone()));
            Node { runtime: None, id: identity.node, handler, replicas, registry, storage }
        });
        self.nodes[which] = Some(Node { runtime: Some(runtime), ..node });
    }

    fn node(&self, which: usize) -> &Node {
        self.nodes[which].as_ref().expect("the node runs")
    }

    /// Returns the index of the node with this ID.
    fn which(&self, id: NodeId) -> usize {
        (0..self.nodes.len()).find(|which| self.nodes[*which].as_ref().is_some_and(|node| node.id == id)).unwrap()
    }

    /// Simulates `kill -9` and a power loss together.
    fn kill(&mut self, which: usize) {
        let mut node = self.nodes[which].take().expect("the node runs");
        let runtime = node.runtime.take().unwrap();
        node.handler.0.lock().take();
        drop(node);
        runtime.shutdown_timeout(Duration::from_secs(5));
        self.machines[which].disk.crash(Crash::LoseAll);
        // Reference cycles keep the old sockets open after the runtime ends, so the node restarts at a new address.
        self.machines[which].address = free_address();
    }
}

/// The port of a node killed a moment ago may not be free yet.
async fn links(
    host: &Arc<dyn Host>,
    address: SocketAddr,
    me: &LocalNode,
    credentials: weft_tls::Credentials,
    tasks: &Tasks,
) -> Links {
    for _ in 0..200 {
        let given = weft_tls::Credentials {
            name: credentials.name.clone(),
            chain: credentials.chain.clone(),
            key: credentials.key.clone_key(),
            roots: credentials.roots.clone(),
        };
        match Links::start(host.clone(), LinkConfig::default(), address, me.clone(), given, tasks).await {
            Ok(links) => return links,
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
    panic!("{address} never became free");
}

fn member(name: &str, identity: &weft_storage::Identity, address: SocketAddr) -> Member {
    Member {
        id: identity.node,
        name: name.into(),
        zone: String::new(),
        generation: Generation(identity.generation.0),
        client_address: "127.0.0.1:1".into(),
        peer_address: address.to_string(),
        version: "test".into(),
        disk_full: false,
        replicas_fenced: 0,
        state: MemberState::Alive,
    }
}

fn block<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

/// Polls until `condition` holds.
fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < TIMEOUT, "timed out waiting for: {description}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

impl Node {
    /// Waits until the view satisfies `condition`.
    fn until(&self, description: &str, mut condition: impl FnMut(&ClusterView) -> bool) -> Arc<ClusterView> {
        block(async {
            let mut view = self.registry.view();
            let found = tokio::time::timeout(TIMEOUT, view.wait_for(|view| condition(view))).await;
            match found {
                Ok(found) => found.unwrap().clone(),
                Err(_) => {
                    panic!("timed out waiting for: {description}; the view is {:?}", self.registry.view().borrow())
                }
            }
        })
    }

    fn all_owned(&self) -> Arc<ClusterView> {
        self.until("an owner of each shard", |view| view.owners.len() == 4 && view.registry_leader.is_some())
    }

    fn create_topic(&self, name: &str) {
        let create = CreateTopic { name: name.into(), partitions: 2, event_bytes_max: 1000, ..CreateTopic::default() };
        let command = RegistryCommand { level: 1, command: Some(Command::CreateTopic(create)), id: 0 };
        let start = Instant::now();
        loop {
            match block(self.registry.propose(&Caller::anonymous(), command.clone(), TIMEOUT)) {
                Ok(_) => return,
                // A leader may have committed an earlier attempt and then died.
                Err(refused) if refused.code() == ErrorCode::TopicExists => return,
                Err(refused) if refused.code() == ErrorCode::OutcomeUnknown && start.elapsed() < TIMEOUT => {}
                Err(refused) => panic!("{refused:?}"),
            }
        }
    }

    fn has_topic(&self, name: &str) -> Arc<ClusterView> {
        self.until("the topic", |view| view.registry.topic("", name).is_some())
    }
}

fn bootstrapped(count: u32) -> Cluster {
    bootstrap_cluster(Cluster::new(count))
}

fn bootstrap_cluster(mut cluster: Cluster) -> Cluster {
    let count = cluster.config.bootstrap_expect;
    for _ in 0..count {
        cluster.add();
    }
    (0..count as usize).for_each(|which| cluster.start(which));
    for which in 0..count as usize {
        let node = cluster.node(which);
        block(async { tokio::time::timeout(TIMEOUT, node.registry.ready()).await }).expect("the node is ready");
        node.all_owned();
        // A leader needs only a majority, so it may not have contacted this node yet.
        let follows = |id| {
            node.replicas.group(id).is_some_and(|group| group.votes() && group.leadership().borrow().leader.is_some())
        };
        let groups = || (0..4).map(|shard| RaftGroup::of(ShardId(shard))).chain([RaftGroup::REGISTRY]);
        eventually("each replica of an initial node knows its leader", || groups().all(follows));
    }
    cluster
}

#[test]
fn single_node_bootstraps_and_survives_power_loss() {
    let mut cluster = bootstrapped(1);
    let before = cluster.node(0).all_owned();
    assert_eq!((before.registry.replication(), before.replicas_of(ShardId(0)).count()), (3, 1));
    cluster.node(0).create_topic("kept");
    let entry = weft_proto::internal::v1::RegistryEntry::default();
    let group = cluster.node(0).registry.group().unwrap();
    let start = Instant::now();
    let committed = block(group.propose::<RegistryOutcome>(weft_raft::Command::of(&entry))).unwrap();
    assert_eq!(committed.fsynced, [cluster.node(0).id], "after {:?}", start.elapsed());
    drop(group);
    cluster.kill(0);
    cluster.start(0);
    let after = cluster.node(0).has_topic("kept");
    assert_eq!(after.registry.cluster_id(), before.registry.cluster_id());
    let newer = |view: &ClusterView| view.owners.values().all(|owner| owner.node == view.me);
    cluster.node(0).until("all shards owned here again", newer);
    block(cluster.node(0).registry.read(TIMEOUT)).unwrap();
}

#[test]
fn dead_leader_is_replaced_before_election_timeout() {
    let mut cluster = Cluster::new(3);
    cluster.config.shard_election = TIMEOUT;
    let mut cluster = bootstrap_cluster(cluster);
    let view = cluster.node(0).all_owned();
    assert_eq!(view.registry.registry_members().count(), 3);
    assert_eq!(view.registry.shards().filter(|row| row.replicas.len() == 3).count(), 4);
    cluster.node(1).create_topic("before");
    (0..3).for_each(|which| drop(cluster.node(which).has_topic("before")));

    let leader = cluster.node(0).all_owned().registry_leader.unwrap();
    let victim = cluster.which(leader);
    let led: Vec<ShardId> = cluster
        .node(victim)
        .replicas
        .context
        .groups
        .all()
        .iter()
        .filter(|g| g.leadership().borrow().acting)
        .filter_map(|g| g.id().shard())
        .collect();
    cluster.kill(victim);
    let killed = Instant::now();
    let survivor = (0..3).find(|which| *which != victim).unwrap();
    cluster.node(survivor).create_topic("after");
    let registry_back = killed.elapsed();
    let elected = |view: &ClusterView| view.owners.values().all(|owner| owner.node != leader);
    cluster.node(survivor).until("new owners", elected);
    let shards_back = killed.elapsed();
    println!("registry back after {registry_back:?}, {} shards after {shards_back:?}", led.len());
    assert!(shards_back < TIMEOUT / 2, "Raft's own timeout is {TIMEOUT:?} at least, and {shards_back:?} passed");

    cluster.start(victim);
    cluster.node(victim).has_topic("after");
    let there = |view: &ClusterView| view.registry_leader.is_some() && view.owners.len() == 4;
    cluster.node(victim).until("owners as the restarted node sees them", there);
    let read: Arc<State> = block(cluster.node(victim).registry.read(TIMEOUT)).unwrap();
    assert!(read.topic("", "before").is_some());
}

#[test]
fn a_fourth_node_joins_and_follows_and_a_drained_one_leads_nothing() {
    let mut cluster = bootstrapped(3);
    let fourth = cluster.add();
    cluster.start(fourth);
    block(async { tokio::time::timeout(TIMEOUT, cluster.node(fourth).registry.ready()).await }).expect("it joins");
    cluster.node(0).create_topic("followed");
    let view = cluster.node(fourth).has_topic("followed");
    assert_eq!(view.registry.registry_members().count(), 3, "the fourth node is not a voter");
    assert!(cluster.node(fourth).replicas.group(RaftGroup::REGISTRY).is_none());
    let moved = |view: &ClusterView| {
        let rows = || view.registry.shards();
        rows().all(|row| row.target.is_empty()) && rows().any(|row| row.replicas.iter().any(|r| r.node == view.me.0))
    };
    cluster.node(fourth).until("replicas on the new node", moved);
    // A transfer to the node that is in flight during the drain would complete after it.
    let is_balanced = |view: &ClusterView| {
        let owner = |shard| view.owners.get(&ShardId(shard)).map(|owner| owner.node.0);
        view.registry.shards().all(|row| owner(row.shard) == Some(row.preferred))
    };
    cluster.node(fourth).until("each shard at the node that should lead it", is_balanced);

    let drained = cluster.node(0);
    drained.runtime.as_ref().unwrap().block_on(drained.replicas.drain(Duration::from_secs(10)));
    let leads = drained.replicas.context.groups.all().into_iter().filter(|g| g.leadership().borrow().acting);
    assert_eq!(leads.count(), 0);
    let id = drained.id;
    cluster.node(1).until("other owners", |view| view.owners.values().all(|owner| owner.node != id));
    drained.runtime.as_ref().unwrap().block_on(async {
        drained.replicas.stop().await;
        drained.storage.close().await;
    });
}

#[test]
fn voter_that_missed_purged_entries_gets_snapshot() {
    catches_up_by_a_snapshot(bootstrapped(3));
}

#[test]
fn purges_log_by_bytes_while_voter_is_down() {
    let mut cluster = Cluster::new(3);
    (cluster.config.entries_kept, cluster.config.bytes_kept) = (1_000, ByteSize::b(100));
    catches_up_by_a_snapshot(bootstrap_cluster(cluster));
}

fn catches_up_by_a_snapshot(mut cluster: Cluster) {
    let leader = cluster.node(0).all_owned().registry_leader.unwrap();
    let away = (0..3).find(|which| cluster.node(*which).id != leader).unwrap();
    cluster.kill(away);
    let at = cluster.which(leader);
    (0..150).for_each(|i| cluster.node(at).create_topic(&format!("t{i}")));
    let purged = |node: &Node| {
        let log = || node.storage.log(RaftGroup::REGISTRY).unwrap().state();
        eventually("a purge", || log().purged.is_some_and(|purged| purged.index >= 60));
    };
    purged(cluster.node(at));
    cluster.start(away);
    cluster.node(away).has_topic("t149");
    // Readers see the snapshot's state first: its log is purged when the state is durable.
    purged(cluster.node(away));
    cluster.node(at).create_topic("last");
    cluster.node(away).has_topic("last");
    let metrics = |which: usize| cluster.node(which).replicas.metrics().clone();
    assert!(metrics(away).snapshots_installed.get() > 0 && metrics(at).snapshots_sent.get() > 0);
    cluster.kill(away);
    cluster.start(away);
    cluster.node(away).has_topic("last");
}

#[test]
fn only_a_leader_that_a_replica_can_name_keeps_it_from_voting() {
    let mut cluster = Cluster::new(3);
    cluster.config.shard_election = TIMEOUT;
    let cluster = bootstrap_cluster(cluster);
    // Only the test sends Raft messages. The other nodes stay up, because a dead leader's lease binds no voter.
    for which in 1..3 {
        block(cluster.node(which).replicas.group(RaftGroup::of(ShardId(0))).unwrap().stop());
    }
    let node = cluster.node(0);
    let group = node.replicas.group(RaftGroup::of(ShardId(0))).unwrap();
    let (other, other_node) = group.voters().into_iter().find(|(_, on)| *on != node.id).unwrap();
    let send = |request| {
        let to = group.replica().0;
        let group = group.id().0;
        let request = Some(request);
        let request = wire::RaftRequest { group, from: other, to, request, ..Default::default() };
        let answer = block(node.replicas.request(other_node, request.encode_to_vec().into())).unwrap().concat();
        wire::RaftResponse::decode(answer.as_slice()).unwrap().response.unwrap()
    };
    let grants_under = |leader, term| {
        let vote = Some(wire::Vote { term, voted_for: Some(leader), committed: true });
        send(wire::raft_request::Request::Append(wire::AppendRequest { vote, ..wire::AppendRequest::default() }));
        let named = (leader == other).then_some(other_node);
        let mut leadership = group.leadership();
        let following = leadership.wait_for(|now| (now.epoch.0, now.leader) == (term, named));
        block(async { tokio::time::timeout(TIMEOUT, following).await.map(drop) }).expect("it follows");
        let vote = Some(wire::Vote { term: term + 1, voted_for: Some(other), committed: false });
        let last_log_id = Some(wire::LogId { term, index: 1_000 });
        match send(wire::raft_request::Request::Vote(wire::VoteRequest {
            vote,
            last_log_id,
            leadership_transfer: false,
        })) {
            wire::raft_response::Response::Vote(answer) => answer.granted,
            other => panic!("{other:?}"),
        }
    };
    assert!(!grants_under(other, 100));
    assert!(grants_under(77, 200), "its death would go unnoticed here");
}

#[test]
fn a_snapshot_that_raft_refuses_leaves_the_state_as_it_was() {
    let cluster = bootstrapped(1);
    let node = cluster.node(0);
    let group = node.registry.group().unwrap();
    let at = LogPosition { term: 999, index: 100_000 };
    let mut state = State::clone(&node.registry.state());
    state.apply_raft_entry(at);
    let snapshot = wire::SnapshotRequest {
        // From a stale leader.
        vote: Some(wire::Vote { term: 0, voted_for: Some(7), committed: true }),
        meta: Some(wire::SnapshotMeta {
            last_log_id: Some(wire::LogId { term: at.term, index: at.index }),
            last_membership: Some(wire::StoredMembership::default()),
        }),
        manifest: state.to_proto().encode_to_vec().into(),
    };
    let request = wire::raft_request::Request::Snapshot(snapshot);
    let request =
        wire::RaftRequest { group: 0, from: 7, to: group.replica().0, request: Some(request), ..Default::default() };
    let answer = block(node.replicas.request(NodeId(7), request.encode_to_vec().into())).unwrap().concat();
    match wire::RaftResponse::decode(answer.as_slice()).unwrap().response {
        Some(wire::raft_response::Response::Snapshot(refusal)) => assert!(refusal.vote.unwrap().term > 0),
        other => panic!("{other:?}"),
    }
    node.create_topic("after");
    assert!(node.has_topic("after").registry.applied() < Some(at));
    assert_eq!(node.replicas.metrics().snapshots_installed.get(), 0);
}

#[test]
fn a_replica_that_stops_refuses_its_peers_after_it_has_answered_them() {
    let cluster = bootstrapped(1);
    let group = cluster.node(0).registry.group().unwrap();
    let served = testing::serve_slowly(&group).expect("it runs");
    let mut stop = std::pin::pin!(group.stop());
    block(async {
        assert!(futures::poll!(stop.as_mut()).is_pending(), "a request is being served");
        assert!(testing::serve_slowly(&group).is_none(), "another one is refused");
        assert!(testing::answers(&group).await, "its core still answers");
        drop(served);
        stop.await;
    });
}

#[test]
fn a_replica_that_fails_while_it_runs_is_fenced() {
    let cluster = bootstrapped(1);
    let node = cluster.node(0);
    assert!(node.replicas.context.groups.all_fenced().is_empty());
    let group = node.registry.group().unwrap();
    block(testing::fail(&group));
    let start = Instant::now();
    while !node.replicas.context.groups.all_fenced().contains_key(&RaftGroup::REGISTRY) {
        assert!(start.elapsed() < TIMEOUT, "never fenced");
        std::thread::sleep(Duration::from_millis(5));
    }
    assert_eq!(node.replicas.metrics().fenced_groups.get(), 1);
    assert!(matches!(
        block(group.propose::<RegistryOutcome>(weft_raft::Command::of(&()))),
        Err(ProposeError::Stopped(_))
    ));
}
