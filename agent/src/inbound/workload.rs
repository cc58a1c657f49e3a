//! Connects to a port of the workload.
//!
//! Many servers trust local callers: PostgreSQL asks them for no password. Connections therefore go to the host's own
//! address, from the caller's. They come from this host only if `--serve` names an address, or the node is on loopback too.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};

use tokio::time::timeout;
use weft_host::{Connection, Host};
use weft_tunnel::messages::AgentInstance;

use super::CallerDialer;
use super::caller_address::{CONNECT_TIMEOUT, nobody_like};
use super::listeners::Listeners;
use crate::bypasses::MeshAddress;
use crate::{Offer, ServedPort};

pub(crate) struct WorkloadPort {
    /// Empty for a pod, whose grants name their instances.
    pub(crate) instance: AgentInstance,
    pub(crate) has_proxy_protocol: bool,
    loopback: SocketAddr,
    names_address: bool,
    /// For a pod, the only addresses to connect to. Otherwise empty.
    pod_ips: Vec<IpAddr>,
    /// The agent's address, unless it listens on all.
    listen_ip: Option<IpAddr>,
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
            loopback: port.address,
            names_address: port.names_address,
            pod_ips: Vec::new(),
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
            loopback: (Ipv4Addr::LOCALHOST, port).into(),
            names_address: false,
            listen_ip: pod_ips.first().copied(),
            pod_ips,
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
                self.loopback.port()
            );
        }
        if is_refused { Err(io::Error::new(io::ErrorKind::PermissionDenied, "no packet rules")) } else { Ok(()) }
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
        Ok(SocketAddr::new(ip.to_canonical(), self.loopback.port()))
    }

    /// Opens a connection for the node at `node`.
    pub(crate) async fn connect(&self, host: &Arc<dyn Host>, node: SocketAddr) -> io::Result<Connection> {
        if let Some((last, others)) = self.pod_ips.split_last() {
            for ip in others {
                if let Ok(connection) = host.connect(SocketAddr::new(*ip, self.loopback.port())).await {
                    return Ok(connection);
                }
            }
            return host.connect(SocketAddr::new(*last, self.loopback.port())).await;
        }
        if self.names_address || node.ip().to_canonical().is_loopback() {
            return host.connect(self.loopback).await;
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
        host.connect(SocketAddr::new(ip, self.loopback.port())).await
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
            _ => vec![self.loopback],
        }
    }

    /// Opens a connection from the address `caller` to `dialled` as far as that is possible, and otherwise like [`WorkloadPort::connect`].
    /// Waits without a limit while the server's backlog is full.
    pub(super) async fn connect_as(
        &self,
        host: &Arc<dyn Host>,
        node: SocketAddr,
        caller: Option<(&CallerDialer, IpAddr)>,
        dialled: Option<IpAddr>,
    ) -> io::Result<(Connection, Option<MeshAddress>)> {
        let is_local = |ip: IpAddr| ip.to_canonical().is_loopback();
        if self.names_address || is_local(node.ip()) {
            return Ok((self.connect(host, node).await?, None));
        }
        // A node that relays the connection may see its caller at an address of the other family.
        let (caller, dialled) = match (caller, dialled) {
            (Some((dialer, ip)), Some(to)) if ip.to_canonical().is_ipv4() != to.is_ipv4() => {
                let nobody = nobody_like(to);
                let has_route = host.source_ip((nobody, 1).into()).is_ok();
                if has_route { (Some((dialer, nobody)), dialled) } else { (caller, None) }
            }
            same => same,
        };
        let dialled = dialled.map(|ip| SocketAddr::new(ip, self.loopback.port()));
        let connect = || async {
            if let Some(dialled) = dialled
                && let Ok(connection) = host.connect(dialled).await
            {
                return Ok(connection);
            }
            self.connect(host, node).await
        };
        let Some((dialer, ip)) = caller.filter(|(_, ip)| !is_local(*ip)) else { return Ok((connect().await?, None)) };

        let server = dialled.map_or_else(|| self.own_address(host, node), Ok)?;
        let as_caller = || dialer.connect(ip.to_canonical(), server);
        let (error, ordinary) = loop {
            let error = match as_caller().await {
                Ok((connection, in_mesh)) => return Ok((connection, Some(in_mesh))),
                Err(error) => error,
            };
            if error.kind() != io::ErrorKind::TimedOut {
                break (error, connect().await?);
            }
            // If an ordinary connection is slow too, the server's backlog is full.
            if let Ok(ordinary) = timeout(CONNECT_TIMEOUT, connect()).await {
                break (error, ordinary?);
            }
        };
        if error.kind() == io::ErrorKind::Unsupported || ordinary.remote != server {
            return Ok((ordinary, None));
        }
        // The server may have started in between.
        match as_caller().await {
            Ok((connection, in_mesh)) => Ok((connection, Some(in_mesh))),
            Err(error) => {
                dialer.translated_ports.lock().remove(&server.port());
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
}
