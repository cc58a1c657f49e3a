//! DescribeTopicPartitions: lists the partitions of topics in pages.

use crate::field::wire_structs;
use crate::{ErrorCode, Uuid};

wire_structs! {
    struct DescribeTopicPartitionsRequest {
        /// An empty list selects all topics.
        topics: Vec<TopicRequest>,
        response_partition_limit: i32 = 2_000,
        cursor: Option<Cursor>,
    }

    struct TopicRequest {
        name: String,
    }

    /// The first partition of a page.
    struct Cursor {
        topic_name: String,
        partition_index: i32,
    }

    struct DescribeTopicPartitionsResponse {
        throttle_time_ms: i32,
        topics: Vec<DescribedTopic>,
        next_cursor: Option<Cursor>,
    }

    struct DescribedTopic {
        error_code: ErrorCode,
        name: Option<String>,
        topic_id: Uuid,
        is_internal: bool,
        partitions: Vec<DescribedPartition>,
        topic_authorized_operations: i32 = i32::MIN,
    }

    struct DescribedPartition {
        error_code: ErrorCode,
        partition_index: i32,
        leader_id: i32,
        leader_epoch: i32 = -1,
        replica_nodes: Vec<i32>,
        isr_nodes: Vec<i32>,
        /// Empty by default, because Java's admin client fails on null.
        eligible_leader_replicas: Option<Vec<i32>> = Some(Vec::new()),
        last_known_elr: Option<Vec<i32>> = Some(Vec::new()),
        offline_replicas: Vec<i32>,
    }
}
