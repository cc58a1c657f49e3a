//! Connects to a port of the workload.
//!
//! Many servers trust local callers: PostgreSQL asks them for no password. Connections therefore go to the host's own
//! address, from the caller's. They come from this host only if `--serve` names an address, or the node is on loopback too.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};

use tokio::sync::watch;
use tokio::time::timeout;
use weft_cluster_agent::ADDRESSES_KEY;
use weft_host::{Connection, Host};
use weft_tunnel::messages::AgentInstance;

use super::CallerDialer;
use super::caller_address::{CONNECT_TIMEOUT, nobody_like, source_of};
use super::listeners::Listeners;
use crate::bypasses::MeshAddress;
use crate::{Offer, ServedPort};

pub(crate) struct WorkloadPort {
    /// Empty for a pod, whose grants name their instances.
    pub(crate) instance: AgentInstance,
    pub(crate) has_proxy_protocol: bool,
    /// The port, with the address that `--serve` names, or else the loopback address.
    address: SocketAddr,
    names_address: bool,
    /// For a pod, the only addresses to connect to. Otherwise empty.
    pod_ips: Vec<IpAddr>,
    /// The agent's address, unless it listens on all.
    listen_ip: Option<IpAddr>,
    /// Has the addresses that the host has now.
    metadata: Option<watch::Receiver<Vec<(String, String)>>>,
    listeners: Listeners,
    untranslated_warning: Once,
    is_refused: AtomicBool,
}

impl WorkloadPort {
    pub(crate) fn new(offer: &Offer, port: &ServedPort, listen_ip: Option<IpAddr>) -> WorkloadPort {
        WorkloadPort {
            listen_ip,
            instance: AgentInstance {
                namespace: offer.client.namespace().to_owned(),
                service: port.service.clone(),
                address: offer.address.clone(),
                pod_port: 0,
            },
            has_proxy_protocol: port.has_proxy_protocol,
            address: port.address,
            names_address: port.names_address,
            pod_ips: Vec::new(),
            metadata: Some(port.metadata.clone()),
            listeners: Listeners::new(port.address),
            untranslated_warning: Once::new(),
            is_refused: AtomicBool::new(false),
        }
    }

    pub(super) fn of_pod(pod_ips: Vec<IpAddr>, port: u16) -> WorkloadPort {
        assert!(!pod_ips.is_empty(), "a pod has an address");
        WorkloadPort {
            instance: AgentInstance::default(),
            has_proxy_protocol: false,
            address: (Ipv4Addr::LOCALHOST, port).into(),
            names_address: false,
            listen_ip: pod_ips.first().copied(),
            pod_ips,
            metadata: None,
            listeners: Listeners::new((Ipv4Addr::LOCALHOST, port).into()),
            untranslated_warning: Once::new(),
            is_refused: AtomicBool::new(false),
        }
    }

    /// Fails if callers would appear local, because the host has no packet rules.
    pub(super) fn check_rules(&self, dialer: Option<&CallerDialer>, node: SocketAddr) -> io::Result<()> {
        let needs_rules = !self.is_of_pod() && !self.names_address && !node.ip().to_canonical().is_loopback();
        let is_refused = needs_rules && !dialer.is_some_and(|dialer| dialer.rules.are_installed());
        if !self.is_refused.swap(is_refused, Ordering::Relaxed) && is_refused {
            tracing::warn!(
                service = self.instance.service,
                "the host has no packet rules for this server, so it gets no calls; install those of --print-rules, or write \
                 --serve SERVICE=127.0.0.1:{} if it may treat all callers as local",
                self.address.port()
            );
        }
        if is_refused { Err(io::Error::new(io::ErrorKind::PermissionDenied, "no packet rules")) } else { Ok(()) }
    }

    /// Returns whether the agent reports an address now. The table lacks it while no node runs.
    pub(super) fn has_address(&self, ip: IpAddr) -> bool {
        let Some(metadata) = &self.metadata else { return false };
        let address = SocketAddr::new(ip, self.address.port()).to_string();
        metadata.borrow().iter().any(|(key, listed)| key == ADDRESSES_KEY && listed.split(' ').any(|it| it == address))
    }

    pub(super) fn is_of_pod(&self) -> bool {
        !self.pod_ips.is_empty()
    }

    /// Whether the service is a TCP service. The other protocols detect truncation themselves.
    pub(crate) fn is_tcp(&self) -> bool {
        self.instance.service.starts_with("tcp:")
    }

    /// Returns the server's port at the host's own address.
    fn own_address(&self, host: &Arc<dyn Host>, node: SocketAddr) -> io::Result<SocketAddr> {
        let ip = self.listen_ip.map_or_else(|| host.source_ip(node), Ok)?;
        Ok(SocketAddr::new(ip.to_canonical(), self.address.port()))
    }

    /// Returns that address, unless connections go to the one that `--serve` names, or to loopback.
    pub(super) fn host_address(&self, host: &Arc<dyn Host>, node: SocketAddr) -> Option<SocketAddr> {
        let is_local = self.names_address || node.ip().to_canonical().is_loopback();
        if is_local { None } else { self.own_address(host, node).ok() }
    }

