//! Carries a connection of the workload to its destination.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::io::{AsyncBufReadExt, BufReader};
use weft_host::{Connection, ConnectionPermit, Io};

use crate::captured::CaptureRouter;
use crate::nodes::{NodeDialer, Tunnel, TunnelError};
use crate::socket::PlainSocket;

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
    pub(crate) nodes: Arc<NodeDialer>,
    pub(crate) router: Arc<CaptureRouter>,
    pub(crate) address: SocketAddr,
    pub(crate) destination: Destination,
}

type WorkloadStream<'a> = BufReader<&'a mut Box<dyn Io>>;

impl Upstream {
    pub(crate) async fn relay(self: Arc<Self>, connection: Connection, permit: ConnectionPermit) {
        permit.complete_handshake();
        let Connection { io, remote } = connection;
        let destination = match &self.destination {
            Destination::Fixed(alias) => alias.clone(),
            Destination::Original => remote.to_string(),
        };
        let mut renewals = self.nodes.token.clone();
        renewals.mark_unchanged();

        let mut socket = PlainSocket::new(io);
        // The buffer serves only to look at the first byte. Larger reads bypass it.
        let mut workload = BufReader::with_capacity(1, &mut socket.io);
        let ended = match Box::pin(self.open(&mut workload, remote)).await {
            Ok(Some(tunnel)) => {
                // The other protocols detect truncation themselves, and a reset could discard their last complete response.
                socket.resets_on_drop = tunnel.is_tcp_service;
                tokio::select! {
                    biased;
                    ended = weft_tunnel::relay_to_node(workload, tunnel.node.track(tunnel.io), renewals) => ended,
                    () = tunnel.node.lost.cancelled() => Err(io::Error::other("its node is down")),
                }
            }
            Ok(None) => self.relay_directly(workload, remote).await,
            Err(error) => {
                return tracing::warn!(destination, %error, "cannot open a tunnel; closing the workload's connection");
            }
        };
        match ended {
            Ok(()) => socket.close(),
            Err(error) => tracing::debug!(destination, %error, "an outbound connection failed"),
        }
    }

    /// Opens a tunnel, or returns `None` if the connection leaves the mesh.
    async fn open(&self, workload: &mut WorkloadStream<'_>, remote: SocketAddr) -> Result<Option<Tunnel>, TunnelError> {
        if let Destination::Fixed(alias) = &self.destination {
            return self.nodes.open(alias, &self.address.to_string()).await.map(Some);
        }
        let Some(port) = self.router.own_port(remote).await? else { return self.router.open(remote).await };
        // In all of Weft's protocols the client speaks first. One that uses TLS has its own credentials.
        match workload.fill_buf().await {
            Ok([first]) if !weft_tls::begins_tls(*first) => {
                self.nodes.open(&port.destination, &port.stable_address).await.map(Some)
            }
            _ => Ok(None),
        }
    }

    async fn relay_directly(&self, workload: WorkloadStream<'_>, to: SocketAddr) -> io::Result<()> {
        let mut server = PlainSocket::new(self.nodes.host.connect(to).await?.io);
        weft_tunnel::relay(workload, &mut server.io).await?;
        server.close();
        Ok(())
    }
}
