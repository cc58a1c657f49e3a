//! Connects agents' tunnels to the mesh, and to the Kafka and Thrift frontends.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use http::HeaderValue;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use weft_api::error;
use weft_auth::AgentIdentity;
use weft_cluster_agent::{is_behind, version_of};
use weft_cluster_base::SERVING_LEVEL_MIN;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::registry::{Service, names};
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::route;
use weft_frontend_kafka::KafkaListener;
use weft_frontend_thrift::{ThriftListener, ThriftTunnel};
use weft_host::{BoxFuture, Host};
use weft_kubernetes_node::{Announcements, NetworkPolicies};
use weft_listener::{RequestsTarget, TcpCall, TcpFallback, TunnelBackend, TunnelRejection, TunnelTarget};
use weft_mesh::{CallProxy, Http1Pool, TcpCaller, TcpConnection, TcpPath};
use weft_proto::v1::{Error, ErrorCode};
use weft_tunnel::{AGENT_RELAY, KAFKA_API, OWN_API, THRIFT_API, TunnelRequest, TunnelResponse};

use super::agent_feed::{AgentFeed, is_current};
use super::destinations::{self, TunnelDestination};
use super::instance_addresses::AddressVerifier;
use super::local::Ports;

pub(super) struct MeshTunnels {
    pub(super) calls: CallProxy<Http1Pool>,
    pub(super) host: Arc<dyn Host>,
    pub(super) addresses: AddressVerifier,
    pub(super) announcements: Announcements,
    pub(super) network_policies: Option<Arc<NetworkPolicies>>,
    /// `tls.ca`. It is read for each request, so that agents follow a rotation.
    pub(super) ca_file: PathBuf,
    pub(super) own_ports: BTreeMap<u32, String>,
    pub(super) view: watch::Receiver<Arc<ClusterView>>,
    pub(super) feed: AgentFeed,
    /// Has the node's key.
    pub(super) dialer: weft_net::endpoint::Dialer,
    pub(super) kafka: KafkaListener,
    pub(super) thrift: ThriftListener,
    pub(super) stop: CancellationToken,
}

/// Returns the destination that stands for each of the node's client ports.
pub(super) fn own_ports(Ports { addresses, .. }: &Ports) -> BTreeMap<u32, String> {
    let kafka = addresses.kafka.listeners.iter().map(|(socket, _)| (socket, KAFKA_API.to_owned()));
    let thrift = addresses.thrift.iter().map(|(socket, service)| (socket, format!("{THRIFT_API}/{service}")));
    let all = kafka.chain(thrift).chain([(&addresses.client, OWN_API.to_owned())]);
    all.map(|(socket, destination)| (socket.local_addr().port().into(), destination)).collect()
}

/// Returns whether the node may lack a revocation that the agent has applied.
fn has_missed_changes(view: &ClusterView, request: &TunnelRequest) -> bool {
    !is_current(view) && request.accepts_isolated.is_some_and(|it| is_behind(version_of(&view.registry), it))
}

impl MeshTunnels {
    fn kafka_target(&self, agent: AgentIdentity, address: String) -> TunnelTarget {
        let kafka = self.kafka.clone();
        TunnelTarget::Frontend(Box::new(move |connection, permit| {
            Box::pin(async move { kafka.serve_tunnel(connection, permit, agent, &address).await })
        }))
    }

    fn thrift_target(&self, tunnel: ThriftTunnel) -> TunnelTarget {
        let thrift = self.thrift.clone();
        let stop = self.stop.clone();
        TunnelTarget::Frontend(Box::new(move |connection, permit| {
            Box::pin(async move { thrift.serve_tunnel(connection, permit, tunnel, stop).await })
        }))
    }

