//! gRPC reflection (v1 and v1alpha) for the node's own API and for users' services, from registered descriptors or from their
//! instances.

mod descriptors;

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::join_all;
use futures::stream::{self, BoxStream, StreamExt};
use prost::Message;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
use tonic_reflection::pb::v1::server_reflection_server::{self, ServerReflectionServer};
use tonic_reflection::pb::v1::{
    ErrorResponse, ExtensionNumberResponse, FileDescriptorResponse, ListServiceResponse, ServerReflectionRequest,
    ServerReflectionResponse, ServiceResponse,
};
use tonic_reflection::pb::v1alpha;
use tonic_reflection::pb::v1alpha::server_reflection_server as alpha_server;
use tonic_reflection::pb::v1alpha::server_reflection_server::ServerReflectionServer as AlphaServer;
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::access::{self, Resource};
use weft_cluster_registry::registry::Service;
use weft_cluster_registry::view::ClusterView;
use weft_host::BoxFuture;
use weft_net::http2;
use weft_proto::v1::{ErrorCode, Permission};

use self::descriptors::{BUILT_IN, Descriptors};
use super::health;

/// The maximum number of services queried for one name. Those with the closest names are chosen.
const SERVICES_QUERIED_MAX: usize = 1_024;
/// The maximum number of concurrent queries for one name.
const CONCURRENT_QUERIES_MAX: usize = 32;

/// A reflection request for an instance of a user's service.
pub struct ReflectionQuery {
    /// The caller.
    pub caller: Caller,
    /// The number of times the request has already passed through Weft.
    pub hops: u32,
    /// The service's namespace.
    pub namespace: String,
    /// The service's full gRPC name.
    pub grpc_service: String,
    /// The reflection request.
    pub request: ServerReflectionRequest,
}

/// Sends a reflection request to an instance through the mesh.
pub type ReflectionResolver = Arc<
    dyn Fn(ReflectionQuery) -> BoxFuture<'static, Result<ServerReflectionResponse, weft_proto::v1::Error>>
        + Send
        + Sync,
>;

/// Implements gRPC reflection. Cheap to clone.
#[derive(Clone)]
pub struct ReflectionService {
    view: watch::Receiver<Arc<ClusterView>>,
    resolver: ReflectionResolver,
    stop: CancellationToken,
}

impl ReflectionService {
    /// Creates the service. `view` lists users' services and `resolver` reaches their instances. Streams end at `stop`.
    pub fn new(
        view: watch::Receiver<Arc<ClusterView>>,
        resolver: ReflectionResolver,
        stop: CancellationToken,
    ) -> ReflectionService {
        ReflectionService { view, resolver, stop }
    }

    /// The gRPC services: v1 and v1alpha.
    pub fn services(&self) -> (ServerReflectionServer<ReflectionService>, AlphaServer<ReflectionService>) {
        (ServerReflectionServer::new(self.clone()), AlphaServer::new(self.clone()))
    }

    /// The full names of the node's own services, and of those that the caller may see or call.
    fn names(&self, caller: &Caller, namespace: &str) -> Vec<ServiceResponse> {
        let view = self.view.borrow();
        let sees_all = access::may_see_namespace(&view, caller, namespace);
        let is_visible = |service: &&Service| sees_all || may_call(&view, caller, service);
        let users = view.registry.services(namespace).filter(is_visible).flat_map(|service| service.grpc_services());
        let names: BTreeSet<&str> = BUILT_IN.services().chain(users.map(String::as_str)).collect();
        names.into_iter().map(|name| ServiceResponse { name: name.to_owned() }).collect()
    }

    /// Returns the registered gRPC service that `symbol` names, or whose method it names.
    fn service_of(&self, namespace: &str, symbol: &str) -> Option<String> {
        let view = self.view.borrow();
        let parent = symbol.rsplit_once('.').map_or("", |(parent, _)| parent);
        let known = |name: &&str| view.registry.service_of_grpc(namespace, name).is_some();
        [symbol, parent].into_iter().find(known).map(str::to_owned)
    }

    /// Returns the descriptors that a service was registered with, if any. The caller needs permission to call the
    /// service, as it would to query its instances.
    fn registered(&self, caller: &Caller, namespace: &str, grpc_service: &str) -> Option<Descriptors> {
        let view = self.view.borrow().clone();
        let record = view.registry.service_of_grpc(namespace, grpc_service)?.record();
        access::check(&view, caller, Permission::Call, Resource::Service(namespace, &record.name)).ok()?;
        if record.descriptors.is_empty() { None } else { Descriptors::registered(&record.descriptors) }
    }

