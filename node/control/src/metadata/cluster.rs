//! The admin API for cluster operations. `weft_cluster_registry::operate` makes the decisions.

use std::sync::Arc;

use futures::Stream;
use futures::future::join_all;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{Epoch, Millis, NodeId, RaftGroup, ShardId};
use weft_cluster_control::decisions::{DecisionQuery, EventAddress};
pub use weft_cluster_control::health::ClusterLoad;
use weft_cluster_control::planner;
use weft_cluster_registry::access::{self, MetadataScope, Resource};
use weft_cluster_registry::operate::{self, Leader};
use weft_cluster_registry::registry::names::ALL_NAMESPACES;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::durable::BLOCKED_QUEUE_PREFIX;
use weft_host::BoxFuture;
use weft_proto::internal::v1::change_placement::Change;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{
    ChangePlacement, DrainNode, PinReplica, PreferLeader, RemoveNode, ReplicaPin, ScrubRequest, SetFeatureLevel,
};
use weft_proto::v1::{self, ErrorCode, Permission};
use weft_replicas::ReplicaManager;

use super::member_watch::MemberWatch;
use super::quorum::{with_working_leaders, without_minority_leaders};
use super::topics::TopicAdmin;
use super::traffic::TrafficAdmin;
use super::{MetadataStore, unexpected};

/// Maximum number of attempts to plan, in case the shard table changes concurrently.
const PLANS_MAX: usize = 5;

/// The node operations that [`ClusterAdmin`] needs besides the registry.
pub trait ClusterBackend: Send + Sync + 'static {
    /// Returns the nodes that this node has had no link to for some time, with the reasons.
    fn missing_links(&self) -> Vec<(NodeId, String)>;
    /// Returns a shard's leader according to this node's replica.
    fn leader_of(&self, shard: ShardId) -> Leader;
    /// Returns the sizes and traffic that the nodes have reported.
    fn loads(&self) -> ClusterLoad;
    /// Returns the time by this node's clock.
    fn now(&self) -> Millis;
    /// Transfers a shard's leadership and returns the new epoch.
    fn transfer<'a>(
        &'a self,
        caller: &'a Caller,
        shard: ShardId,
        to: NodeId,
    ) -> BoxFuture<'a, Result<Epoch, v1::Error>>;
    /// Starts or inspects a node's scrub.
    fn scrub(&self, node: NodeId, request: ScrubRequest) -> BoxFuture<'_, Result<v1::NodeScrub, v1::Error>>;
    /// Returns the decisions of all nodes that match `request`.
    fn explain<'a>(
        &'a self,
        view: &'a ClusterView,
        request: &'a v1::ListDecisionsRequest,
    ) -> BoxFuture<'a, Result<v1::ListDecisionsResponse, v1::Error>>;
}

impl ClusterBackend for ReplicaManager {
    fn now(&self) -> Millis {
        ReplicaManager::now(self)
    }

    fn scrub(&self, node: NodeId, request: ScrubRequest) -> BoxFuture<'_, Result<v1::NodeScrub, v1::Error>> {
        ReplicaManager::scrub(self, node, request)
    }

    fn loads(&self) -> ClusterLoad {
        ReplicaManager::loads(self)
    }

    fn missing_links(&self) -> Vec<(NodeId, String)> {
        ReplicaManager::missing_links(self)
    }

    fn leader_of(&self, shard: ShardId) -> Leader {
        ReplicaManager::leader_of(self, shard)
    }

    fn transfer<'a>(
        &'a self,
        caller: &'a Caller,
        shard: ShardId,
        to: NodeId,
    ) -> BoxFuture<'a, Result<Epoch, v1::Error>> {
        Box::pin(ReplicaManager::transfer(self, caller, RaftGroup::of(shard), to))
    }

    fn explain<'a>(
        &'a self,
        view: &'a ClusterView,
        request: &'a v1::ListDecisionsRequest,
    ) -> BoxFuture<'a, Result<v1::ListDecisionsResponse, v1::Error>> {
        Box::pin(ReplicaManager::explain(self, view, request))
    }
}

/// Manages nodes and shards. Cheap to clone.
#[derive(Clone)]
pub struct ClusterAdmin {
    store: MetadataStore,
    backend: Arc<dyn ClusterBackend>,
    topics: TopicAdmin,
    traffic: Option<TrafficAdmin>,
}

impl ClusterAdmin {
    /// Creates the API. `topics` is used to explain the state of individual events.
    pub fn new(store: MetadataStore, backend: Arc<dyn ClusterBackend>, topics: TopicAdmin) -> ClusterAdmin {
        ClusterAdmin { store, backend, topics, traffic: None }
    }

