//! Serves an agent's tunnel as a connection with a fixed caller and destination.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use http::HeaderValue;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use weft_api::error;
use weft_cluster_base::caller::Caller;
use weft_host::{BoxFuture, Connection, ConnectionPermit, Io, Subtask, capacity, hang_up};
use weft_net::budget::MemoryGrant;
use weft_proto::v1::{Error, ErrorCode};
use weft_tls::PrefixedIo;
use weft_tunnel::{OWN_API, TunnelIo, TunnelRequest, TunnelResponse};

use super::handshake::{DetectedConnection, Peer};
use super::metrics::RejectReason;
use super::origin::{Origin, Workload};
use super::request::RequestGuard;
use super::sniff::{Protocol, sniff};
use super::{ClientListener, ConnectionSlot, PLAINTEXT_MESSAGE};

/// The memory of a tunnel that is not served as HTTP: its relay's buffers, and the TLS records of its instance.
const TUNNEL_BYTES: u64 = 64 << 10;

/// Resolves the destinations of tunnels.
pub trait TunnelBackend: Send + Sync {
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
}

/// The reason why a tunnel does not reach its destination.
pub struct TunnelRejection {
    /// The error for the agent.
    pub error: Error,
    /// Whether the destination is a TCP service, which the error then concerns.
    pub is_tcp_service: bool,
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
        let tunnel = match self.admit_tunnel(&request, &peer).await {
            Ok(tunnel) => tunnel,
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
            Err(TunnelRejection { error, is_tcp_service }) => {
                return finish(io, Ok(TunnelResponse { error: Some(error), is_tcp_service, ..Default::default() }))
                    .await;
            }
        };
        let response = TunnelResponse { is_tcp_service: matches!(target, TunnelTarget::Tcp(_)), ..Default::default() };
        if weft_tunnel::respond(&mut io, &response).await.is_err() {
            return;
        }

        let (io, control) = TunnelIo::new(io);
        let io = Box::new(io);
        let _renewable = listener.renewals.add(&request, control.token.clone());
        let session = tunnel.workload.caller.clone();
        let mut ended = pin!(listener.access.session_ended(tunnel.caller.clone(), session, control.token.subscribe()));
        let serving = async {
            match target {
                TunnelTarget::Requests(target) => self.serve_tunnel_requests(io, peer, tunnel, target, stop).await,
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

    async fn admit_tunnel(&self, request: &TunnelRequest, peer: &Peer) -> Result<AdmittedTunnel, Error> {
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

        let token = Some(&*request.token).filter(|token| !token.is_empty());
        if let Some(refresh) = listener.access.pending_refresh(token) {
            refresh.await;
        }
        let caller = listener.access.caller(token, peer.certified.as_ref(), peer.remote)?;
        listener.access.check_known(&caller)?;

        let workload = Workload {
            caller: Caller { has_agent: true, ..listener.access.session_caller(&caller).over(peer.is_encrypted) },
            namespace: header_value(&request.namespace)?,
            destination: Some(header_value(&request.destination)?).filter(|destination| destination != OWN_API),
        };
        Ok(AdmittedTunnel { caller, workload, slot, memory })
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
        target: Option<RequestsTarget>,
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
        if !matches!(protocol, Protocol::Http1 | Protocol::Http2) {
            tracing::debug!(destination = ?tunnel.workload.destination, "a workload sent neither HTTP nor gRPC");
            return self.inner.metrics.refused(RejectReason::Protocol);
        }

        drop((tunnel.slot, tunnel.memory));
        let mut workload = tunnel.workload;
        if let Some(RequestsTarget { destination, instance }) = target {
            workload.destination = Some(destination);
            workload.caller.dialled_instance = instance;
        }
        // The application itself uses http://, and its server must not redirect it to https://.
        let peer = Peer { is_encrypted: false, origin: Origin::Agent(Arc::new(workload)), ..peer };
        self.serve_client(DetectedConnection { io, peer, protocol, first }, stop).await;
    }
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
