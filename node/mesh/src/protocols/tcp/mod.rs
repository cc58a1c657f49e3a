//! Connections to TCP services. Each is one CONNECT call, so that it gets the balancing, roles, limits and statistics of calls.
//!
//! The call's response hands over the path to the instance: a connection that this node relays, or a grant with which the caller's
//! agent connects to the instance's (ADR 046).

mod grants;
mod supervision;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use http::{Method, Request, Response};
use http_body_util::Empty;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use weft_cluster_base::caller::{Caller, Credential};
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::Millis;
use weft_cluster_registry::access::{self, Resource};
use weft_cluster_registry::registry::Service;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::route;
use weft_cluster_routing::route::accepts_grants;
use weft_host::{BoxFuture, FairShare, Io, capacity};
use weft_net::endpoint::{AppProtocol, OpenConnection};
use weft_proto::internal::v1::InstanceRecord;
use weft_proto::v1::{Balance, Error, ErrorCode, Permission};
use weft_telemetry::GaugeGuard;
use weft_tunnel::messages::{self, AgentInstance, CallerIdentity, DirectRoute, GrantRequest, PeerHello, peer_hello};

pub(crate) use grants::GrantChannel;

use super::http1::bodies::{HttpBodySource, start_response};
use super::http1::{Http1Pool, HttpRequest};
use crate::call::CallSpec;
use crate::call::body::{BodyPart, CallClient};
use crate::call::failure::CallError;
use crate::pool::concurrency::stream_permit;
use crate::pool::host_watch::WatchedConnection;
use crate::{CallProxy, CallRouter, PoolContext};

const CONNECT: &str = "CONNECT";
const RELAY_LIMIT: &str = "calls.connections_total_max";

/// The client of a TCP connection.
pub struct TcpCaller {
    /// Its identity.
    pub caller: Caller,
    /// The secret ID of its agent. With keyed balancing, all connections with the same ID reach the same instance.
    pub agent_id: Bytes,
    /// When its client certificate expires.
    pub certificate_expiry: Option<Millis>,
    /// The address of the instance that it has dialled, unless that is the registered one.
    pub dialled_ip: Option<IpAddr>,
}

/// An admitted connection to an instance.
pub struct TcpConnection {
    /// The way to the instance.
    pub path: TcpPath,
    /// The call. It resolves after `path` is dropped, or earlier with the reason why the caller has lost its permission.
    pub ended: BoxFuture<'static, Option<Error>>,
}

/// The way to an instance.
pub enum TcpPath {
    /// This node's connection to it.
    Relayed(Box<dyn Io>),
    /// The route for the caller's agent, and a guard that stands for its connection.
    Direct(DirectRoute, oneshot::Sender<()>),
}

/// The part of a CONNECT request that only this node reads.
#[derive(Clone)]
pub(crate) struct ConnectOptions {
    /// Its `caller_id` is set if the connection is to be direct.
    grant: GrantRequest,
    namespace: String,
    service: String,
}

impl ConnectOptions {
    fn grant_at(&self, pool: &Http1Pool) -> GrantRequest {
        let instance = AgentInstance {
            namespace: self.namespace.clone(),
            service: self.service.clone(),
            address: pool.endpoint.address.clone(),
            pod_port: weft_tunnel::pod_port(&pool.endpoint.tls_name).unwrap_or_default().into(),
        };
        GrantRequest { instance: Some(instance), ..self.grant.clone() }
    }
}

#[derive(Clone)]
struct Handover(Arc<Mutex<Option<TcpPath>>>);

impl TcpCaller {
    /// Returns the identity that is sent to servers' agents.
    pub fn identity(&self, view: &ClusterView) -> CallerIdentity {
        let caller = &self.caller;
        let mut identity = CallerIdentity {
            principal: caller.principal.to_string(),
            groups: access::identity(view, caller).into_iter().skip(1).collect(),
            address: caller.remote.map(|remote| remote.to_string()).unwrap_or_default(),
            ..CallerIdentity::default()
        };
        match &caller.credential {
            Credential::Token(id) => identity.token_id = id.to_string(),
            Credential::Claims(claims) => {
                identity.until_ms = claims.until.0;
                identity.pod = claims.pod.as_deref().unwrap_or_default().to_owned();
            }
            _ => identity.until_ms = self.certificate_expiry.map_or(0, |expiry| expiry.0),
        }
        identity
    }
}

fn connect_call<'a>(caller: Caller, namespace: &'a str, service: &'a str) -> CallSpec<'a> {
    CallSpec {
        caller,
        client: "",
        namespace,
        service,
        method: CONNECT,
        deadline: None,
        idempotent: false,
        once: true,
        key: None,
        hops: 0,
    }
}