    /// Returns candidates that may define `name`: one gRPC service per registered service, longest common package
    /// prefix first. Services that the caller may not call are omitted, because each query would be a denial.
    fn candidates(&self, caller: &Caller, namespace: &str, name: &str) -> Vec<String> {
        let view = self.view.borrow();
        let shared =
            |service: &str| service.split('.').zip(name.split('.')).take_while(|(one, other)| one == other).count();
        let nearest = |service: &Service| {
            service.grpc_services().iter().max_by_key(|name| shared(name)).map(|name| (shared(name), name.clone()))
        };
        let mut near: Vec<(usize, String)> = view
            .registry
            .services(namespace)
            .filter(|service| may_call(&view, caller, service))
            .filter_map(nearest)
            .collect();
        near.sort_by(|one, other| other.0.cmp(&one.0).then_with(|| one.1.cmp(&other.1)));
        near.into_iter().map(|(_, service)| service).collect()
    }
}

fn may_call(view: &ClusterView, caller: &Caller, service: &Service) -> bool {
    let on = Resource::Service(&service.record().namespace, &service.record().name);
    access::permits(view, caller, Permission::Call, on) || access::needs_no_role(view, caller, on)
}

/// The state of one client's reflection stream.
struct ReflectionSession {
    reflection: ReflectionService,
    caller: Caller,
    hops: u32,
    namespace: String,
    /// The service that answered the last query. It is likely to define the next file or type too.
    last: Option<String>,
    /// The registered descriptors of the most recently requested service.
    registered: Option<Descriptors>,
}

impl ReflectionSession {
    fn new<T>(reflection: &ReflectionService, request: &Request<T>) -> Result<ReflectionSession, Status> {
        let invalid = |message| weft_api::status(weft_api::error(ErrorCode::InvalidArgument, message));
        Ok(ReflectionSession {
            reflection: reflection.clone(),
            caller: weft_api::caller(request),
            hops: http2::hops::read(request.metadata().as_ref()).map_err(invalid)?,
            namespace: health::namespace(request),
            last: None,
            registered: None,
        })
    }

    async fn handle(&mut self, request: ServerReflectionRequest) -> ServerReflectionResponse {
        let response = self.find(&request).await.unwrap_or_else(|status| {
            let error_code = status.code() as i32;
            let error_message = weft_api::to_reflection_message(&status);
            MessageResponse::ErrorResponse(ErrorResponse { error_code, error_message })
        });
        ServerReflectionResponse {
            valid_host: request.host.clone(),
            original_request: Some(request),
            message_response: Some(response),
        }
    }

    /// Looks up the file that defines `symbol` in the descriptors that its service was registered with.
    fn registered_file(&mut self, symbol: &str) -> Option<MessageResponse> {
        if let Some(file) = self.registered.as_ref().and_then(|known| known.file_of(symbol)) {
            return Some(file_response(file));
        }
        let service = self.reflection.service_of(&self.namespace, symbol)?;
        self.registered = self.reflection.registered(&self.caller, &self.namespace, &service);
        self.registered.as_ref()?.file_of(symbol).map(file_response)
    }

    async fn find(&mut self, request: &ServerReflectionRequest) -> Result<MessageResponse, Status> {
        let own = &*BUILT_IN;
        let query = request.message_request.as_ref();
        match query.ok_or_else(|| Status::invalid_argument("the reflection request is empty"))? {
            MessageRequest::ListServices(_) => {
                let service = self.reflection.names(&self.caller, &self.namespace);
                Ok(MessageResponse::ListServicesResponse(ListServiceResponse { service }))
            }
            MessageRequest::FileByFilename(name) => {
                if let Some(file) = self.registered.as_ref().and_then(|known| known.file(name)) {
                    return Ok(file_response(file));
                }
                match own.file(name) {
                    // An instance may have a file with the same name. If the last response came from an instance,
                    // prefer its file.
                    Some(file) if self.last.is_none() => Ok(file_response(file)),
                    own => match self.search(request, None, "file", name).await {
                        Ok(answer) => Ok(answer),
                        Err(status) => own.map(file_response).ok_or(status),
                    },
                }
            }
            MessageRequest::FileContainingSymbol(symbol) => {
                if let Some(file) = own.file_of(symbol) {
                    (self.last, self.registered) = (None, None);
                    return Ok(file_response(file));
                }
                if let Some(answer) = self.registered_file(symbol) {
                    return Ok(answer);
                }
                let service = self.reflection.service_of(&self.namespace, symbol);
                self.search(request, service, "symbol", symbol).await
            }
            MessageRequest::FileContainingExtension(extension) => {
                self.search(request, None, "extension of", &extension.containing_type).await
            }
            MessageRequest::AllExtensionNumbersOfType(name) => {
                if own.file_of(name).is_some() {
                    let base_type_name = name.clone();
                    let numbers = ExtensionNumberResponse { base_type_name, extension_number: Vec::new() };
                    return Ok(MessageResponse::AllExtensionNumbersResponse(numbers));
                }
                self.search(request, None, "type", name).await
            }
        }
    }

