//! Limits of Kafka transactions. Replicas enforce them, so changing one requires a feature level.

/// Length of a transactional ID.
pub const TRANSACTIONAL_ID_BYTES_MAX: usize = 1_024;
/// Partitions and groups in one transaction.
pub const PARTICIPANTS_MAX: usize = 10_000;

/// Size of the transactional IDs of a shard, with their participants. Idle IDs are evicted to stay below it.
pub(super) const SHARD_RECORDS_BYTES_MAX: usize = 4 << 20;
/// Size of the pending offsets of a shard's groups.
pub(super) const SHARD_PENDING_BYTES_MAX: usize = 4 << 20;

/// Counted for each transactional ID, and for each group of a transaction, in addition to the names.
pub(super) const RECORD_OVERHEAD_BYTES: usize = 160;
/// Counted for each participant, and for each pending offset, in addition to its text.
pub(super) const ITEM_OVERHEAD_BYTES: usize = 48;

/// How long an idle transactional ID is kept, in log time: the default of a Kafka broker.
pub const IDLE_RETENTION_MS: i64 = 7 * 24 * 3_600_000;

/// The highest epoch of a producer ID. Kafka's epochs have 16 bits, and clients reserve the highest value.
pub(super) const EPOCH_MAX: u32 = i16::MAX as u32 - 1;