    pub(super) async fn find_destination(
        &self,
        caller: &Caller,
        request: &TunnelRequest,
    ) -> Result<TunnelDestination, Error> {
        let found = self.find_registered(caller, request).await?;
        if let Some(policies) = &self.network_policies {
            let view = self.calls.view().clone();
            if found.can_be_dialled_directly(&view, caller, request)
                && policies.leaves_to_plugin(caller, found.service.record(), found.candidates(&view))
            {
                return Err(route::unknown_alias("service", &request.namespace, &request.destination));
            }
        }
        Ok(found)
    }

    async fn find_registered(&self, caller: &Caller, request: &TunnelRequest) -> Result<TunnelDestination, Error> {
        let view = self.calls.view().clone();
        if let Some(found) = destinations::find(&view, &self.addresses, caller, request).await? {
            return Ok(found);
        }

        // The alias or the instance may have just been added through another node.
        let caught_up = self.calls.find_newest(|_| None::<()>).await;
        let view = self.calls.view().clone();
        match destinations::find(&view, &self.addresses, caller, request).await? {
            Some(found) => Ok(found),
            None => caught_up.and(Err(route::unknown_alias("service", &request.namespace, &request.destination))),
        }
    }

    async fn service_target(&self, caller: Caller, request: &TunnelRequest) -> Result<TunnelTarget, TunnelRejection> {
        let found = self.find_destination(&caller, request).await?;
        if !found.is_tcp() {
            // A denied request gets its response later.
            let checked = found.check_up(&self.calls.view(), &caller);
            checked
                .or_else(|error| if weft_auth::is_refusal(&error) { Ok(()) } else { Err(error) })
                .map_err(TunnelRejection::of_tcp_service)?;
        }
        let TunnelDestination { service, instance, header } = found.clone();
        let caller = Caller { dialled_instance: instance, ..caller };

        let record = service.record();
        if let Some(name) = record.name.strip_prefix(names::THRIFT) {
            let agent = AgentIdentity { caller, namespace: record.namespace.as_str().into() };
            return Ok(self.thrift_target(ThriftTunnel { agent, service: name.to_owned(), is_alias: true }));
        }
        let tcp_caller = TcpCaller {
            caller: caller.clone(),
            agent_id: request.agent_id.clone(),
            certificate_expiry: None,
            dialled_ip: found.other_ip(request),
        };
        if found.is_tcp() {
            let call = self.relayed_call(tcp_caller, service).await;
            return call.map(TunnelTarget::Tcp).map_err(TunnelRejection::of_tcp_service);
        }

        let destination = HeaderValue::try_from(header)
            .map_err(|_| error(ErrorCode::InvalidArgument, "the tunnel's alias has control characters"))?;
        let went_down = Box::pin(found.went_down(self.view.clone(), caller.clone(), request.serves_pod));
        let fallback = service.is_implicit().then(|| TcpFallback {
            is_grpc: names::is_grpc(&record.name),
            is_tls_only: !record.declaration.as_ref().is_some_and(|declaration| declaration.is_permissive),
            connect: self.relayed_call(tcp_caller, service.clone()),
        });
        let fallback = fallback.map(Box::new);
        let target = RequestsTarget { destination, instance: caller.dialled_instance, went_down, fallback };
        Ok(TunnelTarget::Requests(Some(target)))
    }

    fn relayed_call(&self, caller: TcpCaller, service: Service) -> BoxFuture<'static, Result<TcpCall, Error>> {
        let connecting = self.calls.connect_tcp(caller, service, false);
        Box::pin(async move {
            let TcpConnection { path, ended } = connecting.await?;
            let TcpPath::Relayed(io) = path else { unreachable!("no direct path was requested") };
            Ok(TcpCall { io, ended: Box::pin(async move { drop(ended.await) }) })
        })
    }

    /// Connects to the agent of an instance, for a caller whose direct path to it is blocked.
    async fn agent_target(&self, caller: &Caller, request: &TunnelRequest) -> Result<TunnelTarget, TunnelRejection> {
        let instance = request.instance.clone().unwrap_or_default();
        let io = self.calls.connect_to_agent(caller, &instance).await.map_err(TunnelRejection::of_tcp_service)?;
        let (open, closed) = tokio::sync::oneshot::channel::<()>();
        let io = Box::new(weft_net::endpoint::OpenConnection::new(io, open));
        Ok(TunnelTarget::Tcp(TcpCall { io, ended: Box::pin(async move { drop(closed.await) }) }))
    }
}