    /// Opens a connection for the node at `node`.
    pub(crate) async fn connect(&self, host: &Arc<dyn Host>, node: SocketAddr) -> io::Result<Connection> {
        if let Some((last, others)) = self.pod_ips.split_last() {
            for ip in others {
                if let Ok(connection) = host.connect(SocketAddr::new(*ip, self.address.port())).await {
                    return Ok(connection);
                }
            }
            return host.connect(SocketAddr::new(*last, self.address.port())).await;
        }
        if self.names_address || node.ip().to_canonical().is_loopback() {
            return host.connect(self.address).await;
        }

        let own = self.own_address(host, node)?;
        let refused = match host.connect(own).await {
            Ok(connection) => {
                self.listeners.observe(host, own.ip()).await;
                return Ok(connection);
            }
            Err(error) => error,
        };
        let ip = self.listeners.fallback(host, own.ip()).await?.ok_or(refused)?;
        host.connect(SocketAddr::new(ip, self.address.port())).await
    }

    /// Returns whether the kernel lists the server's socket. It does not if the host forwards the port to a container.
    pub(super) async fn has_listener(&self, host: &Arc<dyn Host>, node: SocketAddr) -> bool {
        match self.own_address(host, node) {
            Ok(own) if !self.names_address => self.listeners.has_server(host, own.ip()).await,
            _ => false,
        }
    }

    /// Returns the addresses at which the server may listen.
    pub(super) fn addresses(&self, host: &Arc<dyn Host>, node: SocketAddr) -> Vec<SocketAddr> {
        match self.own_address(host, node) {
            Ok(own) if !self.names_address => {
                let mut addresses = vec![own];
                addresses.extend(self.listeners.alternative());
                addresses.dedup();
                addresses
            }
            _ => vec![self.address],
        }
    }

    /// Opens a connection from the address `caller`, to `dialled` if the server listens there. Fails if the server would see its own
    /// host instead. Waits without a limit while the server's backlog is full.
    pub(super) async fn connect_as(
        &self,
        host: &Arc<dyn Host>,
        node: SocketAddr,
        caller: Option<(&CallerDialer, IpAddr)>,
        dialled: Option<IpAddr>,
    ) -> io::Result<(Connection, Option<MeshAddress>)> {
        if self.names_address || node.ip().to_canonical().is_loopback() {
            return Ok((self.connect(host, node).await?, None));
        }
        // Without a route to the stand-in for a caller of the other family, the server is reached in the caller's family.
        let has_source = |to: &IpAddr| {
            caller.is_none_or(|(_, ip)| ip.to_canonical().is_ipv4() == to.is_ipv4())
                || host.source_ip((nobody_like(*to), 1).into()).is_ok()
        };
        let dialled = dialled.filter(has_source).map(|ip| SocketAddr::new(ip, self.address.port()));
        let connect = || async {
            if let Some(dialled) = dialled
                && let Ok(connection) = host.connect(dialled).await
            {
                return Ok(connection);
            }
            self.connect(host, node).await
        };
        let Some((dialer, ip)) = caller else { return Ok((connect().await?, None)) };

        let server = dialled.or(self.listeners.alternative()).map_or_else(|| self.own_address(host, node), Ok)?;
        let ordinary = loop {
            let error = match dialer.connect(ip, server).await {
                Ok((connection, in_mesh)) => return Ok((connection, Some(in_mesh))),
                Err(error) => error,
            };
            match error.kind() {
                // The rules of an older pod do not translate.
                io::ErrorKind::Unsupported if self.is_of_pod() => return Ok((connect().await?, None)),
                io::ErrorKind::TimedOut => {}
                _ => break connect().await?,
            }
            // If an ordinary connection is slow too, the server's backlog is full.
            if let Ok(ordinary) = timeout(CONNECT_TIMEOUT, connect()).await {
                break ordinary?;
            }
        };

        // The server may have started in between, or listen on another address.
        let error = match dialer.connect(ip, ordinary.remote).await {
            Ok((connection, in_mesh)) => return Ok((connection, Some(in_mesh))),
            Err(error) => error,
        };
        dialer.translated_ports.lock().remove(&server.port());
        // The firewall that blocks a caller's direct path may drop its address on loopback too.
        let relay = source_of(&**host, node);
        if relay != ip.to_canonical()
            && let Ok((connection, in_mesh)) = dialer.connect(relay, ordinary.remote).await
        {
            return Ok((connection, Some(in_mesh)));
        }
        // The host forwards the port to a container, for which the host's address is not local.
        if !self.listeners.has_server(host, ordinary.remote.ip()).await {
            return Ok((ordinary, None));
        }
        self.untranslated_warning.call_once(|| {
            tracing::warn!(
                service = self.instance.service,
                caller = %ip,
                %error,
                "cannot connect from a caller's address, so its connections fail; add a route to that address, and let the firewall \
                 accept and track all traffic on lo"
            );
        });
        Err(io::Error::new(io::ErrorKind::PermissionDenied, "the caller would appear local"))
    }
}
