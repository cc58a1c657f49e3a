//! The registry: the Raft-replicated store of cluster metadata.
//!
//! [`State`] holds the nodes, the shard table, topics, groups, producers, schedules, schemas, services and their
//! instances, slot tables, roles, tokens and quotas. [`State::apply`] runs one committed command, and the other methods
//! are queries. Nodes read immutable clones through [`crate::view`].
//!
//! # Invariants
//!
//! - Every version must reach the same state from the same log. A command is therefore accepted only at a feature level
//!   that all nodes support, and checks that depend on a library version (schemas, cron expressions) run before it is
//!   proposed.
//! - A rejected command changes nothing except the applied position and the log time.
//! - A command that succeeded is not run again if it is retried under the same ID within [`limits::ANSWERED_MS_MAX`],
//!   unless its outcome was evicted for space.
//! - IDs of topics, groups, schedules, producers, instances and replicas are never reused. A reader can therefore
//!   distinguish a deleted object from one that its copy of the state does not contain yet.
//! - Every table that clients can grow has a limit in [`limits`].

mod access;
mod apply;
mod call_topics;
mod codec;
mod drain;
mod features;
mod groups;
mod handlers;
mod history;
mod kafka_brokers;
mod level;
pub mod limits;
mod mirrors;
pub mod names;
mod nodes;
mod observers;
mod placement;
mod pod_agents;
mod producers;
mod quotas;
mod recent_outcomes;
mod recover;
mod release_1;
mod reserves;
mod restored_topics;
mod rules;
mod saved_tokens;
mod schedules;
mod schemas;
mod services;
mod shards;
mod size;
mod slots;
mod thrift_sessions;
mod topics;
mod users;
mod webhook;
mod write_mode;

use std::sync::Arc;

use imbl::{OrdMap, OrdSet, Vector};
use weft_cluster_base::ids::{
    GroupId, InstanceId, LogPosition, Millis, NodeId, PartitionId, RaftGroup, ScheduleId, ShardId, TopicId,
};
use weft_proto::internal::v1::{
    GroupRecord, InstanceRecord, KafkaBrokerRecord, NodeRecord, ObserverRecord, ProducerRecord, QuotaRecord,
    ScheduleRecord, SchemaRecord, ShardRecord, SlotTable, TokenRecord, TopicRecord,
};
use weft_proto::v1::Role;

pub use access::{ADMIN, check_principal};
pub use call_topics::{CALL_QUEUE_GROUP, call_keys_topic, call_queue_topic, is_call_topic, queue_ttl_ms};
pub use codec::StateError;
pub use features::TopicFeature;
pub use groups::{dead_letter_topic, results_topic};
pub use handlers::{HANDLE, HANDLE_BATCH, HandlerError, check_handler, check_signing_keys, http_path, takes_batches};
pub use level::command;
pub use mirrors::{continues_topic, mirrored_topic};
pub use nodes::{gossips, holds_replicas, is_present, own_record, start_of};
pub use pod_agents::is_port_open;
pub use producers::owned_producer_name;
pub use release_1::{effective_ack_deadline_ms, migrate_group, stored_group_settings};
pub use restored_topics::create_restored_topic;
pub use schedules::schedule_partition;
pub use services::{
    ADDRESSES_KEY, ADDRESSES_MAX, DRAINING_KEY, HttpKey, POLICIES_BYTES_MAX, SUBSETS_MAX, Service, UNREADY_KEY,
    check_put, check_service_settings, check_subsets, claimed_addresses, configure_command, has_verified_agent,
    is_draining, is_same_method, is_unready,
};
pub(crate) use shards::rebuilding_node;
pub use shards::{involved_replicas, wanted_replicas};
pub use slots::{DRAIN_TIMEOUT_DEFAULT, SlotSettings, current_epoch};
pub use thrift_sessions::{ThriftConnections, thrift_threads};
pub use webhook::{Webhook, WebhookError};
pub use write_mode::{REDIRECT_ADDRESSES_MAX, REDIRECT_DELAY, SWITCHED_MESSAGE};

