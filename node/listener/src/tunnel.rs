//! Serves an agent's tunnel as a connection with a fixed caller and destination.

use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use http::HeaderValue;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use weft_api::error;
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::registry::REDIRECT_DELAY;
use weft_host::{BoxFuture, Connection, ConnectionPermit, FairShare, Io, Subtask, capacity, hang_up};
use weft_net::budget::MemoryGrant;
use weft_proto::v1::{Error, ErrorCode};
use weft_tls::PrefixedIo;
use weft_tunnel::{CONTROL_API, OWN_API, TunnelIo, TunnelRequest, TunnelResponse};

use super::control::{ControlAgent, ControlBackend};
use super::fallback::TcpFallback;
use super::handshake::{DetectedConnection, Peer};
use super::metrics::RejectReason;
use super::origin::{Origin, Workload};
use super::request::RequestGuard;
use super::sniff::{Protocol, sniff};
use super::{ClientListener, ConnectionSlot, PLAINTEXT_MESSAGE, TLS_BUFFER_BYTES};

/// The memory of a tunnel that is not served as HTTP: its relay's buffers, and the TLS records of its instance.
const TUNNEL_BYTES: u64 = 64 << 10;

/// Resolves the destinations of tunnels.
pub trait TunnelBackend: ControlBackend {
    /// Returns the nodes, their CAs, and the destinations that an agent captures.
    fn describe<'a>(
        &'a self,
        caller: &'a Caller,
        request: &'a TunnelRequest,
    ) -> BoxFuture<'a, Result<TunnelResponse, Error>>;
    /// Finds the destination, and connects to it if it is a TCP service.
    fn connect<'a>(
        &'a self,
        caller: Caller,
        request: &'a TunnelRequest,
    ) -> BoxFuture<'a, Result<TunnelTarget, TunnelRejection>>;
    /// Counts a tunnel whose caller has no valid token or no role as a denied call to its destination.
    fn record_denial<'a>(&'a self, caller: &'a Caller, request: &'a TunnelRequest) -> BoxFuture<'a, ()>;
    /// Returns whether an agent's table is from another cluster than this node's.
    fn is_of_other_cluster(&self, request: &TunnelRequest) -> bool;
    /// Resolves once another cluster has taken over, with the response that sends an agent there.
    fn redirected(&self) -> BoxFuture<'_, TunnelResponse>;
}

/// Serves a connection in another protocol than HTTP.
pub type TunnelFrontend = Box<dyn for<'a> FnOnce(Connection, &'a ConnectionPermit) -> BoxFuture<'a, ()> + Send>;

/// The receiver of a tunnel's bytes.
pub enum TunnelTarget {
    /// This listener, which routes HTTP and gRPC requests one by one. Without a target, they are for the node's own API.
    Requests(Option<RequestsTarget>),
    /// An instance of a TCP service.
    Tcp(TcpCall),
    /// The Kafka or Thrift frontend.
    Frontend(TunnelFrontend),
}

/// The HTTP or gRPC service of all requests in a tunnel.
pub struct RequestsTarget {
    /// The value of the header that selects the service.
    pub destination: HeaderValue,
    /// The registered address of the instance that the workload has dialled, if any.
    pub instance: Option<Arc<str>>,
    /// Resolves when that instance is down, or the service has left the mesh. The tunnel then closes after its requests, so that the
    /// workload dials again.
    pub went_down: BoxFuture<'static, ()>,
    /// Set if only the name of a port suggests the service's protocol.
    pub fallback: Option<Box<TcpFallback>>,
}

/// The reason why a tunnel does not reach its destination.
pub struct TunnelRejection {
    /// The error for the agent.
    pub error: Error,
    /// Whether the destination is a TCP service or one instance, which the error then concerns.
    pub is_tcp_service: bool,
}

impl TunnelRejection {
    /// Returns the rejection for an error of a TCP service.
    pub fn of_tcp_service(error: Error) -> TunnelRejection {
        TunnelRejection { error, is_tcp_service: true }
    }

    pub(super) fn into_response(self) -> TunnelResponse {
        TunnelResponse { error: Some(self.error), is_tcp_service: self.is_tcp_service, ..TunnelResponse::default() }
    }
}

impl From<Error> for TunnelRejection {
    fn from(error: Error) -> TunnelRejection {
        TunnelRejection { error, is_tcp_service: false }
    }
}

