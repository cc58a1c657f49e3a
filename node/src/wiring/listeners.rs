//! The last startup step: the listeners and their frontends.

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use tonic::service::Routes;
use weft_api::reflection::DescriptorCache;
use weft_cluster_base::caller::Caller;
use weft_console::Console;
use weft_frontend_grpc::backups::BackupsService;
use weft_frontend_grpc::calls::CallsService;
use weft_frontend_grpc::cluster::ClusterService;
use weft_frontend_grpc::events::EventsService;
use weft_frontend_grpc::handlers::HandlersService;
use weft_frontend_grpc::kafka_groups::KafkaGroupsService;
use weft_frontend_grpc::kafka_transactions::KafkaTransactionsService;
use weft_frontend_grpc::ownership::OwnershipService;
use weft_frontend_grpc::proxy::{self, GrpcProxy};
use weft_frontend_grpc::schedules::SchedulesService;
use weft_frontend_grpc::schemas::SchemasService;
use weft_frontend_grpc::services::DiscoveryService;
use weft_frontend_grpc::topics::TopicsService;
use weft_frontend_grpc::traffic::TrafficService;
use weft_frontend_grpc::{HealthService, ReflectionService};
use weft_frontend_kafka::KafkaListener;
use weft_kubernetes_node::Announcements;
use weft_mesh::{CallProxy, Http2Pool};
use weft_net::budget::MemoryBudget;
use weft_tls::{CertificateMetrics, ServerTls};

use super::NodeContext;
use super::agent_feed::{AgentFeed, FeedInputs};
use super::api::AdminApi;
use super::instance_addresses::AddressVerifier;
use super::local::Ports;
use super::peers::Peers;
use super::planes::DataPlanes;
use super::tunnels::MeshTunnels;
use crate::admin::AdminListener;
use crate::console::ConsoleBackend;

/// Time limit for an instance to respond to a reflection request.
pub(super) const REFLECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts the client, Thrift, Kafka and admin listeners. Shutdown waits for the first three.
pub(super) fn open(
    context: NodeContext<'_>,
    ports: Ports,
    peers: &Peers,
    planes: &DataPlanes,
    api: AdminApi,
) -> (weft_listener::ClientListener, weft_frontend_thrift::ThriftListener, KafkaListener) {
    let NodeContext { config, host, tasks, reload, stopping, metrics, .. } = context;
    let own_ports = super::tunnels::own_ports(&ports);
    let Ports { addresses, tls } = ports;
    let routes = own_services(context, peers, planes, &api);
    let state = http_state(context, peers, planes, &api, routes.clone());
    let queries = planes.calls.grpc.method_kind_queries();
    tasks
        .for_clients()
        .spawn("method kinds", super::method_kinds::serve(queries, state.clone(), Caller::node(context.name)));
    let console = config.admin.console.then(|| open_console(context, peers, planes, &api, &state));

    let kafka = super::kafka::start(context, addresses.kafka, tls.kafka, state.memory.clone(), peers, planes, &api);
    let json = weft_frontend_http::call_router(state.clone());
    let admin_token_registered = api.admin_token_registered.clone();
    let access = api.access.clone();
    let thrift = thrift_listener(context, planes, api, json, tls.thrift);
    let announcements = Announcements::new(peers.registry.clone(), planes.dialer.clone(), config.kubernetes.clone());
    let (copies, private_copies) = tokio::sync::watch::channel(None);
    if config.kubernetes.services && config.access.service_accounts {
        tasks
            .for_clients()
            .spawn("discovery without a majority", announcements.clone().discover_without_majority(copies));
    }
    let inputs = FeedInputs { views: peers.view.clone(), private_copies, policies: planes.network_policies.clone() };
    let tunnels = MeshTunnels {
        calls: planes.calls.http.clone(),
        host: host.clone(),
        addresses: AddressVerifier::new(planes.dialer.clone()),
        announcements,
        network_policies: planes.network_policies.clone(),
        ca_file: config.tls.ca.clone(),
        own_ports,
        view: peers.view.clone(),
        feed: AgentFeed::start(inputs, &tasks.for_clients()),
        dialer: planes.dialer.clone(),
        kafka: kafka.clone(),
        thrift: thrift.clone(),
        stop: stopping.listeners.clone(),
    };
    let frontend = client_listener(context, planes, access, tunnels, routes, state, tls.api);
    frontend.serve(addresses.client, stopping.listeners.clone());
    if let Some(socket) = addresses.public {
        if let Some(tls) = tls.public.clone() {
            let certificate = CertificateMetrics::default();
            metrics.register(|registry| certificate.register(registry, "public"));
            tasks.spawn("public certificate", tls.watch(reload.clone(), certificate));
        }
        frontend.serve_public(socket, tls.public, stopping.listeners.clone());
    }
    for (listener, service) in addresses.thrift {
        thrift.serve(listener, service, stopping.listeners.clone());
    }
    let view = peers.view.clone();
    let replicas = Arc::new(peers.replicas.clone());
    let draining = stopping.draining.clone();
    let admin =
        AdminListener::new(host.clone(), metrics.clone(), view, replicas, draining, console, config.admin.clone());
    let admin = admin.ready_after(admin_token_registered).with_tls(tls.admin, reload.clone(), tasks.for_clients());
    let admin = admin.with_network_policies(planes.network_policies.clone());
    admin.serve(addresses.admin, tasks, stopping.listeners.clone());
    (frontend, thrift, kafka)
}

