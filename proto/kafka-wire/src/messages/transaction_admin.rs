//! The requests that inspect transactions: DescribeProducers, DescribeTransactions and ListTransactions.

use super::transactions::TopicPartitions;
use crate::ErrorCode;
use crate::field::wire_structs;

wire_structs! {
    struct DescribeProducersRequest {
        topics: Vec<TopicPartitions>,
    }

    struct DescribeProducersResponse {
        throttle_time_ms: i32,
        topics: Vec<TopicProducers>,
    }

    struct TopicProducers {
        name: String,
        partitions: Vec<PartitionProducers>,
    }

    struct PartitionProducers {
        partition_index: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        active_producers: Vec<ProducerState>,
    }

    struct ProducerState {
        producer_id: i64,
        producer_epoch: i32,
        last_sequence: i32 = -1,
        last_timestamp: i64 = -1,
        coordinator_epoch: i32,
        current_txn_start_offset: i64 = -1,
    }

    struct DescribeTransactionsRequest {
        transactional_ids: Vec<String>,
    }

    struct DescribeTransactionsResponse {
        throttle_time_ms: i32,
        transaction_states: Vec<DescribedTransaction>,
    }

    struct DescribedTransaction {
        error_code: ErrorCode,
        transactional_id: String,
        transaction_state: String,
        transaction_timeout_ms: i32,
        transaction_start_time_ms: i64 = -1,
        producer_id: i64 = -1,
        producer_epoch: i16 = -1,
        topics: Vec<TopicPartitions>,
    }

    struct ListTransactionsRequest {
        state_filters: Vec<String>,
        producer_id_filters: Vec<i64>,
        /// Lists only transactions that have run for longer, in milliseconds.
        duration_filter: i64 [1..] = -1,
    }

    struct ListTransactionsResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        unknown_state_filters: Vec<String>,
        transaction_states: Vec<ListedTransaction>,
    }

    struct ListedTransaction {
        transactional_id: String,
        producer_id: i64,
        transaction_state: String,
    }
}