fn find_instance<'a>(view: &'a ClusterView, instance: &AgentInstance) -> Option<&'a Arc<InstanceRecord>> {
    let registry = &view.registry;
    let service = registry.service(&instance.namespace, &instance.service);
    if let Some(id) = service.and_then(|service| service.instance_at(&instance.address)) {
        return registry.instance(id);
    }

    // A pod keeps its connections when it leaves a Service. Its port is then an instance of another service.
    let agent: SocketAddr = instance.address.parse().ok()?;
    let mut claimants = registry.instances_claiming(SocketAddr::new(agent.ip(), instance.pod_port.try_into().ok()?));
    claimants.find(|it| it.pod_port != 0 && it.namespace == instance.namespace && accepts_grants(it))
}

/// Returns `caller` as a client of one instance.
fn dialling(caller: Caller, instance: &AgentInstance) -> Caller {
    Caller { dialled_instance: Some(instance.address.as_str().into()), ..caller }
}

impl CallProxy<Http1Pool> {
    /// Opens a TCP connection to an instance of a service. After an error, no instance has received anything.
    ///
    /// If `is_direct`, only instances that [`accepts_grants`] can take the connection.
    pub fn connect_tcp(
        &self,
        client: TcpCaller,
        service: Service,
        is_direct: bool,
    ) -> BoxFuture<'static, Result<TcpConnection, Error>> {
        let calls = self.clone();
        Box::pin(async move {
            let share = if is_direct { None } else { Some(calls.router.relay_share(&client.caller)?) };
            let head = calls.connect_request(&client, &service, is_direct);
            // A key would also tie the agent to one side of a split.
            let is_keyed = service.record().balance() == Balance::Keyed && !client.agent_id.is_empty();
            let key = is_keyed.then(|| route::key_hash(&client.agent_id));
            let started = start_response(move |mut sink| async move {
                let _share = share;
                let record = service.record();
                let call = CallSpec { key, ..connect_call(client.caller, &record.namespace, &record.name) };
                let body = HttpBodySource::new(Empty::<Bytes>::new(), |_| CallError::Gone);
                let outcome = calls.proxy(&call, &head, body, &mut sink).await;
                calls.metrics().ended(&outcome);
                outcome
            });

            let aborted = || error(ErrorCode::Unreachable, "the connection to the instance was aborted");
            let (head, call) = match started.await {
                Ok(response) => response.into_parts(),
                Err(CallError::Failed(failed)) => return Err(failed.error),
                Err(_) => return Err(aborted()),
            };
            let path = head.extensions.get().and_then(|Handover(path)| path.lock().take()).ok_or_else(aborted)?;
            let ended = Box::pin(async move {
                match call.finish().await {
                    Err(CallError::Failed(failed)) => Some(failed.error),
                    _ => None,
                }
            });
            Ok(TcpConnection { path, ended })
        })
    }

    /// Checks that a connection to one of `instances` would be permitted. It records nothing.
    ///
    /// # Errors
    /// The denial by roles or by network rules.
    pub fn check_tcp<'a>(
        &self,
        view: &ClusterView,
        caller: Caller,
        service: &Service,
        instances: impl Iterator<Item = &'a InstanceRecord>,
    ) -> Result<(), Error> {
        let record = service.record();
        let call = connect_call(caller, &record.namespace, &record.name);
        crate::checks::authorization::allowed(view, &call, "")?;
        let Some(rules) = self.router.network_rules(&call) else { return Ok(()) };
        let results = instances.map(|instance| rules.check(&call.caller, record, Some(instance)));
        results.reduce(Result::or).unwrap_or(Ok(()))
    }

    fn connect_request(&self, client: &TcpCaller, service: &Service, is_direct: bool) -> HttpRequest {
        let caller_id = if is_direct { weft_tunnel::caller_id(&client.agent_id).into() } else { Bytes::new() };
        let dialled_ip = client.dialled_ip.map(|ip| ip.to_string()).unwrap_or_default();
        let mut head = Request::new(());
        *head.method_mut() = Method::CONNECT;
        head.extensions_mut().insert(ConnectOptions {
            grant: GrantRequest {
                caller: Some(client.identity(&self.view())),
                caller_id,
                dialled_ip,
                ..GrantRequest::default()
            },
            namespace: service.record().namespace.clone(),
            service: service.record().name.clone(),
        });
        HttpRequest(head)
    }

    /// Connects to an instance's agent for a caller that cannot reach it. The agent admits only those who have a grant.
    ///
    /// # Errors
    /// A denial, `NO_INSTANCE`, `OVERLOADED` or `UNREACHABLE`.
    pub fn connect_to_agent<'a>(
        &'a self,
        caller: &'a Caller,
        target: &'a AgentInstance,
    ) -> BoxFuture<'a, Result<Box<dyn Io>, Error>> {
        Box::pin(async move {
            let service = Resource::Service(&target.namespace, &target.service);
            if !access::needs_no_role(&self.view(), &dialling(caller.clone(), target), service) {
                access::check(&self.view(), caller, Permission::Call, service)?;
            }
            let found = self.find_newest_instance(target).await?;
            let missing = || error(ErrorCode::NoInstance, "the instance is no longer registered");
            let instance = found.filter(|instance| accepts_grants(instance)).ok_or_else(missing)?;

            let held = (self.router.relay_share(caller)?, relay_permit(&self.router.shared)?);
            let dialled = self.pool(&instance).dial(AppProtocol::AgentRelay).await;
            let io = dialled.map_err(|reason| error(ErrorCode::Unreachable, reason))?;
            Ok(Box::new(OpenConnection::new(Box::new(io), held)) as Box<dyn Io>)
        })
    }

    async fn find_newest_instance(&self, target: &AgentInstance) -> Result<Option<Arc<InstanceRecord>>, Error> {
        let known = find_instance(&self.view(), target).cloned();
        match known {
            Some(instance) => Ok(Some(instance)),
            None => self.find_newest(|view| find_instance(view, target).cloned()).await,
        }
    }
}

