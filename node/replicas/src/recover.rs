//! Offline recovery from permanent quorum loss: surveys the data directories of stopped nodes, plans the new cluster and writes the
//! result. `weft_cluster_membership::recovery` decides.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};
use weft_cluster_base::Feature;
use weft_cluster_base::history::next_floor;
use weft_cluster_base::ids::{Generation, LogPosition, Millis, NodeId, RaftGroup, ShardId};
use weft_cluster_membership::quorum::{Members, is_quorum};
use weft_cluster_membership::recovery::{GroupRecovery, Survivor, fall_back_to_checkpoints, next_cluster, plan_groups};
use weft_cluster_registry::registry::{self, State};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{
    Recover, RegistryCheckpoint, RegistryEntry, RegistryState, ReplicaRecord, ShardEntry, ShardRecord, ShardState,
};
use weft_raft::offline::{self, LoggedEntry};
use weft_storage::{RecoveredGroup, Storage};

use super::salvage;

fn invalid(problem: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem.to_string())
}

/// The cluster data that remains in a node's data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// The ID of the node's cluster.
    pub cluster: u64,
    /// The node's store ID.
    pub node: NodeId,
    /// The number of times that the data directory was opened.
    pub generation: Generation,
    /// The node's replicas, except those that failed an integrity check.
    pub survivors: Vec<Survivor>,
    /// Human-readable descriptions of the replicas that failed an integrity check.
    pub damaged: Vec<String>,
    /// Node names from this node's copy of the registry.
    pub names: BTreeMap<NodeId, String>,
    /// The feature level in this node's copy of the registry. 0 without a copy, and from earlier releases.
    #[serde(default)]
    pub level: u32,
    /// The fenced replicas that can continue from their last checkpoint, with the intact entries after it up to `last`.
    #[serde(default)]
    pub checkpoints: Vec<Survivor>,
}

/// Surveys a data directory. Also returns its copy of the registry, if any, with all usable entries applied.
///
/// # Errors
///
/// Fails if the directory belongs to no cluster or cannot be read.
pub async fn survey(storage: &Storage, recovered: &[RecoveredGroup]) -> io::Result<(Survey, Option<State>)> {
    let identity = storage.identity();
    let cluster = identity.cluster.ok_or_else(|| invalid("this data directory is empty and belongs to no cluster"))?;
    let mut registry = None;
    let mut survivors = Vec::new();
    let mut damaged = Vec::new();
    let mut checkpoints = Vec::new();
    for found in recovered {
        let Some(log) = storage.log(found.group) else { continue };
        let mut state = match (found.group, &found.checkpoint) {
            (RaftGroup::REGISTRY, Some((_, bytes))) => Some(registry_of(bytes)?),
            (RaftGroup::REGISTRY, None) => Some(State::default()),
            _ => None,
        };
        let mut members = match &found.checkpoint {
            Some((_, bytes)) => offline::members_of(&membership_of(found.group, bytes)?)?,
            None => Members::default(),
        };
        let mut apply = |at, logged| {
            match (logged, &mut state) {
                (LoggedEntry::Members(newer), _) => members = newer,
                (LoggedEntry::Command(command), Some(state)) if state.applied() < Some(at) => {
                    state.apply(at, &RegistryEntry::decode(command).map_err(invalid)?);
                }
                _ => {}
            }
            Ok(())
        };
        let (last, list) = match &found.fenced {
            None => {
                offline::read(&log, apply).await?;
                (log.state().last, &mut survivors)
            }
            Some(reason) => {
                damaged.push(format!("{}: {reason}", name_of(found.group)));
                let checkpoint = found.checkpoint.as_ref().map(|(at, _)| *at);
                let first = checkpoint.map_or(0, |at| at.index + 1);
                let entries = salvage::usable_entries(storage, found.group, first).await?;
                // Without a state, only a log from its very beginning is of use.
                if found.replica == 0 || checkpoint.is_none() && entries.first().is_none_or(|it| it.at.index > 0) {
                    continue;
                }
                entries.iter().try_for_each(|entry| apply(entry.at, offline::decode(entry)?))?;
                (entries.last().map(|entry| entry.at).or(checkpoint), &mut checkpoints)
            }
        };
        // A replica that has not received any membership has nothing to recover.
        if let Some(last) = last.filter(|_| !members.replicas.is_empty()) {
            let group = found.group;
            let replica = log.replica();
            let node = identity.node;
            list.push(Survivor { group, replica, node, last, members });
            registry = registry.or(state);
        }
    }
    let names = registry.iter().flat_map(State::nodes).map(|node| (NodeId(node.id), node.name.clone())).collect();
    let node = identity.node;
    let generation = identity.generation;
    let level = registry.as_ref().map_or(0, State::level);
    Ok((Survey { cluster, node, generation, survivors, damaged, names, level, checkpoints }, registry))
}

