//! What operators ask of the cluster, in no protocol. `cluster::operate` decides.

use std::sync::Arc;

use futures::Stream;
use futures::stream;
use tokio::sync::watch;
use weft_cluster::access;
use weft_cluster::caller::Caller;
use weft_cluster::decisions::EventPlace;
use weft_cluster::ids::{Epoch, NodeId, RaftGroup, ShardId};
use weft_cluster::operate::{self, Leader};
use weft_cluster::view::ClusterView;
use weft_host::BoxFuture;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{DrainNode, PreferLeader, RemoveNode, SetFeatureLevel};
use weft_proto::v1::{self, ErrorCode};
use weft_replicas::ReplicaManager;

use super::topics::TopicAdmin;
use super::{MetadataStore, unexpected};

/// A plan for an older version of the shard table is made anew so often.
const PLANS_MAX: usize = 5;

/// What is needed of the node beside the registry.
pub trait ClusterBackend: Send + Sync + 'static {
    /// Nodes that this one has had no link with for a while, and why.
    fn missing_links(&self) -> Vec<(NodeId, String)>;
    /// What this node's replica of a shard knows of its leader.
    fn leader_of(&self, shard: ShardId) -> Leader;
    /// Moves a shard's leadership.
    fn transfer<'a>(
        &'a self,
        caller: &'a Caller,
        shard: ShardId,
        to: NodeId,
    ) -> BoxFuture<'a, Result<Epoch, v1::Error>>;
    /// Why something is as it is.
    fn explain<'a>(
        &'a self,
        request: &'a v1::ListDecisionsRequest,
    ) -> BoxFuture<'a, Result<v1::ListDecisionsResponse, v1::Error>>;
}

impl ClusterBackend for ReplicaManager {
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
        request: &'a v1::ListDecisionsRequest,
    ) -> BoxFuture<'a, Result<v1::ListDecisionsResponse, v1::Error>> {
        Box::pin(ReplicaManager::explain(self, request))
    }
}

/// Nodes, shards, and what operators do with them. Cheap to clone.
#[derive(Clone)]
pub struct ClusterAdmin {
    catalogue: MetadataStore,
    backend: Arc<dyn ClusterBackend>,
    topics: TopicAdmin,
}

impl ClusterAdmin {
    /// Of this node. `topics`: say what has become of events.
    pub fn new(catalogue: MetadataStore, backend: Arc<dyn ClusterBackend>, topics: TopicAdmin) -> ClusterAdmin {
        ClusterAdmin { catalogue, backend, topics }
    }

    /// What this node knows, once it knows its cluster.
    ///
    /// # Errors
    /// `NOT_READY`: it does not yet. Its client goes on to another one.
    pub fn view(&self) -> Result<Arc<ClusterView>, v1::Error> {
        self.catalogue.settled()?;
        Ok(self.catalogue.view())
    }

    /// What this node knows, however little.
    pub fn present(&self) -> Arc<ClusterView> {
        self.catalogue.view()
    }

    /// How the cluster is.
    ///
    /// # Errors
    /// As of `view`.
    pub fn status(&self) -> Result<v1::ClusterStatus, v1::Error> {
        let view = self.view()?;
        Ok(operate::summary(&view, &self.backend.missing_links(), &|shard| self.backend.leader_of(shard)))
    }

    /// Why something is as it is: what the live nodes have decided about it, and of an event what groups have made of it.
    ///
    /// # Errors
    /// As of `view`; `INVALID_ARGUMENT`, `NOT_FOUND` or `UNKNOWN_TOPIC`: it is not clear what is meant, or there is none.
    pub async fn explain(
        &self,
        caller: &Caller,
        request: &v1::ListDecisionsRequest,
    ) -> Result<v1::ListDecisionsResponse, v1::Error> {
        self.view()?;
        let mut told = self.backend.explain(request).await?;
        if let Some(event) = EventPlace::read(&request.about) {
            let (name, namespace) = (event.topic.to_owned(), request.namespace.clone());
            let topic = self.topics.describe(caller, v1::DescribeTopicRequest { name, namespace }).await?;
            told.now = [event.now(&topic), told.now].concat();
        }
        Ok(told)
    }

