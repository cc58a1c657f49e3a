//! Carries a connection of the workload to its destination.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use weft_common::Backoff;
use weft_host::{Connection, ConnectionPermit};
use weft_tunnel::TunnelRequest;

use crate::capture::{CaptureRouter, OwnPort};
use crate::gate::Gate;
use crate::inbound::ServerStarts;
use crate::nodes::TunnelError;
use crate::services::{MeshConnection, ServiceDialer, is_own_api};
use crate::socket::PlainSocket;

/// How long a connection waits for a server that is down. Its client would have tried again after a refusal.
const START_WAIT: Duration = Duration::from_secs(1);
/// How long it waits if a reset would lose its data. Linux keeps trying to connect for as long.
const WAIT_MAX: Duration = Duration::from_secs(127);
const RETRY_BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(100), Duration::from_secs(8));

/// Where the connections of a listener go.
#[derive(Clone, Debug)]
pub enum Destination {
    /// To the service with this alias, or to one of Weft's own APIs, such as [`OWN_API`](crate::OWN_API).
    Fixed(String),
    /// To the address that the workload dialled before it was redirected, which the listener reports as the remote one. If that is
    /// not an alias, an address of an instance or a port of Weft, the agent dials it directly.
    Original,
}

/// A listener that the workload connects to.
pub(crate) struct Upstream {
    pub(crate) services: Arc<ServiceDialer>,
    pub(crate) router: Arc<CaptureRouter>,
    pub(crate) starts: Arc<ServerStarts>,
    pub(crate) address: SocketAddr,
    pub(crate) destination: Destination,
    /// The gate of a fixed destination.
    pub(crate) gate: Arc<Gate>,
}

/// Where one connection goes.
enum Way {
    Mesh(MeshConnection),
    OwnPort(OwnPort),
    Outside,
}

struct Failure {
    error: TunnelError,
    /// Whether no host of the destination responds. Without an agent, `connect` would still be waiting.
    is_silent: bool,
}

type WorkloadStream<'a> = BufReader<&'a PlainSocket>;

impl Upstream {
    pub(crate) async fn relay(self: Arc<Self>, connection: Connection, permit: ConnectionPermit) {
        permit.complete_handshake();
        let Connection { io, remote } = connection;
        let (destination, in_mesh) = match &self.destination {
            Destination::Fixed(alias) => (alias.clone(), None),
            Destination::Original => (remote.to_string(), Some(self.router.mesh_addresses.track(remote))),
        };

        let socket = PlainSocket::new(io);
        // The buffer serves only to look at the first byte. Larger reads bypass it.
        let mut workload = BufReader::with_capacity(1, &socket);
        let ended = match Box::pin(self.open(&mut workload, remote)).await {
            Ok(Some(MeshConnection::Direct(connection))) => connection.relay(&socket, workload).await,
            Ok(Some(MeshConnection::Tunnel(tunnel))) => {
                // The other protocols detect truncation themselves, and a reset could discard their last complete response.
                socket.configure(|io| weft_host::set_reset_on_close(io, tunnel.is_tcp_service));
                socket.configure(weft_host::limit_unsent);
                tunnel.relay(workload).await
            }
            Ok(None) => {
                if let Some(address) = in_mesh {
                    address.leaves_mesh();
                }
                self.relay_directly(workload, remote).await
            }
            Err(error) => {
                return tracing::warn!(destination, %error, "cannot open a tunnel; closing the workload's connection");
            }
        };
        match ended {
            Ok(()) => socket.close(),
            Err(error) => tracing::debug!(destination, %error, "an outbound connection failed"),
        }
    }

    /// Opens a connection through the mesh, or returns `None` if the workload's connection leaves it.
    async fn open(
        &self,
        workload: &mut WorkloadStream<'_>,
        remote: SocketAddr,
    ) -> Result<Option<MeshConnection>, TunnelError> {
        self.starts.await_known().await;
        let gate = match &self.destination {
            // Its clients await a response, and may have credentials that a probe would lack.
            Destination::Fixed(api) if is_own_api(api) => {
                return self.services.open(&self.request(remote).await).await.map(Some);
            }
            Destination::Fixed(_) => self.gate.clone(),
            Destination::Original => self.router.gates.of_redirected(remote),
        };
        let OwnPort { destination, stable_address } = match self.find_way(&gate, workload, remote).await? {
            Way::Mesh(connection) => return Ok(Some(connection)),
            Way::Outside => return Ok(None),
            Way::OwnPort(port) => port,
        };
        // In all of Weft's protocols the client speaks first. One that uses TLS has its own credentials.
        match workload.fill_buf().await {
            Ok([first]) if !weft_tls::begins_tls(*first) => {
                let request = TunnelRequest { destination, broker_address: stable_address, ..TunnelRequest::default() };
                self.services.open(&request).await.map(Some)
            }
            _ => Ok(None),
        }
    }