fn registry_of(checkpoint: &Bytes) -> io::Result<State> {
    let checkpoint = RegistryCheckpoint::decode(checkpoint.clone()).map_err(invalid)?;
    State::from_proto(RegistryState::decode(checkpoint.state).map_err(invalid)?).map_err(invalid)
}

fn membership_of(group: RaftGroup, checkpoint: &Bytes) -> io::Result<Bytes> {
    let membership = match group {
        RaftGroup::REGISTRY => RegistryCheckpoint::decode(checkpoint.clone()).map_err(invalid)?.membership,
        _ => ShardState::decode(checkpoint.clone()).map_err(invalid)?.membership,
    };
    Ok(membership.map(|membership| membership.encode_to_vec().into()).unwrap_or_default())
}

fn name_of(group: RaftGroup) -> String {
    group.shard().map_or_else(|| "registry".to_owned(), |shard| format!("shard {}", shard.0))
}

/// A recovery plan for a cluster.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The new cluster ID, which keeps abandoned nodes from rejoining.
    pub cluster: u64,
    /// The surviving nodes.
    pub nodes: BTreeSet<NodeId>,
    /// The outcome for each Raft group that has surviving data.
    pub fates: BTreeMap<RaftGroup, GroupRecovery>,
    /// The node whose copy of the registry is kept, and that copy's last position.
    pub registry: (NodeId, LogPosition),
    /// Whether that copy's log is damaged, so that it may lack the latest changes.
    pub is_registry_rewound: bool,
    /// Whether no group has lost quorum, as far as these nodes can determine.
    pub needless: bool,
    /// The lowest offset of new events in shards that may have lost some. 0 below feature level 4, where offsets are reused.
    pub offset_floor: u64,
}

/// The reason why the surveys do not yield a plan.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The surveys are from different clusters. Holds the IDs of two of them.
    #[error("these nodes belong to different clusters: {0:016x} and {1:016x}")]
    DifferentClusters(u64, u64),
    /// Two surveys are from one node.
    #[error("two surveys are from the same node; pass only the newest survey of each node")]
    DuplicateNode,
    /// No surveyed node has a replica of the registry.
    #[error(
        "none of these nodes has a copy of the registry, which records what the shards contain; add a node that was a registry \
         voter (see earlier output of `weft cluster members`), or inspect the data with `weft shard dump`"
    )]
    NoRegistry,
    /// The chosen replica of the registry is in no survey.
    #[error("the registry's replica is not among the surveys")]
    MissingReplica,
}

/// The registry's reason for rejecting a recovery.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PreviewError(String);

/// Computes a plan from the surveys of all surviving nodes. The same surveys give the same plan on every node, except
/// for the offset floor, which follows `now`.
///
/// # Errors
///
/// Fails if the surveys are from different clusters, two are from one node, or none has the registry.
pub fn plan(surveys: &[Survey], now: Millis) -> Result<Plan, PlanError> {
    let nodes: BTreeSet<NodeId> = surveys.iter().map(|survey| survey.node).collect();
    let clusters: BTreeSet<u64> = surveys.iter().map(|survey| survey.cluster).collect();
    if let [one, other, ..] = clusters.iter().collect::<Vec<_>>()[..] {
        return Err(PlanError::DifferentClusters(*one, *other));
    }
    if nodes.len() < surveys.len() {
        return Err(PlanError::DuplicateNode);
    }
    let survivors: Vec<Survivor> = surveys.iter().flat_map(|survey| survey.survivors.clone()).collect();
    let mut fates = plan_groups(&survivors);
    fall_back_to_checkpoints(&mut fates, surveys.iter().flat_map(|survey| &survey.checkpoints));
    let Some(GroupRecovery::Alone(replica, node)) = fates.get(&RaftGroup::REGISTRY) else {
        return Err(PlanError::NoRegistry);
    };
    let of_registry = survivors.iter().filter(|survivor| survivor.group == RaftGroup::REGISTRY);
    let left: BTreeSet<u64> = of_registry.clone().map(|survivor| survivor.replica).collect();
    let checkpoints =
        surveys.iter().flat_map(|survey| &survey.checkpoints).filter(|it| it.group == RaftGroup::REGISTRY);
    let chosen = of_registry.chain(checkpoints).find(|survivor| survivor.replica == *replica);
    let chosen = chosen.ok_or(PlanError::MissingReplica)?;
    let whole = |(group, fate): (&RaftGroup, &GroupRecovery)| {
        *group == RaftGroup::REGISTRY || matches!(fate, GroupRecovery::Intact(_))
    };
    let needless = is_quorum(&chosen.members.voters, |replica| left.contains(&replica)) && fates.iter().all(whole);
    let starts = surveys.iter().map(|survey| (survey.node, survey.generation));
    let cluster = next_cluster(clusters.into_iter().next().unwrap_or(0), starts);
    let has_floors = surveys.iter().any(|survey| survey.node == *node && survey.level >= Feature::Histories.level());
    let offset_floor = if has_floors { next_floor(0, now) } else { 0 };
    Ok(Plan {
        cluster,
        nodes,
        registry: (*node, chosen.last),
        is_registry_rewound: left.is_empty(),
        fates,
        needless,
        offset_floor,
    })
}

