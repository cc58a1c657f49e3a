//! Connects to a port of the workload.
//!
//! Many servers trust callers on loopback: PostgreSQL asks them for no password. Connections therefore go to the host's own
//! address, from that or the caller's, and use loopback only if the server listens nowhere else.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Once};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_host::{Connection, Host};
use weft_tunnel::messages::AgentInstance;

use super::CallerDialer;
use crate::bypasses::MeshAddress;
use crate::{Offer, ServedPort, socket_table};

/// Reading the kernel's socket tables takes about a millisecond, so their result is reused for this long.
const LISTENERS_TTL: Duration = Duration::from_secs(1);

pub(crate) struct WorkloadPort {
    pub(crate) instance: AgentInstance,
    pub(crate) has_proxy_protocol: bool,
    loopback: SocketAddr,
    is_loopback_forced: bool,
    /// The agent's address, unless it listens on all.
    listen_ip: Option<IpAddr>,
    /// The last address that was used instead of the host's own, and when it was chosen.
    fallback: Mutex<Option<(IpAddr, Instant)>>,
    untranslated_warning: Once,
}

impl WorkloadPort {
    pub(crate) fn new(offer: &Offer, port: &ServedPort, listen_ip: Option<IpAddr>) -> WorkloadPort {
        WorkloadPort {
            listen_ip,
            instance: AgentInstance {
                namespace: offer.client.namespace().to_owned(),
                service: port.service.clone(),
                address: offer.address.clone(),
            },
            has_proxy_protocol: port.has_proxy_protocol,
            loopback: port.address,
            is_loopback_forced: port.is_loopback_forced,
            fallback: Mutex::new(None),
            untranslated_warning: Once::new(),
        }
    }

    /// Whether the service is a TCP service. The other protocols detect truncation themselves.
    pub(crate) fn is_tcp(&self) -> bool {
        self.instance.service.starts_with("tcp:")
    }

    /// Returns the server's port at the host's own address.
    fn own_address(&self, host: &Arc<dyn Host>, node: SocketAddr) -> io::Result<SocketAddr> {
        let ip = self.listen_ip.map_or_else(|| host.source_ip(node), Ok)?;
        Ok(SocketAddr::new(ip.to_canonical(), self.loopback.port()))
    }

    /// Opens a connection for the node at `node`.
    pub(crate) async fn connect(&self, host: &Arc<dyn Host>, node: SocketAddr) -> io::Result<Connection> {
        if self.is_loopback_forced || node.ip().to_canonical().is_loopback() {
            return host.connect(self.loopback).await;
        }

        let refused = match host.connect(self.own_address(host, node)?).await {
            Ok(connection) => return Ok(connection),
            Err(error) => error,
        };
        // A refusal alone proves nothing: a server that is restarting would accept the next attempt, from loopback.
        let ip = self.fallback_ip(host).await?.ok_or(refused)?;
        host.connect(SocketAddr::new(ip, self.loopback.port())).await
    }

    /// Opens a connection for a health check, which sends nothing.
    ///
    /// It prefers loopback, because MySQL and MariaDB block any other address after 100 connections without a login.
    pub(crate) async fn connect_for_check(&self, host: &Arc<dyn Host>, node: SocketAddr) -> io::Result<Connection> {
        match host.connect(self.loopback).await {
            Ok(connection) => Ok(connection),
            Err(_) => self.connect(host, node).await,
        }
    }

    /// Opens a connection from the address `caller` if that is possible, and otherwise like [`WorkloadPort::connect`].
    pub(super) async fn connect_as(
        &self,
        host: &Arc<dyn Host>,
        node: SocketAddr,
        caller: Option<(&CallerDialer, IpAddr)>,
    ) -> io::Result<(Connection, Option<MeshAddress>)> {
        let is_local = |ip: IpAddr| ip.to_canonical().is_loopback();
        let caller = caller.filter(|(_, ip)| !self.is_loopback_forced && !is_local(node.ip()) && !is_local(*ip));
        let Some((dialer, ip)) = caller else { return Ok((self.connect(host, node).await?, None)) };

        let server = self.own_address(host, node)?;
        let as_caller = || dialer.connect(ip.to_canonical(), server);
        let error = match as_caller().await {
            Ok((connection, in_mesh)) => return Ok((connection, Some(in_mesh))),
            Err(error) => error,
        };
        let ordinary = self.connect(host, node).await?;
        if error.kind() == io::ErrorKind::Unsupported || ordinary.remote != server {
            return Ok((ordinary, None));
        }
        // The server may have started in between.
        match as_caller().await {
            Ok((connection, in_mesh)) => Ok((connection, Some(in_mesh))),
            Err(error) => {
                self.untranslated_warning.call_once(|| {
                    tracing::warn!(
                        service = self.instance.service,
                        caller = %ip,
                        %error,
                        "cannot connect from a caller's address, so the server sees this host's; let the firewall accept all traffic on lo"
                    );
                });
                Ok((ordinary, None))
            }
        }
    }

    async fn fallback_ip(&self, host: &Arc<dyn Host>) -> io::Result<Option<IpAddr>> {
        if let Some((ip, chosen_at)) = *self.fallback.lock()
            && chosen_at.elapsed() < LISTENERS_TTL
        {
            return Ok(Some(ip));
        }

        let port = self.loopback.port();
        let bound = host.run_blocking(move || socket_table::listening_addresses(port)).await?;
        let Some(ip) = choose_fallback(&bound, self.loopback.ip()) else { return Ok(None) };
        let previous = self.fallback.lock().replace((ip, Instant::now()));
        if ip.is_loopback() && previous.is_none_or(|(previous, _)| previous != ip) {
            tracing::warn!(
                service = self.instance.service,
                port,
                "the server listens only on loopback, so it treats all callers as local; make it listen on the host's address"
            );
        }
        Ok(Some(ip))
    }
}

/// Chooses among the addresses that are `bound` to a port, after the host's own address has refused a connection.
fn choose_fallback(bound: &[IpAddr], loopback: IpAddr) -> Option<IpAddr> {
    if !bound.contains(&loopback) {
        return None;
    }
    if bound.iter().all(IpAddr::is_loopback) {
        return Some(loopback);
    }
    bound.iter().copied().find(|ip| !ip.is_loopback() && !ip.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_is_used_only_if_the_server_listens_nowhere_else() {
        let parse = |text: &str| text.parse::<IpAddr>().expect("an address");
        for (bound, expected) in [
            ("", None),
            ("0.0.0.0", None),
            ("127.0.1.1", None),
            ("127.0.0.1 ::", None),
            ("127.0.0.1 ::1", Some("127.0.0.1")),
            ("127.0.0.1 192.0.2.7", Some("192.0.2.7")),
        ] {
            let addresses: Vec<IpAddr> = bound.split_whitespace().map(parse).collect();
            assert_eq!(choose_fallback(&addresses, parse("127.0.0.1")), expected.map(parse), "{bound}");
        }
    }
}
