//! The echo server that `weft bench call` registers for one run.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use tokio::net::{TcpListener, UdpSocket, lookup_host};
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use weft_cli_base::failure::Failure;
use weft_load::Echo;
use weft_proto::v1::health_check::Kind;
use weft_sdk::{Client, HealthCheck, Registration};

use super::unique_name;

pub(super) struct EchoInstance {
    pub(super) service: String,
    pub(super) address: SocketAddr,
    registration: Registration,
    _server: AbortOnDropHandle<Result<(), tonic::transport::Error>>,
}

impl EchoInstance {
    /// Serves at `listen`, or at this host's address on the route to `node`. The instance has a lease, so it also disappears if
    /// the command is killed.
    pub(super) async fn start(
        client: &Client,
        listen: Option<SocketAddr>,
        node: &str,
    ) -> Result<EchoInstance, Failure> {
        let mut listen = listen.unwrap_or((Ipv4Addr::UNSPECIFIED, 0).into());
        if listen.ip().is_unspecified() {
            listen.set_ip(local_ip_towards(node).await?);
        }
        let listener = TcpListener::bind(listen).await;
        let listener = listener.map_err(|error| Failure::failed(format!("cannot listen on {listen}: {error}")))?;
        let address = listener.local_addr()?;
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
        let server = AbortOnDropHandle::new(tokio::spawn(Server::builder().serve_with_incoming(Echo, incoming)));

        let service = format!("{}.Echo", unique_name().replace('-', "_"));
        let check = HealthCheck { kind: Some(Kind::Tcp(true)), ..HealthCheck::default() };
        let registration = client.services().instance(&service, &address.to_string()).check(check).register().await;
        let registration =
            registration.map_err(|error| Failure::from(error).context("cannot register an echo server"))?;
        Ok(EchoInstance { service, address, registration, _server: server })
    }

    /// The service disappears with its only instance.
    pub(super) async fn deregister(self) -> Result<(), Failure> {
        Ok(self.registration.close().await?)
    }
}

async fn local_ip_towards(node: &str) -> Result<IpAddr, Failure> {
    let authority = node.split_once("://").map_or(node, |(_, authority)| authority);
    let mut remotes = Vec::from_iter(lookup_host(authority).await?);
    // Nodes listen on IPv4 by default.
    remotes.sort_by_key(SocketAddr::is_ipv6);
    let remote = remotes.first().ok_or_else(|| Failure::failed(format!("{authority} has no address")))?;
    let any: IpAddr = if remote.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    // Connecting a UDP socket sends nothing.
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(remote).await?;
    Ok(socket.local_addr()?.ip())
}
