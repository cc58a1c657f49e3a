//! The `weft.v1.Services` service: instance registration and service discovery.

use std::net::SocketAddr;

use tonic::{Request, Response};
use weft_api::{caller, paginate, status};
use weft_cluster_base::ids::InstanceId;
use weft_control::metadata::services::{self as backend, Holder};
use weft_proto::v1;
use weft_proto::v1::services_server::{self, ServicesServer};

use crate::namespace;

type RpcResult<T> = Result<Response<T>, tonic::Status>;

/// The metadata that tells apart the processes that register one address.
const HOLDER: &str = "weft-holder";

/// Returns the holder that a request names, or else its gRPC connection. Requests to the JSON API have no such connection,
/// because HTTP clients spread their requests over several.
fn holder<T>(request: &Request<T>) -> Option<Holder> {
    let named = request.metadata().get(HOLDER).map(|name| Holder::named(name.as_bytes()));
    named.or_else(|| request.extensions().get::<SocketAddr>().copied().map(Holder::of_connection))
}

/// Implements `weft.v1.Services`. Cheap to clone.
#[derive(Clone)]
pub struct DiscoveryService(backend::ServiceAdmin);

impl DiscoveryService {
    /// Creates the service over its backend.
    pub fn new(services: backend::ServiceAdmin) -> DiscoveryService {
        DiscoveryService(services)
    }

    /// The gRPC service.
    pub fn service(&self) -> ServicesServer<DiscoveryService> {
        ServicesServer::new(self.clone())
    }
}

#[tonic::async_trait]
impl services_server::Services for DiscoveryService {
    async fn register_instance(
        &self,
        request: Request<v1::RegisterInstanceRequest>,
    ) -> RpcResult<v1::RegisterInstanceResponse> {
        let request = namespace::resolved(request);
        let holder = holder(&request);
        self.0.register(&caller(&request), request.into_inner(), holder).await.map(Response::new).map_err(status)
    }

    async fn renew_instance(&self, request: Request<v1::RenewInstanceRequest>) -> RpcResult<v1::RenewInstanceResponse> {
        let caller = caller(&request);
        let ttl_ms =
            self.0.renew(&caller, InstanceId(request.get_ref().instance), holder(&request)).await.map_err(status)?;
        Ok(Response::new(v1::RenewInstanceResponse { ttl_ms }))
    }

    async fn deregister_instance(
        &self,
        request: Request<v1::DeregisterInstanceRequest>,
    ) -> RpcResult<v1::DeregisterInstanceResponse> {
        let request = namespace::resolved(request);
        let holder = holder(&request);
        self.0.deregister(&caller(&request), request.into_inner(), holder).await.map_err(status)?;
        Ok(Response::new(v1::DeregisterInstanceResponse {}))
    }

    async fn configure_service(&self, request: Request<v1::ConfigureServiceRequest>) -> RpcResult<v1::Service> {
        let request = namespace::resolved(request);
        self.0.configure(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn list_services(&self, request: Request<v1::ListServicesRequest>) -> RpcResult<v1::ListServicesResponse> {
        let request = namespace::resolved(request);
        let services = self.0.list(&caller(&request), &request.get_ref().namespace).await.map_err(status)?;
        let page = request.get_ref();
        let (services, next_page_token) = paginate(services, page.page_size, &page.page_token).map_err(status)?;
        Ok(Response::new(v1::ListServicesResponse { services, next_page_token }))
    }

    async fn describe_service(
        &self,
        request: Request<v1::DescribeServiceRequest>,
    ) -> RpcResult<v1::ServiceDescription> {
        let request = namespace::resolved(request);
        let caller = caller(&request);
        let v1::DescribeServiceRequest { service, namespace, with_descriptors } = request.into_inner();
        let mut described = self.0.describe(&caller, &namespace, &service).await.map_err(status)?;
        if with_descriptors && let Some(known) = &described.service {
            described.descriptors = self.0.descriptors(&caller, &known.namespace, &known.name).map_err(status)?;
        }
        Ok(Response::new(described))
    }
}

#[cfg(test)]
mod tests;