/// A connection to an instance of a TCP service.
pub struct TcpCall {
    /// The connection.
    pub io: Box<dyn Io>,
    /// Resolves after `io` is dropped, or earlier if the caller loses its permission.
    pub ended: BoxFuture<'static, ()>,
}

/// An authenticated tunnel within the listener's limits.
struct AdmittedTunnel {
    /// The caller with its first token.
    caller: Caller,
    workload: Workload,
    slot: ConnectionSlot,
    memory: MemoryGrant,
}

/// The reason why a tunnel is not admitted, with its caller as far as that is known.
struct Refusal {
    error: Error,
    caller: Caller,
}

impl ClientListener {
    pub(super) async fn serve_tunnel(
        &self,
        client: DetectedConnection,
        permit: &ConnectionPermit,
        lacks_tls: bool,
        stop: CancellationToken,
    ) {
        let listener = &self.inner;
        let DetectedConnection { io, peer, first, .. } = client;
        let certificate_time_left = weft_tls::certificate_time_left(&*io);
        let mut io = PrefixedIo::new(Bytes::copy_from_slice(first.bytes()), io);
        let request = timeout(listener.config.handshake_timeout, weft_tunnel::read_request(&mut io)).await;
        let (Ok(Ok(request)), Some(backend)) = (request, &listener.tunnels) else {
            return listener.metrics.refused(RejectReason::Protocol);
        };
        if lacks_tls {
            listener.metrics.refused(RejectReason::Plain);
            return finish(io, Err(error(ErrorCode::FailedPrecondition, PLAINTEXT_MESSAGE))).await;
        }
        // Open tunnels are renewed even if the node has no capacity for another.
        if request.destination.is_empty() {
            listener.renewals.offer(&request);
        }
        // An outdated registry could deny a valid caller, whose agent would then close all its connections.
        if request.destination == CONTROL_API
            && let Err(rejection) = backend.check_current(request.accepts_isolated)
        {
            return finish(io, Err(rejection)).await;
        }
        let tunnel = match self.admit_tunnel(&request, &peer).await {
            Ok(tunnel) => tunnel,
            // Nodes that have lost their disks and founded a new cluster revoke nothing of the old one.
            Err(Refusal { error: refusal, .. })
                if weft_auth::is_refusal(&refusal) && backend.is_of_other_cluster(&request) =>
            {
                let message =
                    format!("this node belongs to another cluster than the agent's last: {}", refusal.message);
                return finish(io, Err(error(ErrorCode::NotReady, message))).await;
            }
            Err(Refusal { error, caller }) => {
                if weft_auth::is_refusal(&error) {
                    backend.record_denial(&caller, &request).await;
                }
                return finish(io, Err(error)).await;
            }
        };
        let mut redirected = if request.follows_redirects { backend.redirected() } else { Box::pin(pending()) };
        if let Some(response) = (&mut redirected).now_or_never() {
            return finish(io, Ok(response)).await;
        }
        if request.destination == CONTROL_API {
            let caller = Caller { has_agent: true, ..tunnel.caller.clone().over(peer.is_encrypted) };
            let expires_at = certificate_time_left.map(|left| tokio::time::Instant::now() + left);
            let agent = ControlAgent { caller, request, certificate_expires_at: expires_at };
            tokio::select! {
                biased;
                () = Box::pin(self.serve_control(io, agent, backend.clone(), stop)) => return,
                _ = redirected => return,
            }
        }
        let _share = match self.tunnel_share(&request, &tunnel.caller) {
            Ok(share) => share,
            Err(rejection) => return finish(io, Err(rejection)).await,
        };

        let connected = listener.access.connected();
        let target = match &*request.destination {
            "" => return finish(io, backend.describe(&tunnel.caller, &request).await).await,
            OWN_API => Ok(TunnelTarget::Requests(None)),
            _ => backend.connect(Caller { via: connected.via(), ..tunnel.workload.caller.clone() }, &request).await,
        };
        let target = match target {
            Ok(target) => target,
            Err(rejection) => return finish(io, Ok(rejection.into_response())).await,
        };
        let response = TunnelResponse { is_tcp_service: matches!(target, TunnelTarget::Tcp(_)), ..Default::default() };
        if weft_tunnel::respond(&mut io, &response).await.is_err() {
            return;
        }

        let (io, control) = TunnelIo::new(io);
        let io = Box::new(io);
        let _renewable = listener.renewals.add(&request, control.token.clone());
        let session = tunnel.workload.caller.clone();
        let token = request.token.clone();
        let stop = stop.child_token();
        let retirement = retire(redirected, stop.clone(), matches!(target, TunnelTarget::Frontend(_)));
        let session_ended =
            listener.access.session_ended(&token, tunnel.caller.clone(), session, control.token.subscribe());
        let mut is_draining = control.is_draining.clone();
        let drains = matches!(target, TunnelTarget::Requests(_)).then(|| stop.clone());
        let mut ended = pin!(async {
            let drain = async {
                if let Some(stop) = drains
                    && is_draining.wait_for(|is_draining| *is_draining).await.is_ok()
                {
                    stop.cancel();
                }
                pending().await
            };
            tokio::select! {
                biased;
                reason = session_ended => reason,
                reason = retirement => reason,
                reason = drain => reason,
            }
        });
        let serving = async {
            match target {
                TunnelTarget::Requests(target) => self.serve_tunnel_requests(io, peer, tunnel, target, stop).await,
                TunnelTarget::Tcp(call) if request.is_heartbeat => {
                    stop.run_until_cancelled(weft_tunnel::relay(io, call.io)).await;
                }
                TunnelTarget::Tcp(call) => self.relay_tunnel(io, call, tunnel).await,
                TunnelTarget::Frontend(serve) => serve(Connection { io, remote: peer.remote }, permit).await,
            }
        };
        // Polling the cluster's view takes a lock that all connections share.
        let mut supervision = Subtask::default();
        tokio::select! {
            biased;
            reason = poll_fn(|cx| supervision.poll(cx, |cx| ended.as_mut().poll(cx))) => {
                tracing::debug!(reason = reason.message, "closed an agent's tunnel");
            }
            () = serving => {}
        }
    }

