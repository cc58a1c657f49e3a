//! DeleteTopics: deletes topics.

use crate::field::wire_structs;
use crate::{ErrorCode, Uuid};

wire_structs! {
    struct DeleteTopicsRequest {
        topics: Vec<DeleteTopicState> [6..],
        topic_names: Vec<String> [..6],
        timeout_ms: i32,
    }

    /// Has either a name or an ID.
    struct DeleteTopicState {
        name: Option<String>,
        topic_id: Uuid,
    }

    struct DeleteTopicsResponse {
        throttle_time_ms: i32,
        responses: Vec<DeletableTopicResult>,
    }

    struct DeletableTopicResult {
        /// Can be null from version 6 on.
        name: Option<String>,
        topic_id: Uuid [6..],
        error_code: ErrorCode,
        error_message: Option<String> [5..],
    }
}
