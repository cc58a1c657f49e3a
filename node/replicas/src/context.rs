//! State shared by bootstrap, failover and reconciliation.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{Generation, NodeId, ShardId};
use weft_cluster_control::health::HealthInbox;
use weft_cluster_registry::registry::{State, start_of};
use weft_cluster_registry::view::{ClusterView, Member};

use tokio::sync::{Notify, Semaphore, watch};
use weft_host::{Host, Tasks};
use weft_link::Links;
use weft_proto::internal::v1::NodeRecord;
use weft_proto::internal::v1::control_request::Request;
use weft_proto::internal::v1::control_response::Response;
use weft_proto::v1;
use weft_proto::v1::ErrorCode;
use weft_raft::RaftGroups;
use weft_registry::RegistryHandle;
use weft_registry::owners::ShardOwners;
use weft_storage::Storage;
use weft_telemetry::decisions::DecisionLog;

use super::machines::NodeMachines;
use super::stalled_disks::{RecentStalls, is_stalled};
use super::{RaftConfig, ReplicaParts};

/// The maximum number of concurrent transfers away from this node. Each blocks its group's proposals, and all share the
/// journals.
const TRANSFERS_MAX: usize = 8;

/// The node-wide handles and state of this crate.
pub(super) struct Context {
    pub(super) host: Arc<dyn Host>,
    pub(super) tasks: Tasks,
    pub(super) storage: Storage,
    pub(super) links: Links,
    pub(super) groups: RaftGroups,
    pub(super) machines: Arc<NodeMachines>,
    pub(super) me: NodeId,
    /// This node, as the registry should know it.
    pub(super) record: NodeRecord,
    pub(super) seeds: Vec<String>,
    pub(super) members: watch::Receiver<Arc<BTreeMap<NodeId, Member>>>,
    pub(super) config: RaftConfig,
    pub(super) registry: RegistryHandle,
    pub(super) owners: ShardOwners,
    /// The nodes' health reports, including this node's.
    pub(super) health: Mutex<HealthInbox>,
    /// Signals the first report of a node that has come up, for which the planner may be waiting.
    pub(super) first_reports: Notify,
    /// The planner's progress, while this node leads the registry.
    pub(super) moves: watch::Sender<Option<v1::MoveProgress>>,
    /// The IDs of this node's replicas that have been scrubbed since their shards began to shrink.
    pub(super) verified: Mutex<BTreeMap<ShardId, u64>>,
    /// The log of decisions that `weft why` reads.
    pub(super) decisions: DecisionLog,
    /// Set during a graceful shutdown. Stops balancing, because this node is transferring its leaderships away.
    pub(super) draining: watch::Sender<bool>,
    /// Limits concurrent leadership transfers to `TRANSFERS_MAX`.
    pub(super) transfers: Semaphore,
    /// The nodes whose disks have recently stalled.
    pub(super) stalls: RecentStalls,
}

impl Context {
    /// Creates the context without starting any replica.
    pub(super) fn new(parts: ReplicaParts) -> Context {
        let me = NodeId(parts.me.id);
        let generation = Generation(parts.me.generation);
        let enforces = parts.enforces_access;
        let audit_topic = parts.audit_topic;
        let registry =
            RegistryHandle::new(parts.links.clone(), parts.storage.clone(), me, generation, enforces, audit_topic);
        let machines =
            NodeMachines::new(registry.clone(), parts.storage.clone(), parts.host.clone(), parts.config.clone());
        let machines = Arc::new(machines);
        let groups = RaftGroups::new(weft_raft::RaftDependencies {
            host: parts.host.clone(),
            tasks: parts.tasks.clone(),
            storage: parts.storage.clone(),
            links: parts.links.clone(),
            me,
            machines: machines.clone(),
        });
        Context {
            host: parts.host,
            tasks: parts.tasks,
            storage: parts.storage,
            links: parts.links,
            groups,
            machines,
            me,
            record: NodeRecord { registry_replica_id: 0, ..parts.me },
            seeds: parts.seeds,
            members: parts.members,
            config: parts.config,
            registry,
            owners: ShardOwners::default(),
            health: Mutex::default(),
            first_reports: Notify::new(),
            moves: watch::Sender::default(),
            verified: Mutex::default(),
            decisions: parts.decisions,
            draining: watch::Sender::default(),
            transfers: Semaphore::new(TRANSFERS_MAX),
            stalls: RecentStalls::default(),
        }
    }

    /// Whether a node may receive a leadership: it is up, its disk is not stalled, and it has not announced its shutdown.
    pub(super) fn may_lead(&self, view: &ClusterView, node: NodeId) -> bool {
        let stops = node == self.me && *self.draining.borrow();
        view.usable(node) && !is_stalled(view, node) && !view.is_stopping(node) && !stops
    }

    /// Passes the starts and addresses that the registry records to the links.
    pub(super) fn sync_starts(&self, state: &State) {
        let others = || state.nodes().filter(|node| node.id != self.me.0);
        self.links.adopt_starts(others().map(|node| (NodeId(node.id), start_of(node))));
        let members = others().filter_map(|node| Some((node.peer_address.parse().ok()?, node.name.clone())));
        self.links.set_members(members.collect());
    }

    /// The display name of a node.
    pub(super) fn name_of(&self, node: NodeId) -> String {
        self.registry.view().borrow().name_of(node)
    }

    /// Sends a control request to a peer. Link failures become `NOT_READY`.
    pub(super) async fn request(&self, to: NodeId, request: Request, timeout: Duration) -> Result<Response, v1::Error> {
        let answer = self.links.control_request(to, request, timeout).await;
        match answer.map_err(|lost| error(ErrorCode::NotReady, lost.to_string()))? {
            Some(Response::Error(refusal)) => Err(refusal),
            Some(response) => Ok(response),
            None => Err(error(ErrorCode::Internal, "cannot decode the peer's response")),
        }
    }
}