    #[expect(clippy::result_large_err, reason = "it is moved once per tunnel")]
    async fn admit_tunnel(&self, request: &TunnelRequest, peer: &Peer) -> Result<AdmittedTunnel, Refusal> {
        let listener = &self.inner;
        let anonymous = |error| Refusal { error, caller: Caller::anonymous().at(peer.remote) };
        let (slot, memory) = self.reserve_tunnel().map_err(anonymous)?;

        let token = Some(&*request.token).filter(|token| !token.is_empty());
        if let Some(refresh) = listener.access.pending_refresh(token) {
            refresh.await;
        }
        let caller = listener.access.caller(token, peer.certified.as_ref(), peer.remote).map_err(anonymous)?;
        if let Err(error) = listener.access.check_known(&caller) {
            return Err(Refusal { error, caller: caller.over(peer.is_encrypted) });
        }

        let destination = header_value(&request.destination).map_err(anonymous)?;
        let workload = Workload {
            caller: Caller { has_agent: true, ..listener.access.session_caller(&caller).over(peer.is_encrypted) },
            namespace: header_value(&request.namespace).map_err(anonymous)?,
            destination: Some(destination).filter(|destination| destination != OWN_API),
        };
        Ok(AdmittedTunnel { caller, workload, slot, memory })
    }

    fn reserve_tunnel(&self) -> Result<(ConnectionSlot, MemoryGrant), Error> {
        let listener = &self.inner;
        let overloaded = |reason, limit: &str, max: u64| {
            listener.metrics.refused(reason);
            capacity::overloaded(limit, max, format!("this node cannot take another connection ({limit} is {max})"))
        };
        let slot = ConnectionSlot::take(listener).ok_or_else(|| {
            overloaded(RejectReason::Connections, "api.connections_max", listener.config.connections_max.into())
        })?;
        let memory = listener
            .budget
            .take(TUNNEL_BYTES)
            .ok_or_else(|| overloaded(RejectReason::Memory, "api.memory_max", listener.config.memory_max.as_u64()))?;
        Ok((slot, memory))
    }

