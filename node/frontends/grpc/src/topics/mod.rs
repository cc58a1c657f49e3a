//! The `weft.v1.Topics` service: topics and consumer groups.

use tonic::{Request, Response};
use weft_api::{caller, paginate, status};
use weft_control::metadata::topics as backend;
use weft_proto::v1;
use weft_proto::v1::topics_server::{self, TopicsServer};

use crate::namespace;

type RpcResult<T> = Result<Response<T>, tonic::Status>;

/// Implements `weft.v1.Topics`. Cheap to clone.
#[derive(Clone)]
pub struct TopicsService(backend::TopicAdmin);

impl TopicsService {
    /// Creates the service over its backend.
    pub fn new(topics: backend::TopicAdmin) -> TopicsService {
        TopicsService(topics)
    }

    /// The gRPC service.
    pub fn service(&self) -> TopicsServer<TopicsService> {
        TopicsServer::new(self.clone())
    }
}

#[tonic::async_trait]
impl topics_server::Topics for TopicsService {
    async fn create_topic(&self, request: Request<v1::CreateTopicRequest>) -> RpcResult<v1::Topic> {
        let request = namespace::resolved(request);
        self.0.create(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn describe_topic(&self, request: Request<v1::DescribeTopicRequest>) -> RpcResult<v1::TopicDescription> {
        let request = namespace::resolved(request);
        self.0.describe(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn list_topics(&self, request: Request<v1::ListTopicsRequest>) -> RpcResult<v1::ListTopicsResponse> {
        let request = namespace::resolved(request);
        let topics = self.0.list(&caller(&request), &request.get_ref().namespace).await.map_err(status)?;
        let page = request.get_ref();
        let (topics, next_page_token) = paginate(topics, page.page_size, &page.page_token).map_err(status)?;
        Ok(Response::new(v1::ListTopicsResponse { topics, next_page_token }))
    }

    async fn configure_topic(&self, request: Request<v1::ConfigureTopicRequest>) -> RpcResult<v1::Topic> {
        let request = namespace::resolved(request);
        self.0.configure(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn truncate_topic(&self, request: Request<v1::TruncateTopicRequest>) -> RpcResult<v1::TruncateTopicResponse> {
        let request = namespace::resolved(request);
        let partitions = self.0.truncate(&caller(&request), request.into_inner()).await.map_err(status)?;
        Ok(Response::new(v1::TruncateTopicResponse { partitions }))
    }

    async fn accept_loss(&self, request: Request<v1::AcceptLossRequest>) -> RpcResult<v1::AcceptLossResponse> {
        let request = namespace::resolved(request);
        self.0.accept_loss(&caller(&request), request.into_inner()).await.map_err(status)?;
        Ok(Response::new(v1::AcceptLossResponse {}))
    }

    async fn delete_topic(&self, request: Request<v1::DeleteTopicRequest>) -> RpcResult<v1::DeleteTopicResponse> {
        let request = namespace::resolved(request);
        self.0.delete(&caller(&request), request.into_inner()).await.map_err(status)?;
        Ok(Response::new(v1::DeleteTopicResponse {}))
    }

    async fn list_groups(&self, request: Request<v1::ListGroupsRequest>) -> RpcResult<v1::ListGroupsResponse> {
        let request = namespace::resolved(request);
        let groups = self.0.groups(&caller(&request), request.get_ref().clone()).await.map_err(status)?;
        let page = request.get_ref();
        let (groups, next_page_token) = paginate(groups, page.page_size, &page.page_token).map_err(status)?;
        Ok(Response::new(v1::ListGroupsResponse { groups, next_page_token }))
    }

    async fn create_group(&self, request: Request<v1::CreateGroupRequest>) -> RpcResult<v1::Group> {
        let request = namespace::resolved(request);
        self.0.create_group(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn describe_group(&self, request: Request<v1::DescribeGroupRequest>) -> RpcResult<v1::GroupDescription> {
        let request = namespace::resolved(request);
        self.0.describe_group(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn delete_group(&self, request: Request<v1::DeleteGroupRequest>) -> RpcResult<v1::DeleteGroupResponse> {
        let request = namespace::resolved(request);
        self.0.delete_group(&caller(&request), request.into_inner()).await.map_err(status)?;
        Ok(Response::new(v1::DeleteGroupResponse {}))
    }

    async fn configure_group(&self, request: Request<v1::ConfigureGroupRequest>) -> RpcResult<v1::Group> {
        let request = namespace::resolved(request);
        self.0.configure_group(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn describe_flow(&self, request: Request<v1::DescribeFlowRequest>) -> RpcResult<v1::DescribeFlowResponse> {
        let request = namespace::resolved(request);
        let groups = self.0.flow(&caller(&request), request.into_inner()).await.map_err(status)?;
        Ok(Response::new(v1::DescribeFlowResponse { groups }))
    }

    async fn seek_group(&self, request: Request<v1::SeekGroupRequest>) -> RpcResult<v1::SeekGroupResponse> {
        let request = namespace::resolved(request);
        let positions = self.0.seek_group(&caller(&request), request.into_inner()).await.map_err(status)?;
        Ok(Response::new(v1::SeekGroupResponse { positions }))
    }

    async fn describe_job(&self, request: Request<v1::JobRequest>) -> RpcResult<v1::Job> {
        let request = namespace::resolved(request);
        self.0.describe_job(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn cancel_job(&self, request: Request<v1::JobRequest>) -> RpcResult<v1::Job> {
        let request = namespace::resolved(request);
        self.0.cancel_job(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn list_pending_events(
        &self,
        request: Request<v1::ListPendingEventsRequest>,
    ) -> RpcResult<v1::ListPendingEventsResponse> {
        let request = namespace::resolved(request);
        self.0.pending_events(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn settle_events(&self, request: Request<v1::SettleEventsRequest>) -> RpcResult<v1::SettleEventsResponse> {
        let request = namespace::resolved(request);
        let events = self.0.settle(&caller(&request), request.into_inner()).await.map_err(status)?;
        Ok(Response::new(v1::SettleEventsResponse { events }))
    }
}

#[cfg(test)]
mod tests;
