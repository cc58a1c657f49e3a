//! ListOffsets: finds the first offset, the end offset or the offset for a timestamp.

use crate::ErrorCode;
use crate::field::wire_structs;

/// The timestamp that selects the end offset.
pub const LATEST: i64 = -1;
/// The timestamp that selects the first offset.
pub const EARLIEST: i64 = -2;
/// The timestamp that selects the first record with the largest timestamp, from version 7 on.
pub const MAX_TIMESTAMP: i64 = -3;
/// The timestamp that selects the first offset on the broker's own disks, from version 8 on.
pub const EARLIEST_LOCAL: i64 = -4;
/// The timestamp that selects the last offset in tiered storage, from version 9 on.
pub const LATEST_TIERED: i64 = -5;

wire_structs! {
    struct ListOffsetsRequest {
        replica_id: i32,
        /// 0 for `read_uncommitted`, 1 for `read_committed`.
        isolation_level: i8 [2..],
        topics: Vec<ListOffsetsTopic>,
        /// Applies only to tiered storage.
        timeout_ms: i32 [10..],
    }

    struct ListOffsetsTopic {
        name: String,
        partitions: Vec<ListOffsetsPartition>,
    }

    struct ListOffsetsPartition {
        partition_index: i32,
        current_leader_epoch: i32 [4..] = -1,
        /// Milliseconds since the Unix epoch, or one of the constants of this module.
        timestamp: i64,
    }

    struct ListOffsetsResponse {
        throttle_time_ms: i32 [2..],
        topics: Vec<ListOffsetsTopicResponse>,
    }

    struct ListOffsetsTopicResponse {
        name: String,
        partitions: Vec<ListOffsetsPartitionResponse>,
    }

    struct ListOffsetsPartitionResponse {
        partition_index: i32,
        error_code: ErrorCode,
        timestamp: i64 = -1,
        offset: i64 = -1,
        leader_epoch: i32 [4..] = -1,
    }
}
