//! The `[raft]` section of weft.toml.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use weft_cluster_base::ids::RaftGroup;
use weft_cluster_registry::registry::limits::{REPLICATION_MAX, SHARDS_MAX};
use weft_host::InvalidSetting;
use weft_raft::RaftGroupConfig;

/// Timeouts and limits of the Raft groups.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RaftConfig {
    /// Number of empty nodes that must meet to bootstrap a cluster. With 0, the node only joins an existing cluster.
    pub bootstrap_expect: u32,
    /// Number of shards in a cluster that this node bootstraps: a power of two, fixed for the cluster's lifetime.
    pub shards: u32,
    /// Replicas per shard in a cluster that this node bootstraps, once it has enough nodes.
    pub replication: u32,
    /// Time between heartbeats of the registry's leader.
    #[serde(with = "humantime_serde")]
    pub registry_heartbeat: Duration,
    /// Election timeout of the registry. An election starts after one to two times this much silence.
    #[serde(with = "humantime_serde")]
    pub registry_election: Duration,
    /// Time between heartbeats of a shard leader.
    #[serde(with = "humantime_serde")]
    pub shard_heartbeat: Duration,
    /// Election timeout of a shard. An election starts after one to two times this much silence; the failure detector is faster.
    #[serde(with = "humantime_serde")]
    pub shard_election: Duration,
    /// After a start, replicas participate once all their peers have accepted the start, or this long after the first peer connection.
    /// At least 100 ms.
    #[serde(with = "humantime_serde")]
    pub accept_timeout: Duration,
    /// A node that is down for longer than this is replaced in the shard table.
    #[serde(with = "humantime_serde")]
    pub forget_after: Duration,
    /// Maximum number of registry voters: 3, 5 or 7. There are 3 with up to 4 nodes, 5 from 5 nodes, and 7 from 7.
    pub registry_voters_max: u32,
    /// Log entries kept behind a checkpoint for replicas that lag.
    pub entries_kept: u64,
    /// Maximum bytes of log entries kept behind a checkpoint, per Raft group.
    pub bytes_kept: bytesize::ByteSize,
    /// Maximum bytes of an append message. A leader that is further ahead of its own disk waits before it proposes again.
    pub append_bytes: bytesize::ByteSize,
    /// Maximum in-flight proposals per shard, 1 to 8, or 0 to derive it from the round-trip time.
    pub in_flight_max: usize,
    /// Whether idle shards become quiescent, without heartbeats or timers of their own.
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
            in_flight_max: 0,
            quiesce: true,
        }
    }
}

impl RaftConfig {
    /// Validates the settings.
    ///
    /// # Errors
    ///
    /// Returns the first invalid key and its valid values.
    pub fn check(&self) -> Result<(), InvalidSetting> {
        if !self.shards.is_power_of_two() || self.shards > SHARDS_MAX {
            return Err(InvalidSetting::new("raft.shards", format!("must be a power of two, at most {SHARDS_MAX}")));
        }
        if !(1..=REPLICATION_MAX).contains(&self.replication) {
            return Err(InvalidSetting::new("raft.replication", format!("must be 1 to {REPLICATION_MAX}")));
        }
        if ![3, 5, 7].contains(&self.registry_voters_max) {
            return Err(InvalidSetting::new(
                "raft.registry_voters_max",
                format!("is {}: use 3, 5 or 7", self.registry_voters_max),
            ));
        }
        if self.append_bytes.as_u64() < 64 << 10 || self.append_bytes.as_u64() > APPEND_BYTES_MAX {
            return Err(InvalidSetting::new("raft.append_bytes", "must be 64 KiB to 12 MiB"));
        }
        if self.in_flight_max > IN_FLIGHT_MAX {
            return Err(InvalidSetting::new(
                "raft.in_flight_max",
                format!(
                    "is {}: use 1 to {IN_FLIGHT_MAX}, or 0 to derive it from the round-trip time",
                    self.in_flight_max
                ),
            ));
        }
        if self.accept_timeout < ACCEPT_TIMEOUT_MIN {
            return Err(InvalidSetting::new(
                "raft.accept_timeout",
                format!(
                    "must be at least {ACCEPT_TIMEOUT_MIN:?}, so that peers can reject an old copy of a data directory"
                ),
            ));
        }
        for (group, key) in [(RaftGroup::REGISTRY, "registry"), (RaftGroup(1), "shard")] {
            let fits = self.of_group(group).check();
            fits.map_err(|error| {
                InvalidSetting::new(
                    format!("raft.{key}_heartbeat"),
                    format!("and raft.{key}_election are incompatible: {error}"),
                )
            })?;
        }
        Ok(())
    }

    /// Returns the settings of one group.
    pub(super) fn of_group(&self, group: RaftGroup) -> RaftGroupConfig {
        let (heartbeat, election, commit_linger) = match group {
            // No linger, because each node acts on its own copy of the registry.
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

/// Shard commits may linger, because a follower's state is never read, and a new leader applies all entries before it
/// acts.
const COMMIT_LINGER: Duration = Duration::from_millis(50);
/// A few round trips between zones.
const ACCEPT_TIMEOUT_MIN: Duration = Duration::from_millis(100);
/// A higher value would barely reduce the wait for a proposal.
const IN_FLIGHT_MAX: usize = 8;
/// Frames on the Raft lane are limited to 16 MiB.
const APPEND_BYTES_MAX: u64 = 12 << 20;
