//! Limits and timeouts of Kafka groups. Replicas apply the limits on offsets and groups and the retention times, so changing one of
//! those requires a feature level.

use std::ops::RangeInclusive;
use std::time::Duration;

/// Groups per shard, including those without members.
pub const GROUPS_MAX: usize = 5_000;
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

// A shard's whole state must fit into the 16 MiB frame of a snapshot's manifest.
/// Size of the members of all groups of a shard.
pub(super) const SHARD_MEMBERS_BYTES_MAX: usize = 4 << 20;
/// Size of the names and committed offsets of all groups of a shard.
pub(super) const SHARD_OFFSETS_BYTES_MAX: usize = 4 << 20;

/// Counted for each group in addition to its name. Covers the protocol type.
pub(super) const GROUP_OVERHEAD_BYTES: usize = 320;
/// Counted for each member in addition to its encoded size.
pub(super) const MEMBER_OVERHEAD_BYTES: usize = 128;
/// Counted for each committed offset in addition to its metadata.
pub(super) const OFFSET_OVERHEAD_BYTES: usize = 48;

/// Protocols that one member may offer.
pub(super) const PROTOCOLS_MAX: usize = 32;
/// Length of a protocol's name or type.
pub(super) const PROTOCOL_NAME_BYTES_MAX: usize = 255;

/// Valid session timeouts: the defaults of a Kafka broker.
pub(super) const SESSION_TIMEOUTS_MS: RangeInclusive<i32> = 6_000..=1_800_000;
/// How long the first rebalance of an empty group waits for further members after each new one.
pub(super) const INITIAL_DELAY: Duration = Duration::from_millis(300);
/// How long the first rebalance waits for further members in total.
pub(super) const INITIAL_DELAY_MAX: Duration = Duration::from_secs(3);

/// How long a group without members keeps its offsets after its last commit or member, in log time.
pub(super) const OFFSETS_RETENTION_MS: i64 = 7 * 24 * 3_600_000;
/// How long a group with neither members nor offsets is kept, in log time.
pub(super) const UNUSED_RETENTION_MS: i64 = 10 * 60_000;