    /// Queries instances until one defines `name`: first those of `service`, then of the service that answered last,
    /// then of the other candidates. Services that do not support reflection are skipped.
    async fn search(
        &mut self,
        request: &ServerReflectionRequest,
        service: Option<String>,
        kind: &str,
        name: &str,
    ) -> Result<MessageResponse, Status> {
        let mut known = BTreeSet::new();
        let near = self.reflection.candidates(&self.caller, &self.namespace, name);
        let likely = service.iter().cloned().chain(self.last.clone()).chain(near);
        let mut likely = likely.filter(|other| known.insert(other.clone())).take(SERVICES_QUERIED_MAX);
        let mut first_error = None;
        let mut concurrency = 1;
        loop {
            let batch: Vec<String> = likely.by_ref().take(concurrency).collect();
            if batch.is_empty() {
                let unknown = || Status::not_found(format!("no registered service defines the {kind} {name:?}"));
                return Err(first_error.unwrap_or_else(unknown));
            }
            let responses = join_all(batch.iter().map(|other| self.query(other, request))).await;
            for (other, response) in batch.into_iter().zip(responses) {
                match response {
                    Ok(response) => {
                        (self.last, self.registered) = (Some(other), None);
                        return Ok(response);
                    }
                    // If the symbol belongs to a known service, that service was queried first, so its error is the one
                    // to return.
                    Err(status) if service.is_some() => drop(first_error.get_or_insert(status)),
                    Err(_) => {}
                }
            }
            // The first candidate usually succeeds. Otherwise double the concurrency, to avoid waiting for each service
            // in turn.
            concurrency = CONCURRENT_QUERIES_MAX.min(concurrency * 2);
        }
    }

    async fn query(&self, grpc_service: &str, request: &ServerReflectionRequest) -> Result<MessageResponse, Status> {
        let query = ReflectionQuery {
            caller: self.caller.clone(),
            hops: self.hops,
            namespace: self.namespace.clone(),
            grpc_service: grpc_service.to_owned(),
            request: request.clone(),
        };
        let response = (self.reflection.resolver)(query).await.map_err(weft_api::status)?;
        match response.message_response {
            Some(MessageResponse::ErrorResponse(error)) => {
                Err(Status::new(error.error_code.into(), error.error_message))
            }
            Some(response) => Ok(response),
            None => Err(Status::new(Code::Internal, "the instance's response is empty")),
        }
    }
}

fn file_response(file: &[u8]) -> MessageResponse {
    MessageResponse::FileDescriptorResponse(FileDescriptorResponse { file_descriptor_proto: vec![file.to_vec()] })
}

type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;
type RpcResult<T> = Result<Response<ResponseStream<T>>, Status>;

/// Serves a reflection stream, one request at a time. `decode` and `encode` convert from and to the stream's protocol
/// version.
fn serve_stream<Q: Send + 'static, A: Send + 'static>(
    reflection: &ReflectionService,
    request: Request<Streaming<Q>>,
    decode: fn(Q) -> Result<ServerReflectionRequest, Status>,
    encode: fn(ServerReflectionResponse) -> Result<A, Status>,
) -> RpcResult<A> {
    let session = ReflectionSession::new(reflection, &request)?;
    let next = move |(mut session, mut requests): (ReflectionSession, Streaming<Q>)| async move {
        let query = match requests.message().await.transpose()?.and_then(decode) {
            Ok(query) => query,
            Err(status) => return Some((Err(status), (session, requests))),
        };
        let response = session.handle(query).await;
        Some((encode(response), (session, requests)))
    };
    let responses = stream::unfold((session, request.into_inner()), next);
    Ok(Response::new(responses.take_until(reflection.stop.clone().cancelled_owned()).boxed()))
}

#[tonic::async_trait]
impl server_reflection_server::ServerReflection for ReflectionService {
    type ServerReflectionInfoStream = ResponseStream<ServerReflectionResponse>;

    async fn server_reflection_info(
        &self,
        request: Request<Streaming<ServerReflectionRequest>>,
    ) -> Result<Response<Self::ServerReflectionInfoStream>, Status> {
        serve_stream(self, request, Ok, Ok)
    }
}

#[tonic::async_trait]
impl alpha_server::ServerReflection for ReflectionService {
    type ServerReflectionInfoStream = ResponseStream<v1alpha::ServerReflectionResponse>;

    async fn server_reflection_info(
        &self,
        request: Request<Streaming<v1alpha::ServerReflectionRequest>>,
    ) -> Result<Response<Self::ServerReflectionInfoStream>, Status> {
        serve_stream(self, request, |query| recast(&query), |response| recast(&response))
    }
}

/// Converts a message between v1 and v1alpha, whose wire formats are identical.
fn recast<T: Message + Default>(message: &impl Message) -> Result<T, Status> {
    T::decode(&*message.encode_to_vec()).map_err(|error| Status::internal(error.to_string()))
}

#[cfg(test)]
mod tests;
