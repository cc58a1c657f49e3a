//! InitProducerId: assigns an ID to an idempotent producer, or starts the session of a transactional one.

use crate::ErrorCode;
use crate::field::wire_structs;

wire_structs! {
    struct InitProducerIdRequest {
        transactional_id: Option<String>,
        transaction_timeout_ms: i32,
        /// -1 unless the producer raises its own epoch.
        producer_id: i64 [3..] = -1,
        producer_epoch: i16 [3..] = -1,
    }

    struct InitProducerIdResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        producer_id: i64 = -1,
        producer_epoch: i16,
    }
}
