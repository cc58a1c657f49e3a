//! Cluster administration: members, shards and upgrades.

use weft_proto::v1::cluster_client::ClusterClient;
use weft_proto::v1::{
    CheckNodeStopRequest, CheckNodeStopResponse, ClusterStatus, DrainNodeRequest, FinalizeUpgradeRequest,
    GetStatusRequest, GetVersionRequest, ListDecisionsRequest, ListDecisionsResponse, ListMembersRequest,
    ListScrubsRequest, ListShardsRequest, Member, MoveReplicaRequest, NodeScrub, PlacementSettings, RebalanceRequest,
    RemoveNodeRequest, Shard, StartScrubRequest, TransferShardRequest, Version,
};

use crate::client::{Client, LIST_BYTES_MAX};
use crate::error::Error;

/// Inspects and manages the cluster. Created by [`Client::cluster`].
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
/// let status = client.cluster().status().await?;
/// println!("{} of {} nodes are alive", status.members_alive, status.members_total);
/// for problem in &status.problems {
///     eprintln!("{problem}");
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Cluster {
    client: Client,
}

impl Cluster {
    pub(crate) fn new(client: Client) -> Cluster {
        Cluster { client }
    }

    /// Lists the cluster's members, as seen by the connected node.
    ///
    /// # Errors
    ///
    /// Only the [common errors](crate#common-errors).
    pub async fn members(&self) -> Result<Vec<Member>, Error> {
        let response = self
            .client
            .rpc("list members", ListMembersRequest {}, |channel, request| async move {
                ClusterClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX).list_members(request).await
            })
            .await?;
        Ok(response.members)
    }

    /// Returns a summary of cluster health: shard ownership, replication and the registry leader.
    ///
    /// # Errors
    ///
    /// Only the [common errors](crate#common-errors).
    pub async fn status(&self) -> Result<ClusterStatus, Error> {
        self.client
            .rpc("get the status", GetStatusRequest {}, |channel, request| async move {
                ClusterClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX).get_status(request).await
            })
            .await
    }

    /// Reports whether the registry and every shard would keep accepting writes if `node` stopped now.
    ///
    /// # Errors
    ///
    /// `NotFound` if the node does not exist.
    pub async fn check_stop(&self, node: &str) -> Result<CheckNodeStopResponse, Error> {
        let request = CheckNodeStopRequest { node: node.to_owned() };
        let response =
            self.client.rpc("check whether a node is safe to stop", request, |channel, request| async move {
                ClusterClient::new(channel).check_node_stop(request).await
            });
        response.await
    }

    /// Starts to verify the stored data of `node`, or of all nodes. Each reads at most `bytes_per_second`; 0 selects 64 MiB/s.
    ///
    /// Returns immediately, with an entry per node. Its `error` is set if that node did not start. [`Cluster::scrubs`] shows the
    /// progress and the result.
    ///
    /// # Errors
    ///
    /// See [`Cluster::scrubs`].
    pub async fn start_scrub(&self, node: Option<&str>, bytes_per_second: u64) -> Result<Vec<NodeScrub>, Error> {
        let request = StartScrubRequest { node: node.unwrap_or_default().to_owned(), bytes_per_second };
        let response = self.client.rpc("start a scrub", request, |channel, request| async move {
            ClusterClient::new(channel).start_scrub(request).await
        });
        Ok(response.await?.nodes)
    }

    /// Returns the latest scrubs of `node`, or of all nodes.
    ///
    /// # Errors
    ///
    /// - `NotFound` if the node does not exist.
    /// - `FailedPrecondition` if it is an edge node.
    pub async fn scrubs(&self, node: Option<&str>) -> Result<Vec<NodeScrub>, Error> {
        let request = ListScrubsRequest { node: node.unwrap_or_default().to_owned() };
        let response = self.client.rpc("list scrubs", request, |channel, request| async move {
            ClusterClient::new(channel).list_scrubs(request).await
        });
        Ok(response.await?.nodes)
    }

    /// Lists all shards with their owners (leaders) and replicas.
    ///
    /// # Errors
    ///
    /// Only the [common errors](crate#common-errors).
    pub async fn shards(&self) -> Result<Vec<Shard>, Error> {
        let response = self
            .client
            .rpc("list shards", ListShardsRequest {}, |channel, request| async move {
                ClusterClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX).list_shards(request).await
            })
            .await?;
        Ok(response.shards)
    }

    /// Returns the current state of a subject, and the recent decisions that led to it.
    ///
    /// `about` is a shard (`3`), a partition (`orders/3`), an event (`orders/3/17`), a service, a node, `registry`, or
    /// a call's trace ID. `since_ms` is a Unix time in milliseconds; 0 returns all decisions that the nodes still
    /// retain.
    ///
    /// # Errors
    ///
    /// - `NotFound` if the subject does not exist.
    /// - `InvalidArgument` if `about` is ambiguous.
    pub async fn decisions(&self, about: &str, since_ms: i64) -> Result<ListDecisionsResponse, Error> {
        let namespace = self.client.configured_namespace().to_owned();
        let request = ListDecisionsRequest { about: about.to_owned(), namespace, since_ms };
        self.client
            .rpc("list decisions", request, |channel, request| async move {
                ClusterClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX).list_decisions(request).await
            })
            .await
    }

    /// Transfers a shard's leadership to `node`, which must hold a replica, and returns the new epoch.
    ///
    /// # Errors
    ///
    /// Fails if the shard or node does not exist, or if the node cannot take over the shard.
    pub async fn transfer(&self, shard: u32, node: &str) -> Result<u64, Error> {
        let request = TransferShardRequest { shard, node: node.to_owned() };
        let response = self
            .client
            .rpc("transfer a shard", request, |channel, request| async move {
                ClusterClient::new(channel).transfer_shard(request).await
            })
            .await?;
        Ok(response.epoch)
    }

    /// Starts moving everything a node holds to other nodes, and returns warnings about adverse effects.
    ///
    /// Returns immediately. [`Cluster::members`] shows what the node still holds.
    ///
    /// # Errors
    ///
    /// `FailedPrecondition` if no other node can take over.
    pub async fn drain(&self, node: &str) -> Result<Vec<String>, Error> {
        self.send_drain(DrainNodeRequest { node: node.to_owned(), ..Default::default() }).await
    }

    /// Cancels a drain, so that the node takes its share of the load again.
    ///
    /// # Errors
    ///
    /// See [`Cluster::drain`].
    pub async fn undrain(&self, node: &str) -> Result<(), Error> {
        self.send_drain(DrainNodeRequest { node: node.to_owned(), undo: true, ..Default::default() }).await.map(drop)
    }

    /// Drains `node` as soon as its replacement, `successor`, has joined the cluster.
    ///
    /// # Errors
    ///
    /// See [`Cluster::drain`].
    pub async fn replace(&self, node: &str, successor: &str) -> Result<(), Error> {
        let node = node.to_owned();
        let successor = successor.to_owned();
        self.send_drain(DrainNodeRequest { node, successor, undo: false }).await.map(drop)
    }

    async fn send_drain(&self, request: DrainNodeRequest) -> Result<Vec<String>, Error> {
        let response = self.client.rpc("drain a node", request, |channel, request| async move {
            ClusterClient::new(channel).drain_node(request).await
        });
        Ok(response.await?.warnings)
    }

    /// Starts to move a shard's replica from one node to another. Balancing leaves it there until [`Cluster::rebalance`].
    ///
    /// # Errors
    ///
    /// - `NotFound` if the shard or a node does not exist.
    /// - `FailedPrecondition` if `from` has no replica, `to` cannot take one, or a zone would get too many.
    pub async fn move_replica(&self, shard: u32, from: &str, to: &str) -> Result<(), Error> {
        let request = MoveReplicaRequest { shard, from_node: from.to_owned(), to_node: to.to_owned() };
        let response = self.client.rpc("move a replica", request, |channel, request| async move {
            ClusterClient::new(channel).move_replica(request).await
        });
        response.await.map(drop)
    }

    /// Changes the replication factor or the limits on replica moves, and returns all settings. Unset fields keep their values.
    ///
    /// # Errors
    ///
    /// `InvalidArgument` if a value is out of range.
    pub async fn configure_placement(&self, settings: PlacementSettings) -> Result<PlacementSettings, Error> {
        let response = self.client.rpc("configure placement", settings, |channel, request| async move {
            ClusterClient::new(channel).configure_placement(request).await
        });
        response.await
    }

    /// Starts to balance leaders by traffic and replicas by size, and returns the number of shards that get a different leader at once.
    ///
    /// # Errors
    ///
    /// Only the [common errors](crate#common-errors).
    pub async fn rebalance(&self) -> Result<u32, Error> {
        let response = self.client.rpc("rebalance", RebalanceRequest {}, |channel, request| async move {
            ClusterClient::new(channel).rebalance(request).await
        });
        Ok(response.await?.leaders_moved)
    }

    /// Raises the cluster's feature level to the highest that all nodes support, and returns it. This is irreversible.
    ///
    /// # Errors
    ///
    /// `FeatureLevel` if a node runs an older version than the others.
    pub async fn finalize_upgrade(&self) -> Result<u32, Error> {
        let request = FinalizeUpgradeRequest {};
        let response = self.client.rpc("finalize the upgrade", request, |channel, request| async move {
            ClusterClient::new(channel).finalize_upgrade(request).await
        });
        Ok(response.await?.feature_level)
    }

    /// Permanently removes a node that is down or drained. A drained node then shuts down.
    ///
    /// # Errors
    ///
    /// `FailedPrecondition` if the node is alive and not fully drained, or may hold the last replica of a shard.
    pub async fn remove(&self, node: &str) -> Result<(), Error> {
        let request = RemoveNodeRequest { node: node.to_owned() };
        let response = self.client.rpc("remove a node", request, |channel, request| async move {
            ClusterClient::new(channel).remove_node(request).await
        });
        response.await.map(drop)
    }

    /// Returns the connected node's version and feature level.
    ///
    /// # Errors
    ///
    /// Only the [common errors](crate#common-errors).
    pub async fn version(&self) -> Result<Version, Error> {
        self.client
            .rpc("get the version", GetVersionRequest {}, |channel, request| async move {
                ClusterClient::new(channel).get_version(request).await
            })
            .await
    }
}
