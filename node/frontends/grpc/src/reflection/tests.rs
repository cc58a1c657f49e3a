//! Tests of reflection for built-in and users' services.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::registry::State;

use weft_proto::internal::v1::{RegistryState, ServiceRecord};

use super::*;

type QueryLog = Arc<Mutex<Vec<String>>>;

/// Creates a session in a cluster with one user's service, whose instance returns the file "theirs" for every query.
fn conversation() -> (ReflectionSession, QueryLog) {
    let answer = ServerReflectionResponse { message_response: Some(file_response(b"theirs")), ..Default::default() };
    conversation_with(Ok(answer))
}

type QueryResult = Result<ServerReflectionResponse, weft_proto::v1::Error>;

/// Like `conversation`, but the instance returns `answer`.
fn conversation_with(answer: QueryResult) -> (ReflectionSession, QueryLog) {
    conversation_of(&["shop.Cart"], move |_| answer.clone())
}

/// Creates a session with these gRPC services, each registered under the first part of its name. `answer` returns each
/// service's response.
fn conversation_of(
    services: &[&str],
    answer: impl Fn(&str) -> QueryResult + Send + Sync + 'static,
) -> (ReflectionSession, QueryLog) {
    conversation_about(services.iter().map(|name| record(name)).collect(), answer)
}

fn record(name: &str) -> ServiceRecord {
    ServiceRecord {
        namespace: "default".into(),
        name: name.split('.').next().expect("a first part").into(),
        grpc_services: vec![name.to_string()],
        ..Default::default()
    }
}

/// Creates a session with these service records.
fn conversation_about(
    services: Vec<ServiceRecord>,
    answer: impl Fn(&str) -> QueryResult + Send + Sync + 'static,
) -> (ReflectionSession, QueryLog) {
    let state = RegistryState { cluster_id: 1, shards_total: 1, services, ..Default::default() };
    let view = ClusterView {
        me: NodeId(1),
        registry: Arc::new(State::from_proto(state).expect("a good state")),
        registry_leader: None,
        members: BTreeMap::new(),
        owners: BTreeMap::new(),
        cut_off: Default::default(),
        enforces_access: false,
        audit_topic: Default::default(),
        as_of: Default::default(),
        health: Default::default(),
    };
    let queried = QueryLog::default();
    let noted = queried.clone();
    let ask: ReflectionResolver = Arc::new(move |query: ReflectionQuery| {
        let answer = answer(&query.grpc_service);
        noted.lock().push(query.grpc_service);
        Box::pin(std::future::ready(answer))
    });
    let (_, view) = watch::channel(Arc::new(view));
    let reflection = ReflectionService::new(view, ask, CancellationToken::new());
    (ReflectionSession::new(&reflection, &Request::new(())).expect("no bad metadata"), queried)
}

async fn send_query(conversation: &mut ReflectionSession, query: MessageRequest) -> MessageResponse {
    let request = ServerReflectionRequest { host: String::new(), message_request: Some(query) };
    conversation.handle(request).await.message_response.expect("an answer")
}

#[tokio::test]
async fn own_and_users_services_are_listed_together() {
    let (mut conversation, _) = conversation();
    let MessageResponse::ListServicesResponse(list) =
        send_query(&mut conversation, MessageRequest::ListServices(String::new())).await
    else {
        panic!("not a list");
    };
    let names: Vec<_> = list.service.iter().map(|service| service.name.as_str()).collect();
    let own: BTreeSet<_> = BUILT_IN.services().collect();
    assert!(
        own.iter().all(|name| weft_listener::builtin::is_service(name)),
        "the frontend's list lacks one of {own:?}"
    );
    for name in ["grpc.health.v1.Health", "grpc.reflection.v1.ServerReflection", "shop.Cart", "weft.v1.Events"] {
        assert!(names.contains(&name), "{name} is not in {names:?}");
    }
}

#[tokio::test]
async fn symbols_are_found_where_they_are() {
    let (mut conversation, queried) = conversation();
    let symbol = |name: &str| MessageRequest::FileContainingSymbol(name.into());
    let file = |name: &str| MessageRequest::FileByFilename(name.into());
    for own in ["weft.v1.Events", "weft.v1.Events.Publish", "weft.v1.Event", "weft.v1.Event.key", "weft.v1.Ack"] {
        let MessageResponse::FileDescriptorResponse(found) = send_query(&mut conversation, symbol(own)).await else {
            panic!("no file of {own}");
        };
        let file = prost_types::FileDescriptorProto::decode(&*found.file_descriptor_proto[0]).expect("a descriptor");
        assert_eq!(file.package(), "weft.v1");
    }
    assert!(queried.lock().is_empty());

    let theirs = file_response(b"theirs");
    assert_eq!(send_query(&mut conversation, symbol("shop.Cart.Get")).await, theirs);
    assert_eq!(send_query(&mut conversation, file("shop.proto")).await, theirs);
    assert_eq!(send_query(&mut conversation, symbol("shop.Item")).await, theirs);
    assert_eq!(*queried.lock(), ["shop.Cart"; 3]);
    send_query(&mut conversation, symbol("weft.v1.Events")).await;
    assert_ne!(send_query(&mut conversation, file("weft/v1/errors.proto")).await, theirs, "own again");
}

