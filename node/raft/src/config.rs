//! Election and replication settings of one group.

use std::time::Duration;

use weft_cluster_base::ids::RaftGroup;

/// The timeouts and limits of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftGroupConfig {
    /// Time between two heartbeats of the leader.
    pub heartbeat: Duration,
    /// A follower starts an election after one to two times this duration without contact from the leader.
    pub election: Duration,
    /// The number of checkpointed log entries that are kept for lagging replicas.
    pub entries_kept: u64,
    /// The maximum total size of those entries.
    pub bytes_kept: u64,
    /// Largest append message, in bytes.
    pub append_bytes: usize,
    /// How long a commit notification may wait to be merged into the next append. Followers apply entries only once
    /// notified.
    pub commit_linger: Duration,
    /// The maximum number of appends in flight to one follower, or 0 to derive it from the round-trip time.
    pub in_flight_max: usize,
    /// Whether the group becomes quiescent while it is idle.
    pub quiesces: bool,
}

impl RaftGroupConfig {
    /// Validates the timeouts.
    ///
    /// # Errors
    /// A description of the problem, for operators.
    pub fn check(&self) -> Result<(), String> {
        self.to_openraft(RaftGroup(1)).map(drop).map_err(|error| error.to_string())
    }

    /// Converts this to openraft's configuration.
    pub(super) fn to_openraft(&self, group: RaftGroup) -> Result<openraft::Config, openraft::ConfigError> {
        let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX).max(1);
        openraft::Config {
            cluster_name: group.to_string(),
            heartbeat_interval: ms(self.heartbeat),
            // An append also counts as a heartbeat.
            heartbeat_min_interval: Some(ms(self.heartbeat)),
            election_timeout_min: ms(self.election),
            election_timeout_max: 2 * ms(self.election),
            max_payload_entries: 256,
            // Send entries rather than a snapshot for as long as the log has them.
            replication_lag_threshold: 1 << 40,
            // Checkpoints, not openraft, determine how far the log is purged.
            snapshot_policy: openraft::SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: 1 << 40,
            api_channel_size: Some(4096),
            notification_channel_size: Some(4096),
            // openraft allocates and fills these statistics buffers, 150 KiB per group, even though the feature is
            // disabled.
            log_stage_capacity: Some(1),
            enable_pre_vote: Some(true),
            // A restarted node does not know which entries were committed while it was down.
            enable_leader_restore: Some(false),
            backoff: "50ms 100ms 200ms ...500ms".into(),
            ..openraft::Config::default()
        }
        .validate()
    }
}