impl Plan {
    fn command(&self) -> Recover {
        let shard = |(group, fate): (&RaftGroup, &GroupRecovery)| {
            let replica = |(replica_id, node): (u64, NodeId)| ReplicaRecord { replica_id, node: node.0 };
            let replicas = fate.replicas().into_iter().map(replica).collect();
            Some(ShardRecord { shard: group.shard()?.0, replicas, ..Default::default() })
        };
        let registry = self.fates.get(&RaftGroup::REGISTRY).map(GroupRecovery::replicas).unwrap_or_default();
        Recover {
            cluster_id: self.cluster,
            nodes: self.nodes.iter().map(|node| node.0).collect(),
            registry: self.registry.0.0,
            registry_replica_id: registry.into_keys().next().unwrap_or(0),
            shards: self.fates.iter().filter_map(shard).collect(),
            offset_floor: self.offset_floor,
        }
    }

    fn entry(&self) -> RegistryEntry {
        RegistryEntry { log_time_ms: 0, command: Some(registry::command(Command::Recover(self.command()))) }
    }

    /// Returns the entries for the log of a group that continues with one replica. A shard gets its floor here and not from the
    /// registry, so that no event can be stored before it.
    fn commands(&self, group: RaftGroup) -> Vec<Bytes> {
        if group == RaftGroup::REGISTRY {
            return vec![self.entry().encode_to_vec().into()];
        }
        let entry = ShardEntry { recovered_offset_floor: self.offset_floor, ..ShardEntry::default() };
        (self.offset_floor > 0).then(|| entry.encode_to_vec().into()).into_iter().collect()
    }

    /// Returns the registry's state after the recovery.
    ///
    /// # Errors
    ///
    /// Returns the reason if the registry rejects the recovery.
    pub fn preview(&self, state: &State) -> Result<State, PreviewError> {
        let mut state = state.clone();
        let at = state.applied().unwrap_or_default();
        let outcome = state.apply(LogPosition { term: at.term, index: at.index + 1 }, &self.entry());
        match outcome.outcome {
            Some(Outcome::Error(refusal)) => Err(PreviewError(refusal.message)),
            _ => Ok(state),
        }
    }

    /// Returns the shards that have no surviving data.
    pub fn empty(&self, state: &State) -> Vec<ShardId> {
        let shards = (0..state.shards_total()).map(ShardId);
        shards.filter(|shard| !self.fates.contains_key(&RaftGroup::of(*shard))).collect()
    }

    /// Applies the plan to a data directory. Run it on a copy, because a failure leaves the directory inconsistent.
    ///
    /// # Errors
    ///
    /// Fails on a disk error.
    pub async fn apply(&self, storage: &Storage, here: &Survey) -> io::Result<()> {
        storage.move_to_cluster(self.cluster).await?;
        for &Survivor { group, replica, node, last, .. } in &here.checkpoints {
            if self.fates.get(&group) == Some(&GroupRecovery::Alone(replica, node))
                && let Some(log) = storage.log(group)
            {
                let mut entries = storage.read_remains(group).await?;
                entries.retain(|entry| entry.at.index <= last.index);
                storage.reset_to_checkpoint(group).await?;
                offline::append(&log, salvage::fill_gaps(entries, log.state().last, self.offset_floor)?).await?;
                offline::force_single_voter(&log, node, self.commands(group)).await?;
            }
        }
        for survivor in &here.survivors {
            let group = survivor.group;
            let Some(log) = storage.log(group) else { continue };
            match self.fates.get(&group) {
                Some(GroupRecovery::Alone(replica, _)) if *replica == survivor.replica => {
                    offline::force_single_voter(&log, here.node, self.commands(group)).await?;
                }
                Some(fate) if fate.keeps(survivor.replica) => {}
                _ => storage.retire_group(group).await?,
            }
        }
        Ok(())
    }
}
