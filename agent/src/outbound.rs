//! Carries a connection of the workload to its destination.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::time::{Instant, sleep};
use weft_common::Backoff;
use weft_host::{Connection, ConnectionPermit};
use weft_tunnel::TunnelRequest;

use crate::capture::CaptureRouter;
use crate::inbound::ServerStarts;
use crate::nodes::TunnelError;
use crate::services::{MeshConnection, ServiceDialer};
use crate::socket::PlainSocket;

/// A failure that takes this long means that a host is silent. Without an agent, `connect` would still be waiting.
const SILENCE_MIN: Duration = Duration::from_secs(2);
/// How long Linux keeps trying to connect.
const DELIVERY_TIME_MAX: Duration = Duration::from_secs(127);
const DELIVERY_BACKOFF: Backoff = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(8));
/// The most data of a closed connection that waits for its server.
const UNDELIVERED_BYTES_MAX: u64 = 64 << 10;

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
        let began = Instant::now();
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
            Err(error) => match Box::pin(self.deliver_later(workload, remote, began, error)).await {
                Ok(ended) => ended,
                Err(error) => {
                    return tracing::warn!(destination, %error, "cannot open a tunnel; closing the workload's connection");
                }
            },
        };
        match ended {
            Ok(()) => socket.close(),
            Err(error) => tracing::debug!(destination, %error, "an outbound connection failed"),
        }
    }

    /// Keeps trying for a workload that has written its data and closed the connection, because no error would reach it.
    async fn deliver_later(
        &self,
        mut workload: WorkloadStream<'_>,
        remote: SocketAddr,
        began: Instant,
        mut error: TunnelError,
    ) -> Result<io::Result<()>, TunnelError> {
        let mut data = Vec::new();
        let read = (&mut workload).take(UNDELIVERED_BYTES_MAX + 1).read_to_end(&mut data).now_or_never();
        let has_finished = matches!(read, Some(Ok(bytes)) if (1..=UNDELIVERED_BYTES_MAX).contains(&(bytes as u64)));
        if !has_finished || began.elapsed() < SILENCE_MIN {
            return Err(error);
        }
        let socket = *workload.get_ref();
        let mut failures = 0;
        while !error.is_rejection() && began.elapsed() < DELIVERY_TIME_MAX {
            sleep(DELIVERY_BACKOFF.pause(failures, 1.0)).await;
            failures += 1;
            let replayed = tokio::io::join(&data[..], &mut workload);
            match self.open(&mut &data[..], remote).await {
                Ok(Some(MeshConnection::Direct(connection))) => return Ok(connection.relay(socket, replayed).await),
                Ok(Some(MeshConnection::Tunnel(tunnel))) => return Ok(tunnel.relay(replayed).await),
                Ok(None) => break,
                Err(next) => error = next,
            }
        }
        Err(error)
    }

    /// Opens a connection through the mesh, or returns `None` if the workload's connection leaves it.
    async fn open(
        &self,
        workload: &mut (impl AsyncBufRead + Unpin),
        remote: SocketAddr,
    ) -> Result<Option<MeshConnection>, TunnelError> {
        self.starts.await_known().await;
        if let Destination::Fixed(alias) = &self.destination {
            return self.open_named(alias, self.address.to_string()).await.map(Some);
        }
        let Some(port) = self.router.own_port(remote).await? else { return self.router.open(remote).await };
        // In all of Weft's protocols the client speaks first. One that uses TLS has its own credentials.
        match workload.fill_buf().await {
            Ok([first]) if !weft_tls::begins_tls(*first) => {
                self.open_named(&port.destination, port.stable_address).await.map(Some)
            }
            _ => Ok(None),
        }
    }

    /// The node advertises `broker_address` to a Kafka client.
    async fn open_named(&self, destination: &str, broker_address: String) -> Result<MeshConnection, TunnelError> {
        let request = TunnelRequest { destination: destination.to_owned(), broker_address, ..TunnelRequest::default() };
        self.services.open(&request).await
    }

    async fn relay_directly(&self, workload: WorkloadStream<'_>, to: SocketAddr) -> io::Result<()> {
        let server = PlainSocket::new(self.services.nodes.host.connect(to).await?.io);
        weft_tunnel::relay(workload, &server).await?;
        server.close();
        Ok(())
    }
}