    /// Adds ejections, failures and open circuits to the explanations of services.
    pub fn with_traffic(self, traffic: TrafficAdmin) -> ClusterAdmin {
        ClusterAdmin { traffic: Some(traffic), ..self }
    }

    /// Returns this node's view of the cluster.
    ///
    /// # Errors
    /// `NOT_READY` if the node has not caught up with its cluster. Clients then try another node.
    pub fn view(&self) -> Result<Arc<ClusterView>, v1::Error> {
        self.store.settled()?;
        Ok(self.store.view())
    }

    /// Like `view`, but also succeeds while the cluster waits for its migration, which an operator may have to unblock.
    ///
    /// # Errors
    /// As for `view`.
    pub fn membership_view(&self) -> Result<Arc<ClusterView>, v1::Error> {
        let view = self.store.view();
        if view.settled() && operate::needs_migration(&view.registry) { Ok(view) } else { self.view() }
    }

    /// Returns this node's view of the cluster, even if it has not caught up.
    pub fn current_view(&self) -> Arc<ClusterView> {
        self.store.view()
    }

    /// Returns the cluster's nodes. Only shards that can accept writes count as owned.
    pub fn current_members(&self) -> Vec<v1::Member> {
        operate::members(&with_working_leaders(self.store.view()))
    }

    /// Returns the cluster's status. Its texts can name any topic or service, so they need a role in all namespaces.
    ///
    /// # Errors
    /// As for `view`.
    pub fn status(&self, caller: &Caller) -> Result<v1::ClusterStatus, v1::Error> {
        let view = self.membership_view()?;
        let mut status = self.current_status();
        if access::metadata_scope(&view, caller) == Ok(MetadataScope::Everything) {
            return Ok(status);
        }
        if !status.healthy {
            status.problems = vec!["the cluster has problems; listing them needs a role with `--in '*'`".to_owned()];
        }
        status.warnings.clear();
        status.blocked_queues.clear();
        status.mirrors.clear();
        Ok(status)
    }

    /// Returns the cluster's status, even if this node has not caught up.
    pub fn current_status(&self) -> v1::ClusterStatus {
        let view = self.store.view();
        let mut status = operate::summary(&view, &self.backend.missing_links(), &|shard| self.backend.leader_of(shard));
        for stall in self.topics.stalls() {
            // The cluster's health gates rolling upgrades, which the outage of one service must not stop.
            match stall.starts_with(BLOCKED_QUEUE_PREFIX) {
                true => status.blocked_queues.push(stall),
                false => status.problems.push(stall),
            }
        }
        if let Some(topic) = view.registry.topics_all().find(|topic| topic.is_restoring) {
            status.warnings.push(format!(
                "the restore of topic {}/{} has not finished; if it was interrupted, repeat `weft backup restore`",
                topic.namespace, topic.name
            ));
        }
        weft_cluster_control::mirrors::complete(&mut status, self.backend.now());
        status.healthy = status.problems.is_empty();
        status
    }

    /// Reports whether the cluster would keep accepting writes if the named node stopped now.
    ///
    /// # Errors
    /// As for `view`, and `NOT_FOUND` for an unknown node.
    pub fn check_stop(&self, name: &str) -> Result<v1::CheckNodeStopResponse, v1::Error> {
        let view = self.view()?;
        // An isolated node takes the others for down, and would call them safe to stop.
        view.check_not_isolated()?;
        Ok(operate::check_stop(&view, operate::named(&view, name)?))
    }

