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

use super::salvage::{self, merge};
pub use super::salvage::{MergedLog, SurveyedLog};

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
    /// The feature level in this node's copy of the registry. 0 without a copy.
    pub level: u32,
    /// The fenced replicas that can continue from their last checkpoint, with the intact entries after it up to `last`.
    pub checkpoints: Vec<Survivor>,
    /// The replicas' logs, from which the plan fills the gaps in other nodes' logs.
    pub logs: Vec<SurveyedLog>,
}

impl Survey {
    fn replicas(&self) -> impl Iterator<Item = &Survivor> {
        self.survivors.iter().chain(&self.checkpoints)
    }
}

/// A replica's membership and, for the registry, its state, while its entries are applied.
struct Replay {
    members: Members,
    registry: Option<State>,
}

impl Replay {
    /// Applies the replica's own data up to the position that `merged` keeps, and then the merged entries.
    async fn run(storage: &Storage, found: &RecoveredGroup, merged: &MergedLog) -> io::Result<Replay> {
        let registry = match (found.group, &found.checkpoint) {
            (RaftGroup::REGISTRY, Some((_, bytes))) => Some(registry_of(bytes)?),
            (RaftGroup::REGISTRY, None) => Some(State::default()),
            _ => None,
        };
        let members = match &found.checkpoint {
            Some((_, bytes)) => offline::members_of(&membership_of(found.group, bytes)?)?,
            None => Members::default(),
        };
        let mut replay = Replay { members, registry };

        if found.fenced.is_none() {
            let log = salvage::log_of(storage, found.group)?;
            offline::read(&log, |at, logged| if Some(at) <= merged.kept { replay.apply(at, logged) } else { Ok(()) })
                .await?;
        }
        for entry in &merged.entries {
            replay.apply(entry.at, offline::decode(entry)?)?;
        }
        Ok(replay)
    }

    fn apply(&mut self, at: LogPosition, logged: LoggedEntry) -> io::Result<()> {
        match (logged, &mut self.registry) {
            (LoggedEntry::Members(newer), _) => self.members = newer,
            (LoggedEntry::Command(command), Some(state)) if state.applied() < Some(at) => {
                state.apply(at, &RegistryEntry::decode(command).map_err(invalid)?);
            }
            _ => {}
        }
        Ok(())
    }
}

/// Surveys a data directory.
///
/// # Errors
///
/// Fails if the directory belongs to no cluster or cannot be read.
pub async fn survey(storage: &Storage, recovered: &[RecoveredGroup]) -> io::Result<Survey> {
    let identity = storage.identity();
    let cluster = identity.cluster.ok_or_else(|| invalid("this data directory is empty and belongs to no cluster"))?;
    let node = identity.node;
    let mut registry = None;
    let mut survivors = Vec::new();
    let mut damaged = Vec::new();
    let mut checkpoints = Vec::new();
    let mut logs = Vec::new();
    for found in recovered {
        let group = found.group;
        let in_group = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", name_of(group)));
        let (mut log, list) = match &found.fenced {
            None => (SurveyedLog::intact(found, &salvage::log_of(storage, group)?), &mut survivors),
            Some(reason) => {
                damaged.push(format!("{}: {reason}", name_of(group)));
                (SurveyedLog::fenced(found, storage).await.map_err(in_group)?, &mut checkpoints)
            }
        };
        if let Some(own) = merge(&[&log]) {
            let Replay { members, registry: state } = Replay::run(storage, found, &own).await.map_err(in_group)?;
            match own.last() {
                Some(last) if !members.replicas.is_empty() => {
                    list.push(Survivor { group, replica: found.replica, node, last, members });
                    registry = registry.or(state);
                }
                // A replica that has not received any membership has nothing to recover.
                _ => log.has_state = false,
            }
        }
        if log.has_state || log.is_fenced() {
            logs.push(log);
        }
    }
    let names = registry.iter().flat_map(State::nodes).map(|node| (NodeId(node.id), node.name.clone())).collect();
    let generation = identity.generation;
    let level = registry.as_ref().map_or(0, State::level);
    Ok(Survey { cluster, node, generation, survivors, damaged, names, level, checkpoints, logs })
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
    /// The logs of the groups that continue with one replica and have a fenced one.
    pub merged: BTreeMap<RaftGroup, MergedLog>,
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
    /// A survey has the log of a replica that it does not list.
    #[error("a survey lacks one of its replicas; run --survey again on each node")]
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
    let Some(GroupRecovery::Alone(replica, _)) = fates.get(&RaftGroup::REGISTRY) else {
        return Err(PlanError::NoRegistry);
    };
    let of_registry = survivors.iter().filter(|survivor| survivor.group == RaftGroup::REGISTRY);
    let left: BTreeSet<u64> = of_registry.clone().map(|survivor| survivor.replica).collect();
    let chosen = find_replica(surveys, RaftGroup::REGISTRY, *replica)?;
    let whole = |(group, fate): (&RaftGroup, &GroupRecovery)| {
        *group == RaftGroup::REGISTRY || matches!(fate, GroupRecovery::Intact(_))
    };
    let needless = is_quorum(&chosen.members.voters, |replica| left.contains(&replica)) && fates.iter().all(whole);
    let starts = surveys.iter().map(|survey| (survey.node, survey.generation));
    let cluster = next_cluster(clusters.into_iter().next().unwrap_or(0), starts);

    let merged = merge_logs(surveys, &fates);
    for (group, log) in &merged {
        fates.insert(*group, GroupRecovery::Alone(log.replica, find_replica(surveys, *group, log.replica)?.node));
    }
    let registry_log = merged.get(&RaftGroup::REGISTRY);
    let registry = match registry_log {
        Some(log) => (find_replica(surveys, RaftGroup::REGISTRY, log.replica)?.node, log.last().unwrap_or_default()),
        None => (chosen.node, chosen.last),
    };
    let is_registry_rewound = left.is_empty() || registry_log.is_some_and(|log| log.has_gap);

    // A merged registry has the changes of every node's copy.
    let mut sources = surveys.iter().filter(|survey| registry_log.is_some() || survey.node == registry.0);
    let has_floors = sources.any(|survey| survey.level >= Feature::Histories.level());
    let offset_floor = if has_floors { next_floor(0, now) } else { 0 };
    Ok(Plan { cluster, nodes, fates, merged, registry, is_registry_rewound, needless, offset_floor })
}