/// The registry's whole state.
///
/// Cheap to clone, and cheap to change while clones are held by readers: the tables are persistent trees
/// (`imbl`), so a command copies the few nodes on its path. A shared `BTreeMap` would copy a table of 100,000
/// topics at every command that follows a published view.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct State {
    cluster_id: u64,
    level: u32,
    shards_total: u32,
    replication: u32,
    /// 0 if it was below 5.
    bootstrap_level: u32,
    next_replica_id: u64,
    next_topic_id: u32,
    next_group_id: u32,
    next_producer_id: u64,
    shards_version: u64,
    placement: weft_proto::internal::v1::PlacementRecord,
    log_time: Millis,
    applied: Option<LogPosition>,
    nodes: OrdMap<NodeId, Arc<NodeRecord>>,
    topics: OrdMap<TopicId, Arc<TopicRecord>>,
    producers: OrdMap<String, Arc<ProducerRecord>>,
    groups: OrdMap<GroupId, Arc<GroupRecord>>,
    shards: OrdMap<ShardId, Arc<ShardRecord>>,
    next_schedule_id: u32,
    schedules: OrdMap<ScheduleId, Arc<ScheduleRecord>>,
    next_instance_id: u64,
    instances: OrdMap<InstanceId, Arc<InstanceRecord>>,
    // By namespace, then by name.
    services: OrdMap<String, OrdMap<String, Service>>,
    // By namespace, then by service name.
    slot_tables: OrdMap<String, OrdMap<String, Arc<SlotTable>>>,
    slot_epoch: u64,
    // The node IDs (data directories) that were removed or replaced under the same name, and may not rejoin. Oldest
    // first.
    superseded: Vector<NodeId>,
    observers: OrdMap<observers::Key, Arc<ObserverRecord>>,
    schemas: OrdMap<TopicId, Arc<SchemaRecord>>,
    users: users::Users,
    roles: OrdMap<String, Arc<Role>>,
    // Role names by grantee. No set is empty.
    grants: OrdMap<String, OrdSet<String>>,
    tokens: OrdMap<String, Arc<TokenRecord>>,
    enforces_access: bool,
    // By namespace. Each quota has a distinct slot.
    quotas: OrdMap<String, Arc<QuotaRecord>>,
    // By node name.
    kafka_brokers: OrdMap<String, Arc<KafkaBrokerRecord>>,
    pod_agents: OrdMap<pod_agents::Key, Arc<weft_proto::internal::v1::PodAgent>>,
    recent_outcomes: recent_outcomes::RecentOutcomes,
    history: history::History,
    last_backup: Millis,
    mirrors: OrdMap<String, Arc<weft_proto::v1::MirrorStatus>>,
    write_mode: weft_proto::internal::v1::WriteModeRecord,
    write_mode_owner: Option<weft_proto::v1::SwitchId>,
    redirect: Option<Arc<weft_proto::v1::ClusterRedirect>>,
    // Derived from the tables above, and rebuilt with them.
    node_names: OrdMap<String, NodeId>,
    topic_names: OrdMap<String, OrdMap<String, TopicId>>,
    group_names: OrdMap<TopicId, OrdMap<String, GroupId>>,
    schedule_names: OrdMap<String, OrdMap<String, ScheduleId>>,
    topic_schedules: OrdMap<TopicId, OrdSet<ScheduleId>>,
    shard_partitions: OrdMap<ShardId, OrdSet<PartitionId>>,
    partitions_total: u64,
    // By namespace, then by gRPC service name: the service's name.
    grpc_services: OrdMap<String, OrdMap<String, String>>,
    destinations: services::DestinationIndex,
    instance_addresses: services::AddressIndex,
    // The service or webhook of each group that has a handler, and the reverse.
    handled: OrdMap<GroupId, String>,
    handler_groups: OrdMap<String, OrdSet<GroupId>>,
    services_total: usize,
    has_trial_roles: bool,
    schemas_bytes: usize,
}

impl State {
    /// The cluster's ID, or 0 before bootstrap.
    pub fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    /// When the last full backup was completed, or 0 if none has been recorded.
    pub fn last_backup(&self) -> Millis {
        self.last_backup
    }

