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
use weft_cluster_registry::access::{self, On};
use weft_cluster_registry::registry::Service;
use weft_cluster_registry::view::ClusterView;
use weft_host::BoxFuture;
use weft_net::http2;
use weft_proto::v1::{ErrorCode, Permission};

use self::descriptors::{BUILT_IN, Descriptors};
use super::health;

/// Services whose instances are asked for one name, at most: the nearest by name.
const SERVICES_ASKED_MAX: usize = 1_024;
/// So many of them are asked at once, at most.
const ASKED_AT_ONCE_MAX: usize = 32;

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
    ask: ReflectionResolver,
    stop: CancellationToken,
}

impl ReflectionService {
    /// Creates the service. `view` lists users' services and `ask` reaches their instances. Streams end at `stop`.
    pub fn new(
        view: watch::Receiver<Arc<ClusterView>>,
        ask: ReflectionResolver,
        stop: CancellationToken,
    ) -> ReflectionService {
        ReflectionService { view, ask, stop }
    }

    /// The gRPC services: v1 and v1alpha.
    pub fn services(&self) -> (ServerReflectionServer<ReflectionService>, AlphaServer<ReflectionService>) {
        (ServerReflectionServer::new(self.clone()), AlphaServer::new(self.clone()))
    }

    /// The full names of all services that can be called through this node.
    fn names(&self, namespace: &str) -> Vec<ServiceResponse> {
        let view = self.view.borrow();
        let users = view.registry.services(namespace).flat_map(|service| service.grpc_services());
        let names: BTreeSet<&str> = BUILT_IN.services().chain(users.map(String::as_str)).collect();
        names.into_iter().map(|name| ServiceResponse { name: name.to_owned() }).collect()
    }

    /// The registered gRPC service that a symbol is part of (itself, or a method of it).
    fn service_of(&self, namespace: &str, symbol: &str) -> Option<String> {
        let view = self.view.borrow();
        let parent = symbol.rsplit_once('.').map_or("", |(parent, _)| parent);
        let known = |name: &&str| view.registry.service_of_grpc(namespace, name).is_some();
        [symbol, parent].into_iter().find(known).map(str::to_owned)
    }

    /// What a service was registered with, if it was, and if the caller may call it: its instances would tell nobody else.
    fn registered(&self, caller: &Caller, namespace: &str, grpc_service: &str) -> Option<Descriptors> {
        let view = self.view.borrow().clone();
        let record = view.registry.service_of_grpc(namespace, grpc_service)?.record();
        access::check(&view, caller, Permission::Call, On::Service(namespace, &record.name)).ok()?;
        if record.descriptors.is_empty() { None } else { Descriptors::registered(&record.descriptors) }
    }

    /// The gRPC services whose instances may know a name, one of each registered service: first those that share most of
    /// their package with it.
    fn near(&self, namespace: &str, name: &str) -> Vec<String> {
        let view = self.view.borrow();
        let shared =
            |service: &str| service.split('.').zip(name.split('.')).take_while(|(one, other)| one == other).count();
        let nearest = |service: &Service| {
            service.grpc_services().iter().max_by_key(|name| shared(name)).map(|name| (shared(name), name.clone()))
        };
        let mut near: Vec<(usize, String)> = view.registry.services(namespace).filter_map(nearest).collect();
        near.sort_by(|one, other| other.0.cmp(&one.0).then_with(|| one.1.cmp(&other.1)));
        near.into_iter().map(|(_, service)| service).collect()
    }
}

/// One client's questions.
struct Conversation {
    reflection: ReflectionService,
    caller: Caller,
    hops: u32,
    namespace: String,
    /// The service whose instance answered last: a file, or a type, is asked of it.
    last: Option<String>,
    /// What the service was registered with that was asked for last.
    registered: Option<Descriptors>,
}

impl Conversation {
    fn new<T>(reflection: &ReflectionService, request: &Request<T>) -> Result<Conversation, Status> {
        let wrong = |message| weft_api::status(weft_api::error(ErrorCode::InvalidArgument, message));
        Ok(Conversation {
            reflection: reflection.clone(),
            caller: weft_api::caller(request),
            hops: http2::hops::read(request.metadata().as_ref()).map_err(wrong)?,
            namespace: health::namespace(request),
            last: None,
            registered: None,
        })
    }

    async fn answer(&mut self, request: ServerReflectionRequest) -> ServerReflectionResponse {
        let answer = self.find(&request).await.unwrap_or_else(|status| {
            let error_code = status.code() as i32;
            let error_message = weft_api::told(&status);
            MessageResponse::ErrorResponse(ErrorResponse { error_code, error_message })
        });
        ServerReflectionResponse {
            valid_host: request.host.clone(),
            original_request: Some(request),
            message_response: Some(answer),
        }
    }

    /// The file of a symbol whose service was registered with its descriptors.
    fn registered_file(&mut self, symbol: &str) -> Option<MessageResponse> {
        if let Some(file) = self.registered.as_ref().and_then(|known| known.file_of(symbol)) {
            return Some(found(file));
        }
        let service = self.reflection.service_of(&self.namespace, symbol)?;
        self.registered = self.reflection.registered(&self.caller, &self.namespace, &service);
        self.registered.as_ref()?.file_of(symbol).map(found)
    }

