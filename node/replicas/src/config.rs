//! Times and limits of the Raft groups: `[raft]` in weft.toml.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use weft_cluster::ids::RaftGroup;
use weft_cluster::registry::limits::{REPLICATION_MAX, SHARDS_MAX};
use weft_raft::RaftGroupConfig;

/// Times and limits of the Raft groups.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RaftConfig {
    /// A cluster is founded only when this many empty nodes have met; 0: never, only join.
    pub bootstrap_expect: u32,
    /// Shards of a cluster founded by this node: a power of two, fixed for its life.
    pub shards: u32,
    /// Replicas of each shard, at most the number of nodes at the founding.
    pub replication: u32,
    /// Time between heartbeats of the registry's leader.
    #[serde(with = "humantime_serde")]
    pub registry_heartbeat: Duration,
    /// The registry elects a new leader by itself after one to two times this silence.
    #[serde(with = "humantime_serde")]
    pub registry_election: Duration,
    /// Time between heartbeats of a shard's owner.
    #[serde(with = "humantime_serde")]
    pub shard_heartbeat: Duration,
    /// A shard elects a new owner by itself after one to two times this silence; the detector is faster.
    #[serde(with = "humantime_serde")]
    pub shard_election: Duration,
    /// The replicas of a node that has started take part once all their peers have accepted that start, or this long after its first link.
    /// At least 100 ms.
    #[serde(with = "humantime_serde")]
    pub accept_timeout: Duration,
    /// A node that is down for longer than this is replaced in the shard table.
    #[serde(with = "humantime_serde")]
    pub forget_after: Duration,
    /// Voters of the registry at most: 3, 5 or 7. There are 3 up to 4 nodes, 5 from 5 nodes up, 7 from 7 up.
    pub registry_voters_max: u32,
    /// Log entries kept behind a checkpoint for replicas that lag.
    pub entries_kept: u64,
    /// Fewer are kept if those of one group have more bytes than this.
    pub bytes_kept: bytesize::ByteSize,
    /// Largest append message, in bytes. An owner that is ahead of its own disk by more waits for it before it proposes again.
    pub append_bytes: bytesize::ByteSize,
    /// Proposals of a shard that are under way at a time, 1 to 8.
    pub in_flight_max: usize,
    /// Whether shards in which nothing happens go without heartbeats and timers of their own.
    pub quiesce: bool,
}

impl Default for RaftConfig {
    fn default() -> Self {
        RaftConfig {
            bootstrap_expect: 0,
            shards: 64,
            replication: 3,
            registry_heartbeat: Duration::from_millis(250),
            registry_election: Duration::from_secs(1),
            shard_heartbeat: Duration::from_secs(2),
            shard_election: Duration::from_secs(6),
            accept_timeout: Duration::from_secs(1),
            forget_after: Duration::from_secs(600),
            registry_voters_max: 5,
            entries_kept: 64,
            bytes_kept: bytesize::ByteSize::mib(8),
            append_bytes: bytesize::ByteSize::mib(4),
            in_flight_max: 1,
            quiesce: true,
        }
    }
}

impl RaftConfig {
    /// Refuses what cannot work, in one sentence that names the key.
    ///
    /// # Errors
    /// The sentence.
    pub fn check(&self) -> Result<(), String> {
        if !self.shards.is_power_of_two() || self.shards > SHARDS_MAX {
            return Err(format!("raft.shards must be a power of two, at most {SHARDS_MAX}"));
        }
        if !(1..=REPLICATION_MAX).contains(&self.replication) {
            return Err(format!("raft.replication must be 1 to {REPLICATION_MAX}"));
        }
        if ![3, 5, 7].contains(&self.registry_voters_max) {
            return Err(format!("raft.registry_voters_max is {}: use 3, 5 or 7", self.registry_voters_max));
        }
        if self.append_bytes.as_u64() < 64 << 10 || self.append_bytes.as_u64() > APPEND_BYTES_MAX {
            return Err("raft.append_bytes must be 64 KiB to 12 MiB".into());
        }
        if !(1..=IN_FLIGHT_MAX).contains(&self.in_flight_max) {
            return Err(format!("raft.in_flight_max is {}: use 1 to {IN_FLIGHT_MAX}", self.in_flight_max));
        }
        if self.accept_timeout < ACCEPT_TIMEOUT_MIN {
            return Err(format!(
                "raft.accept_timeout must be at least {ACCEPT_TIMEOUT_MIN:?}, for peers to refuse an old copy of a data folder"
            ));
        }
        for (group, key) in [(RaftGroup::REGISTRY, "registry"), (RaftGroup(1), "shard")] {
            let fits = self.of_group(group).check();
            fits.map_err(|error| format!("raft.{key}_heartbeat and raft.{key}_election do not fit: {error}"))?;
        }
        Ok(())
    }

    /// What one group has of it.
    pub(super) fn of_group(&self, group: RaftGroup) -> RaftGroupConfig {
        let (heartbeat, election, commit_linger) = match group {
            // Each node acts by its own copy of the registry.
            RaftGroup::REGISTRY => (self.registry_heartbeat, self.registry_election, Duration::ZERO),
            _ => (self.shard_heartbeat, self.shard_election, COMMIT_LINGER),
        };
        let append_bytes = usize::try_from(self.append_bytes.as_u64()).unwrap_or(usize::MAX);
        let RaftConfig { entries_kept, in_flight_max, .. } = *self;
        let quiesces = self.quiesce && group != RaftGroup::REGISTRY;
        RaftGroupConfig {
            heartbeat,
            election,
            entries_kept,
            bytes_kept: self.bytes_kept.as_u64(),
            append_bytes,
            commit_linger,
            in_flight_max,
            quiesces,
        }
    }
}

/// Of shards nobody reads a follower's state, and a new owner applies what it lacks before it acts.
const COMMIT_LINGER: Duration = Duration::from_millis(50);
/// A few round trips between zones.
const ACCEPT_TIMEOUT_MIN: Duration = Duration::from_millis(100);
/// More would not shorten the wait for a proposal much.
const IN_FLIGHT_MAX: usize = 8;
/// The raft lane carries frames of 16 MiB.
const APPEND_BYTES_MAX: u64 = 12 << 20;
