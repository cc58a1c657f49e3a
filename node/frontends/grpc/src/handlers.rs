//! The `weft.v1.Handlers` service: push subscriptions.

use tonic::{Request, Response};
use weft_api::{caller, paginate, status};
use weft_control::metadata::handlers as backend;
use weft_proto::v1;
use weft_proto::v1::handlers_server::{self, HandlersServer};

use crate::namespace;

type RpcResult<T> = Result<Response<T>, tonic::Status>;

/// Implements `weft.v1.Handlers`. Cheap to clone.
#[derive(Clone)]
pub struct HandlersService(backend::HandlerAdmin);

impl HandlersService {
    /// Creates the service over its backend.
    pub fn new(bindings: backend::HandlerAdmin) -> HandlersService {
        HandlersService(bindings)
    }

    /// The gRPC service.
    pub fn service(&self) -> HandlersServer<HandlersService> {
        HandlersServer::new(self.clone())
    }
}

#[tonic::async_trait]
impl handlers_server::Handlers for HandlersService {
    async fn bind_handler(&self, request: Request<v1::BindHandlerRequest>) -> RpcResult<v1::Handler> {
        let request = namespace::resolved(request);
        self.0.bind(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn unbind_handler(&self, request: Request<v1::UnbindHandlerRequest>) -> RpcResult<v1::UnbindHandlerResponse> {
        let request = namespace::resolved(request);
        self.0.unbind(&caller(&request), request.into_inner()).await.map_err(status)?;
        Ok(Response::new(v1::UnbindHandlerResponse {}))
    }

    async fn list_handlers(&self, request: Request<v1::ListHandlersRequest>) -> RpcResult<v1::ListHandlersResponse> {
        let request = namespace::resolved(request);
        let handlers = self.0.list(&caller(&request), request.get_ref().clone()).await.map_err(status)?;
        let page = request.get_ref();
        let (handlers, next_page_token) = paginate(handlers, page.page_size, &page.page_token).map_err(status)?;
        Ok(Response::new(v1::ListHandlersResponse { handlers, next_page_token }))
    }

    async fn finish_event(&self, request: Request<v1::FinishEventRequest>) -> RpcResult<v1::FinishEventResponse> {
        self.0.finish(&caller(&request), request.into_inner()).await.map_err(status)?;
        Ok(Response::new(v1::FinishEventResponse {}))
    }
}