    /// The live members at once, or as soon as this node knows them, then at each change of them. A list of nobody but this
    /// node would have clients forget the others. It ends when the caller may not look any more.
    pub fn live_members(&self, caller: Caller) -> impl Stream<Item = Vec<v1::Member>> + Send + use<> {
        let mut views = self.catalogue.views();
        views.mark_changed();
        let cluster = self.clone();
        let next = move |(mut views, mut last): (watch::Receiver<Arc<ClusterView>>, Option<_>)| {
            let (cluster, caller) = (cluster.clone(), caller.clone());
            async move {
                loop {
                    views.changed().await.ok()?;
                    access::check_known(&views.borrow(), &caller).ok()?;
                    if cluster.catalogue.settled().is_err() {
                        continue;
                    }
                    let members = operate::live(&views.borrow_and_update());
                    if last.as_ref() != Some(&members) {
                        last = Some(members.clone());
                        return Some((members, (views, last)));
                    }
                }
            }
        };
        stream::unfold((views, None), next)
    }

    /// Moves a shard's leadership to a node that holds a replica, for good.
    ///
    /// # Errors
    /// As of `operate::may_transfer` and `ReplicaManager::transfer`.
    pub async fn transfer(&self, caller: &Caller, shard: ShardId, name: &str) -> Result<Epoch, v1::Error> {
        let view = self.view()?;
        let node = operate::may_transfer(&view, shard, name)?;
        // Noted first: who owns it now would take it back from a node that is not the preferred one.
        self.catalogue.change(caller, Command::PreferLeader(PreferLeader { shard: shard.0, node: node.0 })).await?;
        match self.catalogue.view().owner_of_shard(shard).filter(|owner| owner.node == node) {
            Some(owner) => Ok(owner.epoch),
            None => self.backend.transfer(caller, shard, node).await,
        }
    }

    /// Has all that a node holds move to others, or no more. Returns what the cluster loses by it.
    ///
    /// # Errors
    /// As of `operate::may_drain`.
    pub async fn drain(
        &self,
        caller: &Caller,
        name: &str,
        undo: bool,
        successor: String,
    ) -> Result<Vec<String>, v1::Error> {
        let view = self.view()?;
        let NodeId(id) = if undo { operate::named(&view, name)? } else { operate::may_drain(&view, name)? };
        let is_replaced = !successor.is_empty();
        self.catalogue.change(caller, Command::DrainNode(DrainNode { id, undo, successor })).await?;
        Ok(if undo || is_replaced { Vec::new() } else { operate::losses(&self.catalogue.view()) })
    }

    /// Has the cluster forget a node.
    ///
    /// # Errors
    /// As of `operate::may_remove`.
    pub async fn remove(&self, caller: &Caller, name: &str) -> Result<(), v1::Error> {
        let view = self.view()?;
        let NodeId(id) = operate::may_remove(&view, name)?;
        let reason = format!("asked for by {caller}");
        self.catalogue.change(caller, Command::RemoveNode(RemoveNode { id, reason })).await.map(drop)
    }

    /// Spreads the leaders evenly over the nodes that are there. Returns how many move.
    ///
    /// # Errors
    /// The shard table changed each time before the plan was taken.
    pub async fn spread(&self, caller: &Caller) -> Result<usize, v1::Error> {
        let mut refused = None;
        for _ in 0..PLANS_MAX {
            let view = self.view()?;
            let Some(plan) = operate::spread(&view) else { return Ok(0) };
            let moved = plan.shards.len();
            match self.catalogue.change(caller, Command::PlanShards(plan)).await {
                Ok(_) => return Ok(moved),
                Err(error) if error.code() == ErrorCode::FailedPrecondition => refused = Some(error),
                Err(error) => return Err(error),
            }
        }
        Err(refused.unwrap_or_else(unexpected))
    }

    /// Ends an upgrade: the cluster runs at the newest feature level that all nodes know. Returns it.
    ///
    /// # Errors
    /// As of `operate::next_level`.
    pub async fn finalize(&self, caller: &Caller) -> Result<u32, v1::Error> {
        let registry = self.view()?.registry.clone();
        let Some(level) = operate::next_level(&registry)? else { return Ok(registry.level()) };
        self.catalogue.change(caller, Command::SetFeatureLevel(SetFeatureLevel { level })).await?;
        Ok(level)
    }
}