    /// Starts a scrub on the named node, or on all. A node that does not respond has an error in its entry.
    ///
    /// # Errors
    /// As for `scrubs`, and `PERMISSION_DENIED` unless the caller administers the cluster.
    pub fn start_scrub<'a>(
        &'a self,
        caller: &'a Caller,
        request: &'a v1::StartScrubRequest,
    ) -> BoxFuture<'a, Result<Vec<v1::NodeScrub>, v1::Error>> {
        Box::pin(async move {
            self.store.check(caller, Permission::Admin, Resource::Cluster)?;
            let start = ScrubRequest { starts: true, bytes_per_second: request.bytes_per_second };
            let started = self.request_scrubs(&request.node, start).await;
            let object =
                || if request.node.is_empty() { "all nodes".to_owned() } else { format!("node {}", request.node) };
            self.store.audit.record(caller, "start scrub", object, started.as_ref().err());
            started
        })
    }

    /// Returns the scrubs of the named node, or of all if `name` is empty.
    ///
    /// # Errors
    /// As for `view` and `operate::scrub_targets`.
    pub fn scrubs<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Vec<v1::NodeScrub>, v1::Error>> {
        Box::pin(self.request_scrubs(name, ScrubRequest::default()))
    }

    async fn request_scrubs(&self, name: &str, request: ScrubRequest) -> Result<Vec<v1::NodeScrub>, v1::Error> {
        let view = self.view()?;
        let nodes = operate::scrub_targets(&view, name)?;
        let responses = join_all(nodes.iter().map(|node| self.backend.scrub(*node, request))).await;
        let scrubs = nodes.into_iter().zip(responses).map(|(node, response)| {
            let scrub = response.unwrap_or_else(|error| v1::NodeScrub { error: error.message, ..Default::default() });
            v1::NodeScrub { node: view.name_of(node), ..scrub }
        });
        Ok(scrubs.collect())
    }

    /// Returns the live nodes' decisions about a subject. For an event, also returns its state in each consumer group.
    ///
    /// # Errors
    /// As for `view`. `INVALID_ARGUMENT`, `NOT_FOUND` or `UNKNOWN_TOPIC` if the subject is ambiguous or does not exist.
    pub fn explain<'a>(
        &'a self,
        caller: &'a Caller,
        request: &'a v1::ListDecisionsRequest,
    ) -> BoxFuture<'a, Result<v1::ListDecisionsResponse, v1::Error>> {
        Box::pin(async move {
            let view = self.view()?;
            let query = DecisionQuery::read(&view, &request.namespace, &request.about);
            let namespace = match &query {
                // A node's decisions name the instances of all services, and a trace can pass through any.
                Ok(DecisionQuery::Node(_) | DecisionQuery::Call(_)) => ALL_NAMESPACES,
                _ => &request.namespace,
            };
            self.store.check_namespace(caller, namespace)?;

            let view = match query {
                Ok(DecisionQuery::Node(_)) => with_working_leaders(view),
                _ => without_minority_leaders(view),
            };
            let service_states = async {
                match (&self.traffic, query) {
                    (Some(traffic), Ok(DecisionQuery::Service { namespace, name })) => {
                        traffic.states(caller, namespace, name).await
                    }
                    _ => Vec::new(),
                }
            };
            let (response, service_states) = tokio::join!(self.backend.explain(&view, request), service_states);
            let mut response = response?;
            response.now.extend(service_states);
            if let Some(event) = EventAddress::read(&request.about) {
                let name = event.topic.to_owned();
                let namespace = request.namespace.clone();
                let topic = self.topics.describe(caller, v1::DescribeTopicRequest { name, namespace }).await?;
                response.now = [event.describe(&topic), response.now].concat();
            }
            Ok(response)
        })
    }

    /// Streams the live members, initially and after each change, and ends with an error if the caller loses access.
    ///
    /// Nothing is sent until the node has caught up, because a list of only this node would make clients forget the others.
    ///
    /// A node without a majority ends the stream with `NOT_READY` after a grace period. Until then it lists the unreachable members too,
    /// or, without `fails_over`, sends nothing. It still accepts new streams, because no other node may be available, and service calls
    /// need no quorum.
    pub fn live_members(
        &self,
        caller: Caller,
        request: v1::WatchMembersRequest,
    ) -> impl Stream<Item = Result<Vec<v1::Member>, v1::Error>> + Send + use<> {
        MemberWatch::new(self.store.clone(), caller, request).into_stream()
    }

    /// Returns the addresses of the cluster to which this one redirects its clients, if the caller may know nodes' addresses.
    pub fn redirect_addresses(&self, caller: &Caller) -> Vec<String> {
        let view = self.store.view();
        match (view.registry.redirect(), access::metadata_scope(&view, caller)) {
            (Some(redirect), Ok(scope)) if scope >= MetadataScope::OwnTopics => redirect.client_addresses.clone(),
            _ => Vec::new(),
        }
    }

    /// Transfers a shard's leadership to a node that has a replica, and makes that node the preferred leader.
    ///
    /// # Errors
    /// As for `operate::may_transfer` and `ReplicaManager::transfer`.
    pub fn transfer<'a>(
        &'a self,
        caller: &'a Caller,
        shard: ShardId,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Epoch, v1::Error>> {
        Box::pin(async move {
            let view = self.view()?;
            let node = operate::may_transfer(&view, shard, name)?;
            // Set the preference first, because the current leader would take the shard back from a node that is not
            // preferred.
            self.store.change(caller, Command::PreferLeader(PreferLeader { shard: shard.0, node: node.0 })).await?;
            match self.store.view().owner_of_shard(shard).filter(|owner| owner.node == node) {
                Some(owner) => Ok(owner.epoch),
                None => self.backend.transfer(caller, shard, node).await,
            }
        })
    }

    /// Starts draining a node, or stops if `undo` is set. Returns warnings about the redundancy that the cluster loses.
    ///
    /// # Errors
    /// As for `operate::may_drain`.
    pub fn drain<'a>(
        &'a self,
        caller: &'a Caller,
        name: &'a str,
        undo: bool,
        successor: String,
    ) -> BoxFuture<'a, Result<Vec<String>, v1::Error>> {
        Box::pin(async move {
            let view = self.view()?;
            let NodeId(id) = if undo { operate::named(&view, name)? } else { operate::may_drain(&view, name)? };
            let is_replaced = !successor.is_empty();
            self.store.change(caller, Command::DrainNode(DrainNode { id, undo, successor })).await?;
            Ok(if undo || is_replaced { Vec::new() } else { operate::losses(&self.store.view()) })
        })
    }

    /// Removes a node from the cluster.
    ///
    /// # Errors
    /// As for `operate::may_remove`.
    pub fn remove<'a>(&'a self, caller: &'a Caller, name: &'a str) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(async move {
            let view = self.membership_view()?;
            let NodeId(id) = operate::may_remove(&view, name)?;
            let reason = format!("asked for by {caller}");
            self.store.change(caller, Command::RemoveNode(RemoveNode { id, reason })).await.map(drop)
        })
    }

    /// Lists the shards with their sizes and traffic.
    ///
    /// # Errors
    /// As for `view`.
    pub fn shards(&self) -> Result<Vec<v1::Shard>, v1::Error> {
        let view = self.view()?;
        let shards = self.backend.loads().of_shards(view.registry.shards_total()).into_iter().map(|load| v1::Shard {
            bytes: load.bytes,
            bytes_per_second: load.bytes_per_second,
            ..operate::shard(&view, ShardId(load.shard))
        });
        Ok(shards.collect())
    }

    /// Requests the move of one replica.
    ///
    /// # Errors
    /// `NOT_FOUND` for an unknown shard or node, and `FAILED_PRECONDITION` if the nodes or their zones do not allow the move.
    pub fn move_replica<'a>(
        &'a self,
        caller: &'a Caller,
        request: &'a v1::MoveReplicaRequest,
    ) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(async move {
            let view = self.view()?;
            let NodeId(replaces) = operate::named(&view, &request.from_node)?;
            let NodeId(node) = operate::named(&view, &request.to_node)?;
            let change =
                Some(Change::Pin(PinReplica { shard: request.shard, pin: Some(ReplicaPin { node, replaces }) }));
            self.store.change(caller, Command::ChangePlacement(ChangePlacement { change })).await.map(drop)
        })
    }

    /// Changes the settings that are set, and returns all.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` for a value out of range.
    pub fn configure_placement<'a>(
        &'a self,
        caller: &'a Caller,
        settings: v1::PlacementSettings,
    ) -> BoxFuture<'a, Result<v1::PlacementSettings, v1::Error>> {
        Box::pin(async move {
            let change = Some(Change::Settings(settings));
            self.store.change(caller, Command::ChangePlacement(ChangePlacement { change })).await?;
            Ok(self.store.view().registry.placement_settings())
        })
    }

    /// Balances the shard leaders, and starts a rebalance of the replicas. Returns the number of leaders that change.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` if the shard table changed during each of 5 attempts.
    pub fn rebalance<'a>(&'a self, caller: &'a Caller) -> BoxFuture<'a, Result<usize, v1::Error>> {
        Box::pin(async move {
            let mut refused = None;
            for _ in 0..PLANS_MAX {
                let view = self.view()?;
                let (Some(plan), moved) = planner::rebalance(&view, &self.backend.loads()) else { return Ok(0) };
                match self.store.change(caller, plan).await {
                    Ok(_) => return Ok(moved),
                    Err(error) if error.code() == ErrorCode::FailedPrecondition => refused = Some(error),
                    Err(error) => return Err(error),
                }
            }
            Err(refused.unwrap_or_else(unexpected))
        })
    }

    /// Finalizes an upgrade by raising the feature level to the highest that all nodes support. Returns that level.
    ///
    /// # Errors
    /// As for `operate::next_level` and `State::check_ports_are_declared`.
    pub fn finalize<'a>(&'a self, caller: &'a Caller) -> BoxFuture<'a, Result<u32, v1::Error>> {
        Box::pin(async move {
            let registry = self.membership_view()?.registry.clone();
            let Some(level) = operate::next_level(&registry)? else { return Ok(registry.level()) };
            registry.check_ports_are_declared()?;
            self.store.change(caller, Command::SetFeatureLevel(SetFeatureLevel { level })).await?;
            Ok(level)
        })
    }
}