/// Weft's own gRPC services.
fn own_services(context: NodeContext<'_>, peers: &Peers, planes: &DataPlanes, api: &AdminApi) -> Routes {
    let NodeContext { config, tasks, stopping, .. } = context;
    let message_bytes_max = usize::try_from(config.api.message_bytes_max.as_u64()).unwrap_or(usize::MAX);
    let view = &peers.view;
    let stop = &stopping.listeners;
    let health = HealthService::new(view.clone(), stopping.draining.clone(), stop.clone());
    let reflection = ReflectionService::new(view.clone(), reflection_resolver(planes.calls.grpc.clone()), stop.clone());
    let (reflection, reflection_alpha) = reflection.services();
    EventsService::new(planes.sessions.clone(), tasks.for_clients())
        .into_routes(message_bytes_max)
        .add_service(TopicsService::new(api.topics.clone()).service())
        .add_service(KafkaGroupsService::new(api.kafka_groups.clone()).service())
        .add_service(KafkaTransactionsService::new(api.kafka_groups.transactions()).service())
        .add_service(BackupsService::new(api.backups.clone()).service(message_bytes_max))
        .add_service(SchedulesService::new(api.schedules.clone()).service())
        .add_service(SchemasService::new(api.schemas.clone()).service())
        .add_service(weft_frontend_grpc::access::AccessService::new(api.access_admin.clone()).service())
        .add_service(ClusterService::new(api.cluster.clone(), stop.clone()).service())
        .add_service(DiscoveryService::new(api.services.clone()).service())
        .add_service(CallsService::new(planes.durable.clone()).service())
        .add_service(OwnershipService::new(api.ownership.clone(), stop.clone()).service())
        .add_service(HandlersService::new(api.handlers.clone()).service())
        .add_service(TrafficService::new(api.traffic.clone(), stop.clone()).service())
        .add_service(health.service())
        .add_service(reflection)
        .add_service(reflection_alpha)
}

/// Returns the resolver that forwards reflection requests to instances of users' services.
fn reflection_resolver(calls: CallProxy<Http2Pool>) -> weft_frontend_grpc::reflection::ReflectionResolver {
    Arc::new(move |query| {
        let weft_frontend_grpc::reflection::ReflectionQuery { caller, hops, namespace, grpc_service, request } = query;
        let query = proxy::InstanceQuery { caller, hops, namespace, grpc_service, request };
        let calls = calls.clone();
        Box::pin(async move { proxy::query_instance(&calls, query, REFLECTION_TIMEOUT).await })
    })
}

/// Builds the backends of the HTTP frontend: sessions, the call proxy, and in-process gRPC.
fn http_state(
    context: NodeContext<'_>,
    peers: &Peers,
    planes: &DataPlanes,
    api: &AdminApi,
    routes: Routes,
) -> weft_frontend_http::HttpState {
    let NodeContext { config, tasks, stopping, metrics, .. } = context;
    let descriptors = DescriptorCache::new(peers.view.clone());
    metrics.register(|registry| descriptors.register(registry));
    weft_frontend_http::HttpState {
        sessions: planes.sessions.clone(),
        grpc: weft_frontend_grpc::in_process::channel(
            routes,
            GrpcProxy::new(planes.calls.grpc.clone()).with_durable(planes.durable.clone()),
            api.access.clone(),
        ),
        descriptors,
        calls: planes.calls.http.clone(),
        durable: planes.durable.clone(),
        tasks: tasks.for_clients(),
        memory: MemoryBudget::new(config.api.memory_max.as_u64(), Gauge::default()).named("api.memory_max"),
        body_bytes_max: config.api.message_bytes_max.as_u64(),
        stop: stopping.listeners.clone(),
    }
}

