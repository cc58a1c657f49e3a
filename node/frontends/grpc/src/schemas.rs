//! The `weft.v1.Schemas` service: topic schemas and their versions.

use tonic::{Request, Response};
use weft_api::{caller, paginate, status};
use weft_control::metadata::schemas as backend;
use weft_proto::v1;
use weft_proto::v1::schemas_server::{self, SchemasServer};

use crate::namespace;

type RpcResult<T> = Result<Response<T>, tonic::Status>;

/// Implements `weft.v1.Schemas`. Cheap to clone.
#[derive(Clone)]
pub struct SchemasService(backend::SchemaAdmin);

impl SchemasService {
    /// Creates the service over its backend.
    pub fn new(schemas: backend::SchemaAdmin) -> SchemasService {
        SchemasService(schemas)
    }

    /// The gRPC service.
    pub fn service(&self) -> SchemasServer<SchemasService> {
        SchemasServer::new(self.clone())
    }
}

#[tonic::async_trait]
impl schemas_server::Schemas for SchemasService {
    async fn set_schema(&self, request: Request<v1::SetSchemaRequest>) -> RpcResult<v1::Schema> {
        let request = namespace::resolved(request);
        self.0.set(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn list_schemas(&self, request: Request<v1::ListSchemasRequest>) -> RpcResult<v1::ListSchemasResponse> {
        let request = namespace::resolved(request);
        let schemas = self.0.list(&caller(&request), &request.get_ref().namespace).await.map_err(status)?;
        let page = request.get_ref();
        let (schemas, next_page_token) = paginate(schemas, page.page_size, &page.page_token).map_err(status)?;
        Ok(Response::new(v1::ListSchemasResponse { schemas, next_page_token }))
    }

    async fn describe_schema(&self, request: Request<v1::DescribeSchemaRequest>) -> RpcResult<v1::Schema> {
        let request = namespace::resolved(request);
        self.0.describe(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn delete_schema(&self, request: Request<v1::DeleteSchemaRequest>) -> RpcResult<v1::DeleteSchemaResponse> {
        let request = namespace::resolved(request);
        self.0.delete(&caller(&request), request.into_inner()).await.map_err(status)?;
        Ok(Response::new(v1::DeleteSchemaResponse {}))
    }

    async fn check_schema(&self, request: Request<v1::CheckSchemaRequest>) -> RpcResult<v1::CheckSchemaResponse> {
        let request = namespace::resolved(request);
        let version = self.0.check(&caller(&request), request.into_inner()).await.map_err(status)?;
        Ok(Response::new(v1::CheckSchemaResponse { version }))
    }
}

#[cfg(test)]
mod tests;
