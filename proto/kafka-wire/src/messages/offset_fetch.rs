//! OffsetFetch: returns a group's committed offsets.

use crate::ErrorCode;
use crate::field::wire_structs;

wire_structs! {
    struct OffsetFetchRequest {
        group_id: String [0..=7],
        /// From version 2, null selects all committed offsets.
        topics: Option<Vec<OffsetFetchRequestTopic>> [0..=7],
        groups: Vec<OffsetFetchRequestGroup> [8..],
        /// An offset that an open transaction may still change is reported as `UNSTABLE_OFFSET_COMMIT`.
        require_stable: bool [7..],
    }

    struct OffsetFetchRequestGroup {
        group_id: String,
        member_id: Option<String> [9..],
        member_epoch: i32 [9..] = -1,
        /// Null selects all committed offsets.
        topics: Option<Vec<OffsetFetchRequestTopic>>,
    }

    struct OffsetFetchRequestTopic {
        name: String,
        partition_indexes: Vec<i32>,
    }

    struct OffsetFetchResponse {
        throttle_time_ms: i32 [3..],
        topics: Vec<OffsetFetchResponseTopic> [0..=7],
        /// Version 1 can report an error only on each partition.
        error_code: ErrorCode [2..=7],
        groups: Vec<OffsetFetchResponseGroup> [8..],
    }

    struct OffsetFetchResponseGroup {
        group_id: String,
        topics: Vec<OffsetFetchResponseTopic>,
        error_code: ErrorCode,
    }

    struct OffsetFetchResponseTopic {
        name: String,
        partitions: Vec<OffsetFetchResponsePartition>,
    }

    struct OffsetFetchResponsePartition {
        partition_index: i32,
        /// -1 if the partition has no committed offset.
        committed_offset: i64 = -1,
        committed_leader_epoch: i32 [5..] = -1,
        metadata: Option<String> = Some(String::new()),
        error_code: ErrorCode,
    }
}