fn open_console(
    context: NodeContext<'_>,
    peers: &Peers,
    planes: &DataPlanes,
    api: &AdminApi,
    state: &weft_frontend_http::HttpState,
) -> Console {
    let NodeContext { config, host, tasks, metrics, .. } = context;
    let backends = ConsoleBackend {
        caller: Caller::anonymous(),
        access: api.access.clone(),
        audit: api.audit.clone(),
        host: host.clone(),
        tasks: tasks.for_clients(),
        metrics: metrics.clone(),
        replicas: peers.replicas.clone(),
        sessions: planes.sessions.clone(),
        forward: planes.forward.clone(),
        durable: planes.durable.clone(),
        cluster: api.cluster.clone(),
        traffic: api.traffic.clone(),
        topics: api.topics.clone(),
        kafka_groups: api.kafka_groups.clone(),
        services: api.services.clone(),
        schedules: api.schedules.clone(),
        handlers: api.handlers.clone(),
        descriptors: state.descriptors.clone(),
        grpc: state.grpc.clone(),
        json: weft_frontend_http::call_router(state.clone()),
    };
    let console = Console::new(Arc::new(backends), config.admin.console_hosts.clone());
    metrics.register(|registry| console.register(registry));
    // Sampling would keep an edge node's links to all other nodes open.
    if config.node.role != crate::config::Role::Edge {
        let console = console.clone();
        tasks.for_clients().spawn("console history", async move { console.record_history().await });
    }
    console
}

/// The listener for gRPC and HTTP.
fn client_listener(
    context: NodeContext<'_>,
    planes: &DataPlanes,
    access: weft_auth::Authenticator,
    tunnels: MeshTunnels,
    routes: Routes,
    state: weft_frontend_http::HttpState,
    tls: Option<Arc<ServerTls>>,
) -> weft_listener::ClientListener {
    let NodeContext { config, tasks, reload, metrics, .. } = context;
    let proxy = GrpcProxy::new(planes.calls.grpc.clone()).with_durable(planes.durable.clone());
    let memory = state.memory.clone();
    let calls: weft_listener::CallHandler =
        Arc::new(move |request, respond, caller| proxy.clone().handle(request, respond, caller));
    let router = weft_frontend_http::router(state, &config.api.cors_origins);
    let matcher = router.clone();
    let http_matcher: weft_listener::HttpRouteMatcher = Arc::new(move |uri, headers| matcher.matches(uri, headers));
    let http: weft_listener::HttpHandler = Arc::new(move |request, forwarding| router.handle(request, forwarding));
    let serves =
        weft_listener::ClientRoutes { routes, calls, http, http_matcher, access, tunnels: Some(Arc::new(tunnels)) };
    let frontend = weft_listener::ClientListener::new(serves, memory, config.api.clone(), tls, tasks.for_clients());
    frontend.watch_certificate(reload.clone());
    metrics.register(|registry| frontend.register(registry));
    frontend
}

fn thrift_listener(
    context: NodeContext<'_>,
    planes: &DataPlanes,
    api: AdminApi,
    json: axum::Router,
    tls: Option<Arc<ServerTls>>,
) -> weft_frontend_thrift::ThriftListener {
    let NodeContext { config, tasks, reload, name, metrics, .. } = context;
    let backends = weft_frontend_thrift::ThriftApi {
        sessions: planes.sessions.clone(),
        topics: api.topics,
        services: api.services,
        schedules: api.schedules,
        bindings: api.handlers,
        cluster: api.cluster,
        durable: Some(planes.durable.clone()),
        json,
        tasks: tasks.for_clients(),
    };
    let calls = planes.calls.thrift.clone();
    let serves = (Some(backends), api.access);
    let frontend =
        weft_frontend_thrift::ThriftListener::new(name, calls, serves, config.thrift.clone(), tls, tasks.for_clients());
    frontend.watch_certificate(reload.clone());
    metrics.register(|registry| frontend.register(registry));
    frontend
}