fn find_replica(surveys: &[Survey], group: RaftGroup, replica: u64) -> Result<&Survivor, PlanError> {
    let mut replicas = surveys.iter().flat_map(Survey::replicas);
    replicas.find(|it| it.group == group && it.replica == replica).ok_or(PlanError::MissingReplica)
}

/// Merges the logs of each group that continues with one replica and has a fenced one.
fn merge_logs(surveys: &[Survey], fates: &BTreeMap<RaftGroup, GroupRecovery>) -> BTreeMap<RaftGroup, MergedLog> {
    let mut groups: BTreeMap<RaftGroup, Vec<&SurveyedLog>> = BTreeMap::new();
    for log in surveys.iter().flat_map(|survey| &survey.logs) {
        groups.entry(log.group).or_default().push(log);
    }
    groups.retain(|group, logs| {
        matches!(fates.get(group), Some(GroupRecovery::Alone(..))) && logs.iter().any(|log| log.is_fenced())
    });
    groups.into_iter().filter_map(|(group, logs)| Some((group, merge(&logs)?))).collect()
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

    /// Returns the log with which one of this node's replicas continues alone, if it does.
    fn continued_log(&self, own: &SurveyedLog, node: NodeId) -> Option<MergedLog> {
        if self.fates.get(&own.group) != Some(&GroupRecovery::Alone(own.replica, node)) {
            return None;
        }
        self.merged.get(&own.group).cloned().or_else(|| merge(&[own]))
    }

    /// Returns the registry's state with all usable entries applied, if the registry continues on this node.
    ///
    /// # Errors
    ///
    /// Fails if the registry's data cannot be read.
    pub async fn read_registry(
        &self,
        storage: &Storage,
        recovered: &[RecoveredGroup],
        here: &Survey,
    ) -> io::Result<Option<State>> {
        if let Some(found) = recovered.iter().find(|found| found.group == RaftGroup::REGISTRY)
            && let Some(own) = here.logs.iter().find(|log| log.group == RaftGroup::REGISTRY)
            && let Some(merged) = self.continued_log(own, here.node)
        {
            return Ok(Replay::run(storage, found, &merged).await?.registry);
        }
        Ok(None)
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
        for own in &here.logs {
            let group = own.group;
            if let Some(merged) = self.continued_log(own, here.node) {
                salvage::install(storage, own, &merged, self.offset_floor).await?;
                offline::force_single_voter(&salvage::log_of(storage, group)?, here.node, self.commands(group)).await?;
            } else if self.fates.get(&group).is_some_and(|fate| !fate.keeps(own.replica)) {
                // The group reuses this log's positions, so a later recovery must not merge it.
                storage.retire_group(group).await?;
            }
        }
        Ok(())
    }
}
