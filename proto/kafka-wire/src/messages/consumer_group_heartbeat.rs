//! ConsumerGroupHeartbeat: joins, stays in or leaves a group whose coordinator assigns the partitions (KIP-848).

use crate::field::wire_structs;
use crate::{ErrorCode, Uuid};

wire_structs! {
    /// A null field is unchanged since the member's previous heartbeat.
    struct ConsumerGroupHeartbeatRequest {
        group_id: String,
        member_id: String,
        /// 0 joins, -1 leaves, and -2 leaves as a static member that will return.
        member_epoch: i32,
        instance_id: Option<String>,
        rack_id: Option<String>,
        /// -1 if it is unchanged.
        rebalance_timeout_ms: i32 = -1,
        subscribed_topic_names: Option<Vec<String>>,
        subscribed_topic_regex: Option<String> [1..],
        server_assignor: Option<String>,
        /// The partitions that the member owns.
        topic_partitions: Option<Vec<TopicPartitions>>,
    }

    struct TopicPartitions {
        topic_id: Uuid,
        partitions: Vec<i32>,
    }

    struct ConsumerGroupHeartbeatResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        member_id: Option<String>,
        member_epoch: i32,
        heartbeat_interval_ms: i32,
        /// Null if it is unchanged.
        assignment: Option<HeartbeatAssignment>,
    }

    struct HeartbeatAssignment {
        topic_partitions: Vec<TopicPartitions>,
    }
}
