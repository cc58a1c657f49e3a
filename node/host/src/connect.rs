//! Connects to a name with several addresses, using whichever responds first.

use std::io;
use std::net::SocketAddr;

use weft_common::address::{connect_first, is_loopback_or_link_local};

use super::{Connection, Host};

/// Whether a connection may go to a loopback or link-local address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LocalAddresses {
    #[default]
    Allowed,
    Denied,
}

impl dyn Host {
    /// Resolves `host:port` and connects to one of its addresses. The name is resolved on every call, so address
    /// changes are noticed.
    ///
    /// # Errors
    /// Describes why the name does not resolve, or why the last address tried failed.
    pub async fn connect_to(&self, name: &str) -> Result<Connection, String> {
        self.connect_restricted(name, LocalAddresses::Allowed).await.map_err(|error| error.to_string())
    }

    /// Like [`connect_to`](Self::connect_to), for a name that a client has chosen. Its owner can change its addresses at any
    /// time, so they are checked for each connection.
    ///
    /// # Errors
    /// Also fails, without connecting, if the name has a denied address.
    pub async fn connect_restricted(&self, name: &str, local: LocalAddresses) -> io::Result<Connection> {
        let found = self.resolve(name).await.map_err(|error| io::Error::other(format!("look up {name}: {error}")))?;
        if found.is_empty() {
            return Err(io::Error::other(format!("{name} has no address")));
        }
        if local == LocalAddresses::Denied && found.iter().any(|at| is_loopback_or_link_local(at.ip())) {
            return Err(io::Error::other(format!(
                "{name} is a loopback or link-local address, which only a cluster administrator or a client on the node's \
                 machine can choose"
            )));
        }
        connect_first(found, |at| self.connect(at), tokio::time::sleep).await
    }

    /// Returns whether a client at `remote` runs on this machine.
    pub fn is_same_machine(&self, remote: SocketAddr) -> bool {
        let ip = remote.ip().to_canonical();
        // Only the route to one of a machine's own addresses starts at that address.
        ip.is_loopback() || self.source_ip(SocketAddr::new(ip, remote.port())).is_ok_and(|source| source == ip)
    }
}
