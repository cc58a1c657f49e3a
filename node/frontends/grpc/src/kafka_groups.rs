//! The `weft.v1.KafkaGroups` service: administration of the consumer groups of Kafka clients.

use tonic::{Request, Response};
use weft_api::{caller, status};
use weft_cluster_registry::registry::names::ALL_NAMESPACES;
use weft_control::metadata::kafka_groups::{KafkaGroupAdmin, KafkaGroupId};
use weft_proto::v1;
use weft_proto::v1::kafka_groups_server::{self, KafkaGroupsServer};

use crate::namespace;

type RpcResult<T> = Result<Response<T>, tonic::Status>;

/// Implements `weft.v1.KafkaGroups`. Cheap to clone.
#[derive(Clone)]
pub struct KafkaGroupsService(KafkaGroupAdmin);

impl KafkaGroupsService {
    /// Creates the service over its backend.
    pub fn new(groups: KafkaGroupAdmin) -> KafkaGroupsService {
        KafkaGroupsService(groups)
    }

    /// Returns the gRPC service.
    pub fn service(self) -> KafkaGroupsServer<KafkaGroupsService> {
        KafkaGroupsServer::new(self)
    }
}

#[tonic::async_trait]
impl kafka_groups_server::KafkaGroups for KafkaGroupsService {
    async fn list_kafka_groups(
        &self,
        request: Request<v1::ListKafkaGroupsRequest>,
    ) -> RpcResult<v1::ListKafkaGroupsResponse> {
        let request = namespace::resolved(request);
        let v1::ListKafkaGroupsRequest { namespace, all_namespaces } = request.get_ref();
        let namespace = if *all_namespaces { ALL_NAMESPACES } else { namespace };
        let groups = self.0.list(&caller(&request), namespace).await.map_err(status)?;
        Ok(Response::new(v1::ListKafkaGroupsResponse { groups }))
    }

    async fn describe_kafka_group(&self, request: Request<v1::DescribeKafkaGroupRequest>) -> RpcResult<v1::KafkaGroup> {
        let request = namespace::resolved(request);
        let v1::DescribeKafkaGroupRequest { name, namespace } = request.get_ref();
        let group = KafkaGroupId::new(namespace, name).map_err(status)?;
        self.0.describe(&caller(&request), group).await.map(Response::new).map_err(status)
    }

    async fn set_kafka_group_offsets(
        &self,
        request: Request<v1::SetKafkaGroupOffsetsRequest>,
    ) -> RpcResult<v1::SetKafkaGroupOffsetsResponse> {
        let request = namespace::resolved(request);
        let caller = caller(&request);
        let v1::SetKafkaGroupOffsetsRequest { name, namespace, offsets } = request.into_inner();
        let group = KafkaGroupId::new(&namespace, &name).map_err(status)?;
        self.0.set_offsets(&caller, group, offsets).await.map_err(status)?;
        Ok(Response::new(v1::SetKafkaGroupOffsetsResponse {}))
    }

    async fn delete_kafka_group(
        &self,
        request: Request<v1::DeleteKafkaGroupRequest>,
    ) -> RpcResult<v1::DeleteKafkaGroupResponse> {
        let request = namespace::resolved(request);
        let v1::DeleteKafkaGroupRequest { name, namespace } = request.get_ref();
        let group = KafkaGroupId::new(namespace, name).map_err(status)?;
        self.0.delete(&caller(&request), group).await.map_err(status)?;
        Ok(Response::new(v1::DeleteKafkaGroupResponse {}))
    }
}