/// One of many services defines the type, and their names give no hint which. Some do not support reflection.
#[tokio::test]
async fn queries_every_service_before_reporting_unknown_type() {
    let names: Vec<String> = (0..40).map(|number| format!("s{number:02}.Some")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let (mut conversation, queried) = conversation_of(&names, |service| {
        let unknown = ErrorResponse { error_code: Code::NotFound as i32, error_message: "no such type".into() };
        let message_response = match service {
            "s33.Some" => file_response(b"theirs"),
            even if even.as_bytes()[2] % 2 == 0 => {
                return Err(weft_api::error(ErrorCode::Internal, "there is no reflection"));
            }
            _ => MessageResponse::ErrorResponse(unknown),
        };
        Ok(ServerReflectionResponse { message_response: Some(message_response), ..Default::default() })
    });
    let of = |name: &str| MessageRequest::FileContainingSymbol(name.into());
    assert_eq!(send_query(&mut conversation, of("types.Item")).await, file_response(b"theirs"));
    // The service that defined the last type is queried first.
    queried.lock().clear();
    assert_eq!(send_query(&mut conversation, of("types.Other")).await, file_response(b"theirs"));
    assert_eq!(*queried.lock(), ["s33.Some"]);
    let (mut conversation, queried) = conversation_of(&names, |_| Err(weft_api::error(ErrorCode::Internal, "none")));
    let MessageResponse::ErrorResponse(unknown) = send_query(&mut conversation, of("types.Item")).await else {
        panic!("no service defines the type")
    };
    assert_eq!((unknown.error_code, queried.lock().len()), (Code::NotFound as i32, 40));
}

#[tokio::test]
async fn a_failure_of_wefts_own_keeps_its_code() {
    let missing = weft_api::error(ErrorCode::NoInstance, "service default/shop has no instance to call");
    let (mut conversation, _) = conversation_with(Err(missing.clone()));
    let answer = send_query(&mut conversation, MessageRequest::FileContainingSymbol("shop.Cart".into())).await;
    let MessageResponse::ErrorResponse(answer) = answer else { panic!("{answer:?}") };
    assert_eq!(weft_api::from_reflection_message(answer.error_code, &answer.error_message), Some(missing));
}

#[test]
fn both_versions_are_one_on_the_wire() {
    let queried = v1alpha::ServerReflectionRequest {
        host: "h".into(),
        message_request: Some(v1alpha::server_reflection_request::MessageRequest::FileByFilename("f".into())),
    };
    let recast: ServerReflectionRequest = recast(&queried).expect("the same");
    assert_eq!(recast.message_request, Some(MessageRequest::FileByFilename("f".into())));
}

/// Creates a session with a service that has registered descriptors, but whose instances do not support reflection.
/// Also returns the expected response.
fn conversation_about_a_registered() -> (ReflectionSession, QueryLog, MessageResponse) {
    let mut set = prost_types::FileDescriptorSet::default();
    let request = prost_types::DescriptorProto { name: Some("Item".into()), ..Default::default() };
    let service = prost_types::ServiceDescriptorProto { name: Some("Cart".into()), ..Default::default() };
    set.file.push(prost_types::FileDescriptorProto {
        name: Some("shop.proto".into()),
        package: Some("shop".into()),
        syntax: Some("proto3".into()),
        message_type: vec![request],
        service: vec![service],
        ..Default::default()
    });
    let registered = ServiceRecord { descriptors: set.encode_to_vec().into(), ..record("shop.Cart") };
    let refused: QueryResult = Err(weft_api::error(ErrorCode::FailedPrecondition, "no reflection"));
    let (conversation, queried) = conversation_about(vec![registered], move |_| refused.clone());
    (conversation, queried, file_response(&set.file[0].encode_to_vec()))
}

#[tokio::test]
async fn registered_descriptors_avoid_querying_instances() {
    let (mut conversation, queried, file) = conversation_about_a_registered();
    for symbol in ["shop.Cart", "shop.Item"] {
        assert_eq!(
            send_query(&mut conversation, MessageRequest::FileContainingSymbol(symbol.into())).await,
            file,
            "{symbol}"
        );
    }
    assert_eq!(send_query(&mut conversation, MessageRequest::FileByFilename("shop.proto".into())).await, file);
    assert!(queried.lock().is_empty());
}

#[tokio::test]
async fn descriptors_require_call_permission() {
    let (mut conversation, queried, file) = conversation_about_a_registered();
    let view = ClusterView { enforces_access: true, ..ClusterView::clone(&conversation.reflection.view.borrow()) };
    conversation.reflection.view = watch::channel(Arc::new(view)).1;
    for symbol in ["shop.Cart", "shop.Item"] {
        let answer = send_query(&mut conversation, MessageRequest::FileContainingSymbol(symbol.into())).await;
        assert_ne!(answer, file, "{symbol}");
    }
    assert_eq!(*queried.lock(), ["shop.Cart"], "only a query that names the service reaches the mesh, which denies it");
    let names = conversation.reflection.names(&conversation.caller, "");
    assert_eq!(names.len(), BUILT_IN.services().count(), "{names:?}");
}