impl TunnelBackend for MeshTunnels {
    fn is_of_other_cluster(&self, request: &TunnelRequest) -> bool {
        let own = self.view.borrow().registry.cluster_id();
        request.accepts_isolated.is_some_and(|version| ![0, own].contains(&version.cluster_id))
    }

    fn redirected(&self) -> BoxFuture<'_, TunnelResponse> {
        let mut views = self.view.clone();
        Box::pin(async move {
            let view = views.wait_for(|view| view.registry.redirect().is_some()).await.map(|view| view.clone()).ok();
            let Some(view) = view else { return std::future::pending().await };
            TunnelResponse {
                error: view.registry.check_not_redirected().err(),
                redirect_addresses: view.registry.redirect().map(|it| it.client_addresses.clone()).unwrap_or_default(),
                ..TunnelResponse::default()
            }
        })
    }

    fn describe<'a>(
        &'a self,
        caller: &'a Caller,
        request: &'a TunnelRequest,
    ) -> BoxFuture<'a, Result<TunnelResponse, Error>> {
        Box::pin(async move {
            let view = self.calls.view().clone();
            if view.registry.level() < SERVING_LEVEL_MIN || has_missed_changes(&view, request) {
                return Err(error(ErrorCode::NotReady, "this node has not caught up with its cluster"));
            }
            let usable = view.registry.nodes().filter(|node| !node.draining && view.usable(NodeId(node.id)));
            let zones = usable.map(|node| (node.client_address.clone(), node.zone.clone())).collect();

            let disk = self.host.disk();
            let file = self.ca_file.clone();
            let cas = self.host.run_blocking(move || weft_tls::read_certificates(&*disk, &file)).await;
            let cas = cas.map_err(|failure| error(ErrorCode::NotReady, failure.to_string()))?;
            let mut response = TunnelResponse {
                zones,
                node_cas: cas.iter().map(|ca| ca.to_vec().into()).collect(),
                own_ports: self.own_ports.clone(),
                ..TunnelResponse::default()
            };
            if request.captures {
                response.captured_aliases = destinations::captured_addresses(&view, caller, &request.namespace);
                response.name_aliases = destinations::name_aliases(&view.registry, &request.namespace);
            }
            Ok(response)
        })
    }

    fn connect<'a>(
        &'a self,
        caller: Caller,
        request: &'a TunnelRequest,
    ) -> BoxFuture<'a, Result<TunnelTarget, TunnelRejection>> {
        Box::pin(async move {
            let namespace = names::namespace_or_default(&request.namespace);
            names::check("namespace", namespace)
                .map_err(|reason| error(ErrorCode::InvalidArgument, reason.to_string()))?;
            if has_missed_changes(&self.calls.view(), request) {
                return Err(error(ErrorCode::NotReady, "this node has not caught up with its cluster").into());
            }
            let agent = AgentIdentity { caller, namespace: namespace.into() };
            match request.destination.split_once('/').unwrap_or((&request.destination, "")) {
                (KAFKA_API, "") => Ok(self.kafka_target(agent, request.broker_address.clone())),
                (THRIFT_API, service) => {
                    Ok(self.thrift_target(ThriftTunnel { agent, service: service.to_owned(), is_alias: false }))
                }
                (AGENT_RELAY, "") => self.agent_target(&agent.caller, request).await,
                _ => self.service_target(agent.caller, request).await,
            }
        })
    }

    fn record_denial<'a>(&'a self, caller: &'a Caller, request: &'a TunnelRequest) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let view = self.calls.view().clone();
            if let Ok(Some(found)) = destinations::find(&view, &self.addresses, caller, request).await {
                self.calls.record_denial(caller, found.service.record());
            }
        })
    }
}