    /// Counts an admitted tunnel for its workload. A description of the cluster ends at once, and is not counted.
    fn tunnel_share(&self, request: &TunnelRequest, caller: &Caller) -> Result<Option<FairShare>, Error> {
        if request.destination.is_empty() {
            return Ok(None);
        }
        let listener = &self.inner;
        let free_slots = u64::from(listener.config.connections_max.saturating_sub(self.connections()));
        let free_memory = listener.budget.left().max(0).unsigned_abs() / (TUNNEL_BYTES + TLS_BUFFER_BYTES);
        let (limit, max) = match free_slots <= free_memory {
            true => ("api.connections_max", listener.config.connections_max.into()),
            false => ("api.memory_max", listener.config.memory_max.as_u64()),
        };
        // This tunnel already has its slot and memory.
        let share = listener.tunnel_shares.take_for(caller, free_slots.min(free_memory) + 1, limit, max);
        share.map(Some).inspect_err(|_| listener.metrics.refused(RejectReason::Connections))
    }

    async fn relay_tunnel(&self, io: Box<dyn Io>, mut call: TcpCall, tunnel: AdmittedTunnel) {
        // Shutdown waits for it like for any other call.
        let _open = RequestGuard::new(self.inner.clone(), tunnel.memory);
        tokio::select! {
            biased;
            () = &mut call.ended => {}
            _ = weft_tunnel::relay(io, call.io) => call.ended.await,
        }
    }

    async fn serve_tunnel_requests(
        &self,
        mut io: Box<dyn Io>,
        peer: Peer,
        tunnel: AdmittedTunnel,
        mut target: Option<RequestsTarget>,
        stop: CancellationToken,
    ) {
        let stopped = async {
            stop.cancelled().await;
            sleep(super::FIRST_REQUEST_WAIT).await;
        };
        // A client's pool may open a connection long before it has a request.
        let sniffed = tokio::select! {
            biased;
            sniffed = timeout(self.inner.config.idle_timeout, sniff(&mut io)) => sniffed,
            () = stopped => return,
        };
        let Ok(Ok((protocol, first))) = sniffed else { return };
        if let Some(fallback) = target.as_mut().and_then(|target| target.fallback.take())
            && fallback.takes(protocol, &first)
        {
            let io = Box::new(PrefixedIo::new(Bytes::copy_from_slice(first.bytes()), io));
            return match fallback.connect.await {
                Ok(call) => Box::pin(self.relay_tunnel(io, call, tunnel)).await,
                Err(error) => tracing::debug!(reason = error.message, "cannot relay a workload's connection"),
            };
        }
        if !matches!(protocol, Protocol::Http1 | Protocol::Http2) {
            tracing::debug!(destination = ?tunnel.workload.destination, "a workload sent neither HTTP nor gRPC");
            return self.inner.metrics.refused(RejectReason::Protocol);
        }

        drop((tunnel.slot, tunnel.memory));
        let mut workload = tunnel.workload;
        let mut went_down: BoxFuture<'static, ()> = Box::pin(pending());
        if let Some(target) = target {
            workload.destination = Some(target.destination);
            workload.caller.dialled_instance = target.instance;
            went_down = target.went_down;
        }
        // The application itself uses http://, and its server must not redirect it to https://.
        let peer = Peer { is_encrypted: false, origin: Origin::Agent(Arc::new(workload)), ..peer };
        let stop = stop.child_token();
        let mut serving = pin!(self.serve_client(DetectedConnection { io, peer, protocol, first }, stop.clone()));
        let mut supervision = Subtask::default();
        tokio::select! {
            biased;
            () = poll_fn(|cx| supervision.poll(cx, |cx| went_down.as_mut().poll(cx))) => stop.cancel(),
            () = &mut serving => return,
        }
        serving.await;
    }
}

/// Makes a tunnel's workload dial again after a redirect. Requests finish first, and a TCP service's connections stay open.
async fn retire(redirected: BoxFuture<'_, TunnelResponse>, stop: CancellationToken, is_frontend: bool) -> Error {
    let response = redirected.await;
    stop.cancel();
    if !is_frontend {
        return pending().await;
    }
    sleep(REDIRECT_DELAY).await;
    response.error.unwrap_or_default()
}

fn header_value(text: &str) -> Result<HeaderValue, Error> {
    let invalid = |_| error(ErrorCode::InvalidArgument, "the tunnel's namespace or destination has control characters");
    HeaderValue::from_str(text).map_err(invalid)
}

/// Sends a response that no data follows.
async fn finish(mut io: PrefixedIo, result: Result<TunnelResponse, Error>) {
    let response = result.unwrap_or_else(|error| TunnelResponse { error: Some(error), ..TunnelResponse::default() });
    if weft_tunnel::respond(&mut io, &response).await.is_ok() {
        hang_up(&mut io).await;
    }
}
