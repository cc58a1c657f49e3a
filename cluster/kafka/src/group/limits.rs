//! Limits and timeouts of Kafka groups. Replicas apply the limits on offsets and groups and the retention times, so changing one of
//! those requires a feature level.

use std::ops::RangeInclusive;
use std::time::Duration;

/// Length of a group's name.
pub const GROUP_ID_BYTES_MAX: usize = 1_024;
/// Members per group, including clients that have been given a member ID and have not joined yet.
pub const MEMBERS_MAX: usize = 2_000;
/// Size of a group's members: their IDs, subscriptions and assignments.
pub const MEMBERS_BYTES_MAX: usize = 2 << 20;
/// Size of a group's committed offsets, which allows for about 43,000 without metadata.
pub const OFFSETS_BYTES_MAX: usize = 2 << 20;
/// Length of the metadata of a committed offset.
pub const OFFSET_METADATA_BYTES_MAX: usize = 4_096;

/// Above this number of groups in a shard, idle groups are evicted.
pub(super) const RETAINED_GROUPS_MAX: usize = 20_000;
/// Above this size of the names and committed offsets of a shard's groups, idle groups are evicted.
pub(super) const RETAINED_BYTES_MAX: usize = 32 << 20;

/// The limits on all groups of a shard together.
#[derive(Clone, Copy, Debug)]
pub(super) struct ShardLimits {
    /// Includes the groups without members.
    pub(super) groups: usize,
    pub(super) members_bytes: usize,
    /// Includes the groups' names.
    pub(super) offsets_bytes: usize,
}

impl ShardLimits {
    /// Stored commands without `has_raised_limits` replay under the lower limits. The raised limits leave space for the
    /// requests that arrive before an eviction takes effect.
    pub(super) const fn new(are_raised: bool) -> ShardLimits {
        if are_raised {
            ShardLimits { groups: 25_000, members_bytes: 16 << 20, offsets_bytes: 48 << 20 }
        } else {
            ShardLimits { groups: 5_000, members_bytes: 4 << 20, offsets_bytes: 4 << 20 }
        }
    }
}

/// Counted for each group in addition to its name. Covers the protocol type.
pub(super) const GROUP_OVERHEAD_BYTES: usize = 320;
/// Counted for each member in addition to its encoded size.
pub(super) const MEMBER_OVERHEAD_BYTES: usize = 128;
/// Counted for each committed offset in addition to its metadata.
pub(super) const OFFSET_OVERHEAD_BYTES: usize = 48;

/// Reserved in a subscription for the assignment of each of its topics.
pub(super) const SUBSCRIBED_TOPIC_BYTES: usize = 16;
/// Reserved in a subscription for the assignment of each of its partitions.
pub(super) const SUBSCRIBED_PARTITION_BYTES: usize = 4;

/// Principals that a group remembers.
pub(super) const PRINCIPALS_MAX: usize = 4;
/// Protocols that one member may offer.
pub(super) const PROTOCOLS_MAX: usize = 32;
/// Length of a protocol's name or type.
pub(super) const PROTOCOL_NAME_BYTES_MAX: usize = 255;

/// Valid session timeouts: the defaults of a Kafka broker.
pub const SESSION_TIMEOUTS_MS: RangeInclusive<i32> = 6_000..=1_800_000;
/// How long the first rebalance of an empty group waits for further members after each new one.
pub(super) const INITIAL_DELAY: Duration = Duration::from_millis(300);
/// How long the first rebalance waits for further members in total.
pub(super) const INITIAL_DELAY_MAX: Duration = Duration::from_secs(3);

/// The session timeout in the consumer protocol: the default of a Kafka broker.
pub const CONSUMER_SESSION_TIMEOUT_MS: u32 = 45_000;
/// The rebalance timeout of a member that joins without one: the default `max.poll.interval.ms` of the clients.
pub(super) const REBALANCE_TIMEOUT_MS_DEFAULT: u32 = 300_000;
/// The heartbeat interval in the consumer protocol: the default of a Kafka broker.
pub const HEARTBEAT_INTERVAL_MS: u32 = 5_000;
/// The heartbeat interval of a member that waits for partitions. Nobody consumes a released partition until that heartbeat.
pub(super) const WAITING_HEARTBEAT_INTERVAL_MS: u32 = 500;

/// How long a group without members holds acked retention after its last commit or member, in log time. Below feature level 7, its
/// offsets expire then.
pub const OFFSETS_RETENTION_MS: i64 = 7 * 24 * 3_600_000;
/// How long a group with neither members nor offsets is kept, in log time.
pub(super) const UNUSED_RETENTION_MS: i64 = 10 * 60_000;