    /// The cluster's feature level, or 0 before bootstrap.
    pub fn level(&self) -> u32 {
        self.level
    }

    /// The number of shards, which is a power of two, or 0 before bootstrap.
    pub fn shards_total(&self) -> u32 {
        self.shards_total
    }

    /// The target number of replicas per shard, if there are enough nodes.
    pub fn replication(&self) -> u32 {
        self.replication
    }

    /// Returns whether the cluster has had a feature of level 5 or later since its bootstrap, so that nothing relies on older defaults.
    pub fn was_bootstrapped_with(&self, feature: weft_cluster_base::Feature) -> bool {
        self.bootstrap_level >= feature.level()
    }

    /// The position of the last applied entry, or `None` for a new replica.
    pub fn applied(&self) -> Option<LogPosition> {
        self.applied
    }

    /// The log time of the last entry. It never decreases.
    pub fn log_time(&self) -> Millis {
        self.log_time
    }

    /// A node's record.
    pub fn node(&self, id: NodeId) -> Option<&NodeRecord> {
        self.nodes.get(&id).map(Arc::as_ref)
    }

    /// The record of the node that has this name.
    pub fn node_by_name(&self, name: &str) -> Option<&NodeRecord> {
        self.node(*self.node_names.get(name)?)
    }

    /// All nodes, by id.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeRecord> {
        self.nodes.values().map(Arc::as_ref)
    }

    /// Whether a node is draining: its replicas move away, and it gets no new ones.
    pub fn drains(&self, id: NodeId) -> bool {
        self.node(id).is_some_and(|node| node.draining)
    }

    /// Whether a node does not take part in gossip. See [`gossips`].
    pub fn is_outside_gossip(&self, id: NodeId) -> bool {
        self.node(id).is_some_and(|node| !gossips(node))
    }

    /// Whether a node ID (data directory) may not rejoin, because it was removed or another directory has taken over
    /// its name.
    pub fn is_superseded(&self, id: NodeId) -> bool {
        self.superseded.contains(&id)
    }

    /// The highest replica ID that has been assigned, in any Raft group.
    pub fn replica_id_max(&self) -> u64 {
        self.next_replica_id.saturating_sub(1)
    }

    /// Returns the nodes that are assigned a replica of the registry, with their replica IDs, by node ID. Includes
    /// those that do not vote yet.
    pub fn registry_members(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.nodes()
            .filter(|node| node.registry_replica_id != 0)
            .map(|node| (NodeId(node.id), node.registry_replica_id))
    }

    /// Returns the nodes that vote in the registry's Raft group. A new member votes only after it has caught up.
    pub fn registry_voters(&self) -> impl Iterator<Item = NodeId> {
        self.nodes().filter(|node| node.registry_votes).map(|node| NodeId(node.id))
    }

    /// Whether a Raft group's leader has confirmed the assigned membership, so that no move is in progress.
    pub fn is_settled(&self, group: RaftGroup) -> bool {
        match group.shard() {
            None => self.registry_voters().eq(self.registry_members().map(|(node, _)| node)),
            Some(shard) => self.shard(shard).is_some_and(|row| row.target.is_empty()),
        }
    }

    /// A topic by name. An empty namespace stands for "default".
    pub fn topic(&self, namespace: &str, name: &str) -> Option<&TopicRecord> {
        self.topic_by_id(*self.topic_names.get(names::namespace_or_default(namespace))?.get(name)?)
    }

    /// A topic by id.
    pub fn topic_by_id(&self, id: TopicId) -> Option<&TopicRecord> {
        self.topics.get(&id).map(Arc::as_ref)
    }

    /// The topics of a namespace, by name. An empty namespace stands for "default".
    pub fn topics(&self, namespace: &str) -> impl Iterator<Item = &TopicRecord> {
        let ids = self.topic_names.get(names::namespace_or_default(namespace));
        ids.into_iter().flat_map(OrdMap::values).filter_map(|id| self.topic_by_id(*id))
    }

    /// The topics of all namespaces, by id.
    pub fn topics_all(&self) -> impl Iterator<Item = &TopicRecord> {
        self.topics.values().map(Arc::as_ref)
    }

    /// How many topics there are, over all namespaces.
    pub fn topics_count(&self) -> usize {
        self.topics.len()
    }

    /// A group of a topic by name.
    pub fn group(&self, topic: TopicId, name: &str) -> Option<&GroupRecord> {
        self.group_by_id(*self.group_names.get(&topic)?.get(name)?)
    }

    /// A group by id.
    pub fn group_by_id(&self, id: GroupId) -> Option<&GroupRecord> {
        self.groups.get(&id).map(Arc::as_ref)
    }

    /// Returns the groups of all topics, by ID.
    pub fn groups_all(&self) -> impl Iterator<Item = &GroupRecord> {
        self.groups.values().map(Arc::as_ref)
    }

    /// The groups of a topic, by name.
    pub fn groups_of(&self, topic: TopicId) -> impl Iterator<Item = &GroupRecord> {
        let ids = self.group_names.get(&topic);
        ids.into_iter().flat_map(OrdMap::values).filter_map(|id| self.group_by_id(*id))
    }

    /// A named producer's last session.
    pub fn producer(&self, name: &str) -> Option<&ProducerRecord> {
        self.producers.get(name).map(Arc::as_ref)
    }

    /// Returns the named producers that follow a name, in order.
    pub fn producers_after(&self, name: &str) -> impl Iterator<Item = &ProducerRecord> + use<'_> {
        let range = (std::ops::Bound::Excluded(name.to_owned()), std::ops::Bound::Unbounded);
        self.producers.range::<_, String>(range).map(|(_, producer)| producer.as_ref())
    }

    /// A row of the shard table; `None` until the first plan names it.
    pub fn shard(&self, id: ShardId) -> Option<&ShardRecord> {
        self.shards.get(&id).map(Arc::as_ref)
    }

    /// The rows of the shard table, by shard.
    pub fn shards(&self) -> impl Iterator<Item = &ShardRecord> {
        self.shards.values().map(Arc::as_ref)
    }

    /// Increases with each change of the shard table. A plan names the version that it is based on.
    pub fn shards_version(&self) -> u64 {
        self.shards_version
    }

    /// Returns true if the nodes and the shard table are certainly unchanged since `older`. Takes constant time.
    pub fn has_placement_of(&self, older: &State) -> bool {
        self.nodes.ptr_eq(&older.nodes) && self.shards.ptr_eq(&older.shards)
    }

    /// Returns a shard's partitions of all topics, in order, without scanning other shards.
    pub fn partitions_of_shard(&self, shard: ShardId) -> impl Iterator<Item = PartitionId> {
        self.shard_partitions.get(&shard).into_iter().flat_map(OrdSet::iter).copied()
    }

    /// Returns a shard's partitions of one topic, in order, without scanning the others.
    pub fn partitions_of_topic(&self, shard: ShardId, topic: TopicId) -> impl Iterator<Item = PartitionId> {
        let all = PartitionId { topic, index: 0 }..=PartitionId { topic, index: u32::MAX };
        self.shard_partitions.get(&shard).into_iter().flat_map(move |held| held.range(all.clone())).copied()
    }

    /// Whether a topic was deleted. False for an ID that this state has not assigned yet.
    pub fn topic_gone(&self, id: TopicId) -> bool {
        id.0 > 0 && id.0 < self.next_topic_id && !self.topics.contains_key(&id)
    }

    /// Whether a group was deleted. False for an ID that this state has not assigned yet.
    pub fn group_gone(&self, id: GroupId) -> bool {
        id.0 > 0 && id.0 < self.next_group_id && !self.groups.contains_key(&id)
    }

    /// The topics that have a partition on a shard, by id.
    pub fn topics_of_shard(&self, shard: ShardId) -> impl Iterator<Item = &TopicRecord> {
        let mut last = None;
        self.partitions_of_shard(shard)
            .filter(move |partition| last.replace(partition.topic) != Some(partition.topic))
            .filter_map(|partition| self.topic_by_id(partition.topic))
    }
}

#[cfg(test)]
mod tests;
