//! How one group keeps and replaces its leader, and how it sends its log.

use std::time::Duration;

use weft_cluster_base::ids::RaftGroup;

/// A snapshot's files may take this long to travel.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

/// Times and limits of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftGroupConfig {
    /// Time between two heartbeats of the leader.
    pub heartbeat: Duration,
    /// The group elects a new leader by itself after one to two times this silence.
    pub election: Duration,
    /// Log entries kept behind a checkpoint for replicas that lag.
    pub entries_kept: u64,
    /// Fewer are kept if they have more bytes than this.
    pub bytes_kept: u64,
    /// Largest append message, in bytes.
    pub append_bytes: usize,
    /// How long a commit may wait for entries that its followers are told of it with. Only then do they apply it.
    pub commit_linger: Duration,
    /// Appends that are on their way to one follower at a time, at least 1.
    pub in_flight_max: usize,
    /// Whether the group sleeps while nothing happens in it.
    pub quiesces: bool,
}

impl RaftGroupConfig {
    /// Refuses times that do not fit.
    ///
    /// # Errors
    /// What is wrong, for a person.
    pub fn check(&self) -> Result<(), String> {
        self.of_openraft(RaftGroup(1)).map(drop).map_err(|error| error.to_string())
    }

    /// The same as openraft wants it.
    pub(super) fn of_openraft(&self, group: RaftGroup) -> Result<openraft::Config, openraft::ConfigError> {
        let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX).max(1);
        openraft::Config {
            cluster_name: group.to_string(),
            heartbeat_interval: ms(self.heartbeat),
            // Appends prove as much as a heartbeat.
            heartbeat_min_interval: Some(ms(self.heartbeat)),
            election_timeout_min: ms(self.election),
            election_timeout_max: 2 * ms(self.election),
            install_snapshot_timeout: ms(SNAPSHOT_TIMEOUT),
            max_payload_entries: 256,
            // Entries are sent as long as the log has them.
            replication_lag_threshold: 1 << 40,
            // Checkpoints decide what is purged, not openraft.
            snapshot_policy: openraft::SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: 1 << 40,
            api_channel_size: Some(4096),
            notification_channel_size: Some(4096),
            // Rings for statistics that are not compiled in: they are made and filled all the same, 150 KiB per group.
            log_stage_capacity: Some(1),
            enable_pre_vote: Some(true),
            // A restarted node does not know what was committed while it was away.
            enable_leader_restore: Some(false),
            backoff: "50ms 100ms 200ms ...500ms".into(),
            ..openraft::Config::default()
        }
        .validate()
    }
}