impl CallRouter {
    fn relay_share(&self, caller: &Caller) -> Result<FairShare, Error> {
        let max = u64::from(self.shared.config.connections_total_max);
        // If none is free, the limit itself rejects the connection.
        let free = (self.shared.connection_permits.available_permits() as u64).saturating_sub(max / 4).max(1);
        self.tcp_shares.take_for(caller, free, RELAY_LIMIT, max)
    }
}

fn relay_permit(shared: &PoolContext) -> Result<OwnedSemaphorePermit, Error> {
    stream_permit(shared).ok_or_else(|| {
        let message = format!("streams and TCP connections use three quarters of {RELAY_LIMIT}");
        capacity::overloaded(RELAY_LIMIT, shared.config.connections_total_max.into(), message)
    })
}

/// Makes one attempt of a CONNECT call. It ends when the path that it has handed over is dropped.
pub(crate) async fn send(
    pool: &Http1Pool,
    head: &HttpRequest,
    client: &mut impl CallClient<Http1Pool>,
) -> Result<(), CallError> {
    let Some(options) = head.0.extensions().get::<ConnectOptions>() else {
        return Err(CallError::refused(
            ErrorCode::FailedPrecondition,
            "a TCP service is reached only through an agent",
        ));
    };
    let (open, closed) = oneshot::channel::<()>();
    let path = if options.grant.caller_id.is_empty() {
        let held = (relay_permit(&pool.shared)?, open);
        let io = WatchedConnection::new(dial(pool, options).await?, pool.shared.view.clone(), pool.id);
        let counted = GaugeGuard::new(pool.shared.metrics.connections_open.clone());
        TcpPath::Relayed(Box::new(OpenConnection::new(Box::new(io), (held, counted))))
    } else {
        TcpPath::Direct(direct_route(pool, options).await?, open)
    };

    let mut response = Response::new(());
    response.extensions_mut().insert(Handover(Arc::new(Mutex::new(Some(path)))));
    client.head(response, false).await?;
    // Nothing is sent on the channel.
    let _ = closed.await;
    client.put(BodyPart::End).await
}

async fn direct_route(pool: &Http1Pool, options: &ConnectOptions) -> Result<DirectRoute, CallError> {
    let Some(grants) = &pool.grants else {
        return Err(CallError::refused(ErrorCode::FailedPrecondition, "the instance accepts no direct connections"));
    };
    let grant = options.grant_at(pool);
    let secret = grants.request(pool, &grant).await?;
    let GrantRequest { instance, dialled_ip, .. } = grant;
    Ok(DirectRoute { instance, ca_pem: pool.endpoint.tls_ca_pem.clone(), secret, dialled_ip })
}

/// Uses a grant if the instance's agent accepts them, so that it learns who the caller is.
async fn dial(pool: &Http1Pool, options: &ConnectOptions) -> Result<Box<dyn Io>, CallError> {
    let Some(grants) = &pool.grants else {
        return pool.connect(AppProtocol::Other).await.map_err(CallError::unreachable);
    };
    let secret = grants.request(pool, &options.grant_at(pool)).await?;
    let mut io = pool.connect(AppProtocol::AgentRelay).await.map_err(CallError::unreachable)?;
    let hello = PeerHello { kind: Some(peer_hello::Kind::Secret(secret)) };
    messages::write(&mut io, &hello).await.map_err(|error| CallError::unreachable(error.to_string()))?;
    Ok(io)
}