    async fn find(&mut self, request: &ServerReflectionRequest) -> Result<MessageResponse, Status> {
        let own = &*BUILT_IN;
        let question = request.message_request.as_ref();
        match question.ok_or_else(|| Status::invalid_argument("the reflection request is empty"))? {
            MessageRequest::ListServices(_) => {
                let service = self.reflection.names(&self.namespace);
                Ok(MessageResponse::ListServicesResponse(ListServiceResponse { service }))
            }
            MessageRequest::FileByFilename(name) => {
                if let Some(file) = self.registered.as_ref().and_then(|known| known.file(name)) {
                    return Ok(found(file));
                }
                match own.file(name) {
                    // An instance may have a file of the same name; who asked it last means its own.
                    Some(file) if self.last.is_none() => Ok(found(file)),
                    own => match self.search(request, None, "file", name).await {
                        Ok(answer) => Ok(answer),
                        Err(status) => own.map(found).ok_or(status),
                    },
                }
            }
            MessageRequest::FileContainingSymbol(symbol) => {
                if let Some(file) = own.file_of(symbol) {
                    (self.last, self.registered) = (None, None);
                    return Ok(found(file));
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

    /// Asks the instances of `service`, of the service that answered last, and of those near the name, until one knows it.
    /// Those that answer no reflection are passed over.
    async fn search(
        &mut self,
        request: &ServerReflectionRequest,
        service: Option<String>,
        what: &str,
        name: &str,
    ) -> Result<MessageResponse, Status> {
        let mut known = BTreeSet::new();
        let near = self.reflection.near(&self.namespace, name);
        let likely = service.iter().cloned().chain(self.last.clone()).chain(near);
        let mut likely = likely.filter(|other| known.insert(other.clone())).take(SERVICES_ASKED_MAX);
        let mut refusal = None;
        let mut at_once = 1;
        loop {
            let some: Vec<String> = likely.by_ref().take(at_once).collect();
            if some.is_empty() {
                let unknown = || Status::not_found(format!("no registered service defines the {what} {name:?}"));
                return Err(refusal.unwrap_or_else(unknown));
            }
            let answers = join_all(some.iter().map(|other| self.ask(other, request))).await;
            for (other, answer) in some.into_iter().zip(answers) {
                match answer {
                    Ok(answer) => {
                        (self.last, self.registered) = (Some(other), None);
                        return Ok(answer);
                    }
                    // What the symbol's own service says counts.
                    Err(status) if service.is_some() => drop(refusal.get_or_insert(status)),
                    Err(_) => {}
                }
            }
            // Most names are known to the first; for the others not every instance is waited for in turn.
            at_once = ASKED_AT_ONCE_MAX.min(at_once * 2);
        }
    }

    async fn ask(&self, grpc_service: &str, request: &ServerReflectionRequest) -> Result<MessageResponse, Status> {
        let question = ReflectionQuery {
            caller: self.caller.clone(),
            hops: self.hops,
            namespace: self.namespace.clone(),
            grpc_service: grpc_service.to_owned(),
            request: request.clone(),
        };
        let answer = (self.reflection.ask)(question).await.map_err(weft_api::status)?;
        match answer.message_response {
            Some(MessageResponse::ErrorResponse(error)) => {
                Err(Status::new(error.error_code.into(), error.error_message))
            }
            Some(answer) => Ok(answer),
            None => Err(Status::new(Code::Internal, "the instance's response is empty")),
        }
    }
}

fn found(file: &[u8]) -> MessageResponse {
    MessageResponse::FileDescriptorResponse(FileDescriptorResponse { file_descriptor_proto: vec![file.to_vec()] })
}

type Answers<T> = BoxStream<'static, Result<T, Status>>;
type Answer<T> = Result<Response<Answers<T>>, Status>;

/// Answers one question after the other.
fn converse<Q: Send + 'static, A: Send + 'static>(
    reflection: &ReflectionService,
    request: Request<Streaming<Q>>,
    question: fn(Q) -> Result<ServerReflectionRequest, Status>,
    answer: fn(ServerReflectionResponse) -> Result<A, Status>,
) -> Answer<A> {
    let conversation = Conversation::new(reflection, &request)?;
    let next = move |(mut conversation, mut questions): (Conversation, Streaming<Q>)| async move {
        let asked = match questions.message().await.transpose()?.and_then(question) {
            Ok(asked) => asked,
            Err(status) => return Some((Err(status), (conversation, questions))),
        };
        let answered = conversation.answer(asked).await;
        Some((answer(answered), (conversation, questions)))
    };
    let answers = stream::unfold((conversation, request.into_inner()), next);
    Ok(Response::new(answers.take_until(reflection.stop.clone().cancelled_owned()).boxed()))
}

#[tonic::async_trait]
impl server_reflection_server::ServerReflection for ReflectionService {
    type ServerReflectionInfoStream = Answers<ServerReflectionResponse>;

    async fn server_reflection_info(
        &self,
        request: Request<Streaming<ServerReflectionRequest>>,
    ) -> Result<Response<Self::ServerReflectionInfoStream>, Status> {
        converse(self, request, Ok, Ok)
    }
}

#[tonic::async_trait]
impl alpha_server::ServerReflection for ReflectionService {
    type ServerReflectionInfoStream = Answers<v1alpha::ServerReflectionResponse>;

    async fn server_reflection_info(
        &self,
        request: Request<Streaming<v1alpha::ServerReflectionRequest>>,
    ) -> Result<Response<Self::ServerReflectionInfoStream>, Status> {
        converse(self, request, |question| recast(&question), |answer| recast(&answer))
    }
}

/// The two versions are the same on the wire.
fn recast<T: Message + Default>(message: &impl Message) -> Result<T, Status> {
    T::decode(&*message.encode_to_vec()).map_err(|error| Status::internal(error.to_string()))
}

#[cfg(test)]
mod tests;
