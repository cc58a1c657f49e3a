//! DescribeCluster: the part of Metadata that concerns no topic.

use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::describe_cluster::{
    BROKERS, CONTROLLERS, DescribeClusterBroker, DescribeClusterRequest, DescribeClusterResponse,
};

use super::{cluster_id, operations, wait_for_broker};
use crate::brokers::{Broker, BrokerDirectory};
use crate::context::RequestContext;

/// Lists the live brokers.
pub(crate) async fn describe_cluster(
    context: &RequestContext,
    request: DescribeClusterRequest,
) -> DescribeClusterResponse {
    if request.endpoint_type != BROKERS {
        let error_code = match request.endpoint_type {
            CONTROLLERS => ErrorCode::MISMATCHED_ENDPOINT_TYPE,
            _ => ErrorCode::UNSUPPORTED_ENDPOINT_TYPE,
        };
        let error_message = Some("Weft has only broker endpoints; use bootstrap.servers".to_owned());
        return DescribeClusterResponse { error_code, error_message, ..DescribeClusterResponse::default() };
    }

    wait_for_broker(context).await;
    let view = context.view();
    let directory = BrokerDirectory::new(context, &view);
    let described = |Broker { id, host, port, rack }: Broker| DescribeClusterBroker {
        broker_id: id,
        host,
        port,
        rack,
        is_fenced: false,
    };
    let mut response = DescribeClusterResponse {
        cluster_id: cluster_id(&view),
        controller_id: directory.controller_id().unwrap_or(-1),
        brokers: directory.brokers().into_iter().map(described).collect(),
        ..DescribeClusterResponse::default()
    };
    if request.include_cluster_authorized_operations {
        response.cluster_authorized_operations = operations::on_cluster(context, &view);
    }
    response
}
