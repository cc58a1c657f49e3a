//! Groups that have lost their majority for good, on the disks of nodes that are stopped: what each node still has, what becomes of
//! it, and how it is written. `cluster::recovery` decides.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};
use weft_cluster::ids::{Generation, LogPosition, NodeId, RaftGroup, ShardId};
use weft_cluster::quorum::{Members, is_quorum};
use weft_cluster::recovery::{Fate, Survivor, fates, next_cluster};
use weft_cluster::registry::{self, State};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{
    Recover, RegistryCheckpoint, RegistryEntry, RegistryState, ReplicaRecord, ShardRecord, ShardState,
};
use weft_raft::offline::{self, Logged};
use weft_storage::{RecoveredGroup, Storage};

fn invalid(what: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_string())
}

/// What a node's data folder still has of its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// The cluster that it is part of.
    pub cluster: u64,
    /// Its store id.
    pub node: NodeId,
    /// How often it was opened.
    pub generation: Generation,
    /// Its replicas, without those that failed a check.
    pub survivors: Vec<Survivor>,
    /// Replicas that failed a check, for a person.
    pub damaged: Vec<String>,
    /// The nodes' names, as far as its copy of the registry goes.
    pub names: BTreeMap<NodeId, String>,
}

/// Looks through a folder. Returns also the registry, if there is a copy, with all that its log has.
///
/// # Errors
/// The folder is of no cluster, or cannot be read.
pub async fn survey(storage: &Storage, recovered: &[RecoveredGroup]) -> io::Result<(Survey, Option<State>)> {
    let identity = storage.identity();
    let cluster =
        identity.cluster.ok_or_else(|| invalid("this folder is of no cluster yet: there is nothing in it"))?;
    let mut registry = None;
    let (mut survivors, mut damaged) = (Vec::new(), Vec::new());
    for found in recovered {
        if let Some(reason) = &found.fenced {
            damaged.push(format!("{}: {reason}", name_of(found.group)));
            continue;
        }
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
        offline::read(&log, |at, logged| {
            match (logged, &mut state) {
                (Logged::Members(newer), _) => members = newer,
                (Logged::Command(command), Some(state)) if state.applied() < Some(at) => {
                    state.apply(at, &RegistryEntry::decode(command).map_err(invalid)?);
                }
                _ => {}
            }
            Ok(())
        })
        .await?;
        // One that nothing has come to yet has nothing to go on with.
        if let Some(last) = log.state().last.filter(|_| !members.replicas.is_empty()) {
            let (group, replica, node) = (found.group, log.replica(), identity.node);
            survivors.push(Survivor { group, replica, node, last, members });
            registry = registry.or(state);
        }
    }
    let names = registry.iter().flat_map(State::nodes).map(|node| (NodeId(node.id), node.name.clone())).collect();
    let (node, generation) = (identity.node, identity.generation);
    Ok((Survey { cluster, node, generation, survivors, damaged, names }, registry))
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

/// How a cluster goes on.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Its new id, so that nodes that were given up stay apart.
    pub cluster: u64,
    /// The nodes that go on.
    pub nodes: BTreeSet<NodeId>,
    /// What becomes of the groups of which something is left.
    pub fates: BTreeMap<RaftGroup, Fate>,
    /// Whose copy of the registry goes on, and up to where it reaches.
    pub registry: (NodeId, LogPosition),
    /// Nothing has lost its majority, as far as these nodes can tell.
    pub needless: bool,
}

