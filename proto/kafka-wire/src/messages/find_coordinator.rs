//! FindCoordinator: finds the broker that coordinates a group or a transaction.

use crate::ErrorCode;
use crate::field::wire_structs;

wire_structs! {
    struct FindCoordinatorRequest {
        key: String [0..=3],
        /// 0 if the keys are group IDs, 1 if they are transactional IDs.
        key_type: i8 [1..],
        coordinator_keys: Vec<String> [4..],
    }

    struct FindCoordinatorResponse {
        throttle_time_ms: i32 [1..],
        error_code: ErrorCode [0..=3],
        error_message: Option<String> [1..=3],
        node_id: i32 [0..=3],
        host: String [0..=3],
        port: i32 [0..=3],
        coordinators: Vec<Coordinator> [4..],
    }

    struct Coordinator {
        key: String,
        node_id: i32 = -1,
        host: String,
        port: i32 = -1,
        error_code: ErrorCode,
        error_message: Option<String>,
    }
}