    /// After a failure, keeps trying while the server's host is silent, or if the client has finished and so no error would reach it.
    async fn find_way(
        &self,
        gate: &Arc<Gate>,
        workload: &mut WorkloadStream<'_>,
        remote: SocketAddr,
    ) -> Result<Way, TunnelError> {
        let deadline = Instant::now() + WAIT_MAX;
        let knew_members = self.services.control.captured.borrow().is_some();
        let Failure { mut error, mut is_silent } = match gate.hold_during(self.attempt(gate, remote)).await {
            Ok(way) => return Ok(way),
            Err(failure) => failure,
        };
        let started_by = Instant::now() + if gate.is_refused() { START_WAIT } else { Duration::ZERO };
        let mut failures = 0;
        while !error.is_rejection() {
            let is_hopeless = async {
                sleep_until(started_by).await;
                if is_silent || workload.get_ref().has_finished() {
                    let _ = timeout_at(deadline, leaves_without_data(workload)).await;
                }
            };
            let may_succeed = async {
                sleep(RETRY_BACKOFF.pause(failures, 1.0)).await;
                gate.await_turn().await
            };
            let _turn = tokio::select! {
                biased;
                () = is_hopeless => break,
                turn = may_succeed => turn,
            };
            failures += 1;
            match Box::pin(gate.hold_during(self.attempt(gate, remote))).await {
                // Its data is meant for a member.
                Ok(Way::Outside) if knew_members => break,
                Ok(way) => return Ok(way),
                Err(failure) => (error, is_silent) = (failure.error, is_silent || failure.is_silent),
            }
        }
        Err(error)
    }

    /// After a failure, the gate refuses new connections if they would fail too.
    async fn attempt(&self, gate: &Arc<Gate>, remote: SocketAddr) -> Result<Way, Failure> {
        let error = match self.connect(remote).await {
            Ok(way) => return Ok(way),
            Err(error) => error,
        };
        let request = self.request(remote).await;
        let would_fail = match error {
            TunnelError::ServiceDown { .. } => true,
            // A probe knows nothing of limits.
            TunnelError::ServiceFailed(_) => false,
            _ => Box::pin(gate.would_fail(&request)).await,
        };
        if would_fail {
            gate.refuse(&request);
        }
        let is_silent = !error.is_rejection() && Box::pin(self.services.is_silent(&request)).await;
        if is_silent {
            gate.refuse(&request);
        }
        Err(Failure { error, is_silent })
    }

    async fn connect(&self, remote: SocketAddr) -> Result<Way, TunnelError> {
        if matches!(self.destination, Destination::Fixed(_)) {
            return self.services.open(&self.request(remote).await).await.map(Way::Mesh);
        }
        match self.router.own_port(remote).await? {
            Some(port) => Ok(Way::OwnPort(port)),
            None => Ok(self.router.open(remote).await?.map_or(Way::Outside, Way::Mesh)),
        }
    }

    /// The node advertises the `broker_address` to a Kafka client.
    async fn request(&self, remote: SocketAddr) -> TunnelRequest {
        let Destination::Fixed(alias) = &self.destination else { return self.services.request_to(remote).await };
        TunnelRequest {
            destination: alias.clone(),
            broker_address: self.address.to_string(),
            ..TunnelRequest::default()
        }
    }

    async fn relay_directly(&self, workload: WorkloadStream<'_>, to: SocketAddr) -> io::Result<()> {
        let server = PlainSocket::new(self.services.nodes.host.connect(to).await?.io);
        weft_tunnel::relay(workload, &server).await?;
        server.close();
        Ok(())
    }
}

/// Resolves if the workload ends its connection before it has sent anything, as a TCP check does.
async fn leaves_without_data(workload: &mut WorkloadStream<'_>) {
    if matches!(workload.fill_buf().await, Ok([_])) {
        pending().await
    }
}
