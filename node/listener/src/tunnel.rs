//! Serves an agent's tunnel as a connection with a fixed caller and destination.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::HeaderValue;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use weft_api::error;
use weft_cluster_base::caller::Caller;
use weft_host::{BoxFuture, Io, capacity, hang_up};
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
/// How long a stopping node waits for the first request in a new tunnel, which its agent cannot repeat elsewhere.
const FIRST_REQUEST_WAIT: Duration = Duration::from_millis(500);

/// Resolves the destinations of tunnels.
pub trait TunnelBackend: Send + Sync {
    /// Returns the nodes and their CAs.
    fn describe(&self) -> BoxFuture<'_, Result<TunnelResponse, Error>>;
    /// Connects to a TCP service. Returns `None` for an HTTP or gRPC service, whose requests are routed one by one.
    fn connect<'a>(
        &'a self,
        caller: Caller,
        request: &'a TunnelRequest,
    ) -> BoxFuture<'a, Result<Option<TcpCall>, Error>>;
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
    pub(super) async fn serve_tunnel(&self, client: DetectedConnection, lacks_tls: bool, stop: CancellationToken) {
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
        let tunnel = match self.admit_tunnel(&request, &peer).await {
            Ok(tunnel) => tunnel,
            Err(rejection) => return finish(io, Err(rejection)).await,
        };

        let connected = listener.access.connected();
        let call = match &*request.destination {
            "" => return finish(io, backend.describe().await).await,
            OWN_API => Ok(None),
            _ => backend.connect(Caller { via: connected.via(), ..tunnel.workload.caller.clone() }, &request).await,
        };
        let call = match call {
            Ok(call) => call,
            Err(rejection) => return finish(io, Err(rejection)).await,
        };
        if weft_tunnel::respond(&mut io, &TunnelResponse::default()).await.is_err() {
            return;
        }

        let (io, mut control) = TunnelIo::new(io);
        let session_ended = listener.access.session_ended(tunnel.caller.clone(), &mut control.token);
        let serving = async {
            match call {
                Some(call) => self.relay_tunnel(Box::new(io), call, tunnel).await,
                None => self.serve_tunnel_requests(Box::new(io), peer, tunnel, stop).await,
            }
        };
        tokio::select! {
            biased;
            reason = session_ended => tracing::debug!(reason = reason.message, "closed an agent's tunnel"),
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
        if let Some(refresh) = listener.access.key_refresh(token) {
            refresh.await;
        }
        let caller = listener.access.caller(token, peer.certified.as_ref(), peer.remote)?;
        listener.access.check_known(&caller)?;

        let workload = Workload {
            caller: listener.access.session_caller(&caller),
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
        stop: CancellationToken,
    ) {
        let stopped = async {
            stop.cancelled().await;
            sleep(FIRST_REQUEST_WAIT).await;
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
        // The application itself uses http://, and its server must not redirect it to https://.
        let peer = Peer { is_encrypted: false, origin: Origin::Agent(Arc::new(tunnel.workload)), ..peer };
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