/// Plans from what all nodes that go on still have. The same surveys give the same plan on each of them.
///
/// # Errors
/// They are of several clusters, two are of one node, or none has the registry; in a sentence.
pub fn plan(surveys: &[Survey]) -> Result<Plan, String> {
    let nodes: BTreeSet<NodeId> = surveys.iter().map(|survey| survey.node).collect();
    let clusters: BTreeSet<u64> = surveys.iter().map(|survey| survey.cluster).collect();
    if let [one, other, ..] = clusters.iter().collect::<Vec<_>>()[..] {
        return Err(format!("these nodes are of several clusters: {one:016x} and {other:016x}"));
    }
    if nodes.len() < surveys.len() {
        return Err("two of the surveys are of one node: give each once, the newest".into());
    }
    let survivors: Vec<Survivor> = surveys.iter().flat_map(|survey| survey.survivors.clone()).collect();
    let fates = fates(&survivors);
    let Some(Fate::Alone(replica, node)) = fates.get(&RaftGroup::REGISTRY) else {
        return Err("none of these nodes has a copy of the registry, without which nobody knows what the shards hold: add a \
                    node that voted in it (`weft cluster members` has shown who does); `weft shard dump` shows what is here"
            .into());
    };
    let of_registry = survivors.iter().filter(|survivor| survivor.group == RaftGroup::REGISTRY);
    let left: BTreeSet<u64> = of_registry.clone().map(|survivor| survivor.replica).collect();
    let chosen = of_registry.clone().find(|survivor| survivor.replica == *replica);
    let chosen = chosen.ok_or("the registry's replica is not among the surveys")?;
    let whole = |(group, fate): (&RaftGroup, &Fate)| *group == RaftGroup::REGISTRY || matches!(fate, Fate::GoesOn(_));
    let needless = is_quorum(&chosen.members.voters, |replica| left.contains(&replica)) && fates.iter().all(whole);
    let starts = surveys.iter().map(|survey| (survey.node, survey.generation));
    let cluster = next_cluster(clusters.into_iter().next().unwrap_or(0), starts);
    Ok(Plan { cluster, nodes, registry: (*node, chosen.last), fates, needless })
}

impl Plan {
    fn command(&self) -> Recover {
        let shard = |(group, fate): (&RaftGroup, &Fate)| {
            let replica = |(replica_id, node): (u64, NodeId)| ReplicaRecord { replica_id, node: node.0 };
            let replicas = fate.replicas().into_iter().map(replica).collect();
            Some(ShardRecord { shard: group.shard()?.0, replicas, ..Default::default() })
        };
        let registry = self.fates.get(&RaftGroup::REGISTRY).map(Fate::replicas).unwrap_or_default();
        Recover {
            cluster_id: self.cluster,
            nodes: self.nodes.iter().map(|node| node.0).collect(),
            registry: self.registry.0.0,
            registry_replica_id: registry.into_keys().next().unwrap_or(0),
            shards: self.fates.iter().filter_map(shard).collect(),
        }
    }

    fn entry(&self) -> RegistryEntry {
        RegistryEntry { log_time_ms: 0, command: Some(registry::command(Command::Recover(self.command()))) }
    }

    /// The registry as it will be.
    ///
    /// # Errors
    /// It does not take the recovery; why, in a sentence.
    pub fn preview(&self, state: &State) -> Result<State, String> {
        let mut state = state.clone();
        let at = state.applied().unwrap_or_default();
        let outcome = state.apply(LogPosition { term: at.term, index: at.index + 1 }, &self.entry());
        match outcome.outcome {
            Some(Outcome::Error(refusal)) => Err(refusal.message),
            _ => Ok(state),
        }
    }

    /// Shards of which nothing is left.
    pub fn empty(&self, state: &State) -> Vec<ShardId> {
        let shards = (0..state.shards_total()).map(ShardId);
        shards.filter(|shard| !self.fates.contains_key(&RaftGroup::of(*shard))).collect()
    }

    /// Makes a folder what the plan says. To be done on a copy: after a failure it is neither one nor the other.
    ///
    /// # Errors
    /// The disk's.
    pub async fn carry_out(&self, storage: &Storage, here: &Survey) -> io::Result<()> {
        storage.move_to_cluster(self.cluster).await?;
        for survivor in &here.survivors {
            let (group, Some(log)) = (survivor.group, storage.log(survivor.group)) else { continue };
            match self.fates.get(&group) {
                Some(Fate::Alone(replica, _)) if *replica == survivor.replica => {
                    let entry = (group == RaftGroup::REGISTRY).then(|| self.entry().encode_to_vec().into());
                    offline::go_on_alone(&log, here.node, entry.into_iter().collect()).await?;
                }
                Some(fate) if fate.keeps(survivor.replica) => {}
                _ => storage.delete_group(group).await?,
            }
        }
        Ok(())
    }
}
