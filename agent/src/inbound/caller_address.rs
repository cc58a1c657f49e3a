//! Lets a TCP server see its caller's IP address, if the host has packet rules for that.
//!
//! Redis Sentinel and Redis Cluster dial a member at the address that it came from, and databases grant rights by it.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;
use weft_host::{BoxFuture, Connection, Host};

use crate::bypasses::{MeshAddress, MeshAddresses};

/// Within a host, a connection opens or is refused at once, unless a firewall drops it or the server's backlog is full.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_millis(100);
/// For a port that was reached in this way before, a full backlog is the likelier cause. The kernel tries again after a second.
const BACKLOG_TIMEOUT: Duration = Duration::from_millis(2_500);

/// The agent dials the caller's address at the server's port with this bit flipped, and the rules flip it back.
///
/// Members of a cluster call each other at the same port. Connection tracking can apply a closed connection's translation to the
/// next one with the same addresses, which would then reach the wrong host.
pub const FLIPPED_PORT_BIT: u16 = 0x8000;

/// Returns the address from which a node's calls reach a server. A node on the server's own host must not make its callers local.
pub(super) fn source_of(host: &dyn Host, node: SocketAddr) -> IpAddr {
    let ip = node.ip().to_canonical();
    if host.source_ip(node).is_ok_and(|own| own.to_canonical() == ip) { nobody_like(ip) } else { ip }
}

/// Returns an address of the same family that no host has. Sources: RFC 7600 and RFC 6666.
pub(super) fn nobody_like(ip: IpAddr) -> IpAddr {
    if ip.is_ipv4() { [192, 0, 0, 8].into() } else { [0x100, 0, 0, 0, 0, 0, 0, 8].into() }
}

/// The packet rules that give a connection within this host another source address.
pub trait SourceRules: Send + Sync {
    /// Returns whether the host has them now.
    fn are_installed(&self) -> bool;

    /// Succeeds if a connection to `server` could open, without giving the server one to accept.
    fn probe(&self, server: SocketAddr) -> BoxFuture<'_, io::Result<()>>;

    /// Connects to a server of this host. Also returns the address that the server sees, which has the IP address `caller`.
    ///
    /// # Errors
    /// `Unsupported` if the rules are not installed. Both addresses must be of one family.
    fn connect_as(&self, caller: IpAddr, server: SocketAddr) -> BoxFuture<'_, io::Result<(Connection, SocketAddr)>>;
}

pub(crate) struct CallerDialer {
    pub(crate) rules: Box<dyn SourceRules>,
    pub(crate) mesh_addresses: Arc<MeshAddresses>,
    /// The ports whose connections the rules have translated.
    pub(crate) translated_ports: Mutex<BTreeSet<u16>>,
}

impl CallerDialer {
    /// Both sockets seem to be connected to the caller's host. The guard keeps them out of the bypass reports.
    pub(super) async fn connect(&self, caller: IpAddr, server: SocketAddr) -> io::Result<(Connection, MeshAddress)> {
        // A node that relays the connection may see its caller on loopback, or at an address of the other family.
        let caller = caller.to_canonical();
        let is_usable = !caller.is_loopback() && caller.is_ipv4() == server.is_ipv4();
        let caller = if is_usable { caller } else { nobody_like(server.ip()) };

        let dialled = self.mesh_addresses.track(SocketAddr::new(caller, server.port() ^ FLIPPED_PORT_BIT));
        let within =
            if self.translated_ports.lock().contains(&server.port()) { BACKLOG_TIMEOUT } else { CONNECT_TIMEOUT };
        let (connection, source) = timeout(within, self.rules.connect_as(caller, server)).await??;
        self.translated_ports.lock().insert(server.port());
        dialled.leaves_mesh();
        Ok((connection, self.mesh_addresses.track(source)))
    }
}
