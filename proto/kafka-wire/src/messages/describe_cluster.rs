//! DescribeCluster: lists the brokers, without any topics.

use crate::ErrorCode;
use crate::field::wire_structs;

/// The endpoint type that selects brokers.
pub const BROKERS: i8 = 1;
/// The endpoint type that selects KRaft controllers.
pub const CONTROLLERS: i8 = 2;

wire_structs! {
    struct DescribeClusterRequest {
        include_cluster_authorized_operations: bool,
        endpoint_type: i8 [1..] = BROKERS,
        include_fenced_brokers: bool [2..],
    }

    struct DescribeClusterResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        endpoint_type: i8 [1..] = BROKERS,
        cluster_id: String,
        controller_id: i32 = -1,
        brokers: Vec<DescribeClusterBroker>,
        cluster_authorized_operations: i32 = i32::MIN,
    }

    struct DescribeClusterBroker {
        broker_id: i32,
        host: String,
        port: i32,
        rack: Option<String>,
        is_fenced: bool [2..],
    }
}
