//! Finds the TCP connections of the agent's host that do not pass through the mesh, and reports them to a node.
//!
//! They never meet the agent, so it reads the kernel's table of open sockets, and its notifications of closed ones.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use weft_tunnel::messages::Bypass;

use crate::FLIPPED_PORT_BIT;
use crate::capture::{CaptureRouter, NodeHosts};
use crate::socket_table::{self, SocketPair, SocketTable};

const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The most closed connections that are examined per report, and the most open ones that are counted only once.
const SOCKETS_MAX: usize = 10_000;
/// The most entries of a report. The last two stand for all others.
const ENTRIES_MAX: usize = 64;
const OTHER_PEERS: &str = "(other)";
/// How long an address still counts as part of the mesh after its last connection, whose end the kernel reports later.
const LINGER: Duration = Duration::from_secs(10);

/// The remote addresses of the connections that the agent carries or makes.
#[derive(Default)]
pub(crate) struct MeshAddresses(Mutex<AddressUses>);

#[derive(Default)]
struct AddressUses {
    /// The number of open connections, and until when the address counts without any.
    uses: BTreeMap<SocketAddr, (u32, Option<Instant>)>,
    sweep_at: usize,
}

/// Keeps an address in [`MeshAddresses`].
pub(crate) struct MeshAddress {
    addresses: Arc<MeshAddresses>,
    address: SocketAddr,
    lingers: bool,
}

fn is_in_use((open, until): &(u32, Option<Instant>)) -> bool {
    *open > 0 || until.is_some_and(|until| Instant::now() < until)
}

impl MeshAddresses {
    pub(crate) fn track(self: &Arc<Self>, address: SocketAddr) -> MeshAddress {
        let AddressUses { uses, sweep_at } = &mut *self.0.lock();
        if uses.len() >= *sweep_at {
            uses.retain(|_, used| is_in_use(used));
            *sweep_at = 2 * uses.len() + 16;
        }
        uses.entry(address).or_default().0 += 1;
        MeshAddress { addresses: self.clone(), address, lingers: true }
    }

    fn contains_ip(&self, ip: IpAddr) -> bool {
        let all_ports = SocketAddr::new(ip, 0)..=SocketAddr::new(ip, u16::MAX);
        self.0.lock().uses.range(all_ports).any(|(_, used)| is_in_use(used))
    }

    fn contains(&self, address: SocketAddr) -> bool {
        self.0.lock().uses.get(&address).is_some_and(is_in_use)
    }
}

impl MeshAddress {
    /// Ends the use at once, as when a redirected connection is dialled directly.
    pub(crate) fn leaves_mesh(mut self) {
        self.lingers = false;
    }
}

impl Drop for MeshAddress {
    fn drop(&mut self) {
        if let Some((open, until)) = self.addresses.0.lock().uses.get_mut(&self.address) {
            *open -= 1;
            if self.lingers {
                *until = Some(Instant::now() + LINGER);
            }
        }
    }
}

/// Which of the host's connections belong to the workload.
#[derive(Default)]
pub(crate) struct BypassScope {
    /// The services of the served ports.
    pub(crate) served: BTreeMap<u16, String>,
    /// The ports of the agent itself.
    pub(crate) own_ports: BTreeSet<u16>,
    /// Whether all connections do, as in transparent mode. Otherwise only those to the served ports do.
    pub(crate) is_whole_host: bool,
}

/// Whether a connection is inbound, its other end, and the server's port.
type EdgeKey = (bool, IpAddr, u16);

/// Turns sockets into reports.
#[derive(Default)]
struct BypassCounter {
    scope: BypassScope,
    node_ips: BTreeSet<IpAddr>,
    /// The listening ports at the last report. A server may have stopped since.
    listening: BTreeSet<u16>,
    /// The connections that were open then, and have been counted.
    open: BTreeSet<SocketPair>,
    /// The connections that no node has been told of.
    counts: BTreeMap<EdgeKey, u64>,
}

impl BypassCounter {
    fn count(&mut self, table: &SocketTable, closed: &[SocketPair]) {
        let listening: BTreeSet<u16> = table.listeners.iter().map(SocketAddr::port).collect();
        self.listening.extend(&listening);
        let pairs = closed.iter().chain(&table.connections);
        // Both ends of a connection between two addresses of this host are listed.
        let own_ips: BTreeSet<IpAddr> = pairs.clone().map(|pair| pair.local.ip()).collect();
        // So are those of a connection that a predecessor has opened from a caller's address. They differ only in their ports.
        let listed: BTreeSet<&SocketPair> = pairs.clone().collect();
        let has_other_end = |SocketPair { local, remote }: &SocketPair| {
            let (own, other) = (local.port(), remote.port());
            [(other ^ FLIPPED_PORT_BIT, own), (other, own ^ FLIPPED_PORT_BIT)].into_iter().any(|(own, other)| {
                listed.contains(&SocketPair { local: (local.ip(), own).into(), remote: (remote.ip(), other).into() })
            })
        };
        for pair in pairs.filter(|pair| !own_ips.contains(&pair.remote.ip()) && !has_other_end(pair)) {
            if let Some(key) = self.edge(*pair)
                && (self.counts.len() < SOCKETS_MAX || self.counts.contains_key(&key))
            {
                *self.counts.entry(key).or_default() += u64::from(!self.open.contains(pair));
            }
        }
        self.open = table.connections.iter().copied().take(SOCKETS_MAX).collect();
        self.listening = listening;
    }

    fn edge(&self, SocketPair { local, remote }: SocketPair) -> Option<EdgeKey> {
        let port = local.port();
        // Other agents usually have the same ports.
        if self.scope.own_ports.contains(&port) || self.scope.own_ports.contains(&remote.port()) {
            return None;
        }
        if self.scope.served.contains_key(&port) || (self.scope.is_whole_host && self.listening.contains(&port)) {
            return Some((true, remote.ip(), port));
        }
        (self.scope.is_whole_host && !self.node_ips.contains(&remote.ip())).then_some((
            false,
            remote.ip(),
            remote.port(),
        ))
    }

    /// Lists connections to served ports first, because strict rules would refuse those.
    fn report(&self) -> Vec<Bypass> {
        let mut bypasses = Vec::new();
        for (&(inbound, peer, port), &connections) in &self.counts {
            let service = self.scope.served.get(&port).filter(|_| inbound).cloned().unwrap_or_default();
            bypasses.push(Bypass {
                inbound,
                peer: peer.to_string(),
                port: port.into(),
                service,
                connections,
                ..Bypass::default()
            });
        }
        bypasses.sort_by_key(|bypass| (bypass.service.is_empty(), !bypass.inbound));

        let others = bypasses.split_off(bypasses.len().min(ENTRIES_MAX - 2));
        for inbound in [true, false] {
            let counts = others.iter().filter(|it| it.inbound == inbound).map(|it| it.connections);
            if let Some(connections) = counts.reduce(u64::saturating_add) {
                bypasses.push(Bypass { inbound, peer: OTHER_PEERS.into(), connections, ..Bypass::default() });
            }
        }
        bypasses
    }
}

/// Returns whether a socket is connected to another host.
fn is_between_hosts(SocketPair { local, remote }: &SocketPair) -> bool {
    remote.port() != 0 && remote.ip() != local.ip() && !remote.ip().is_loopback() && !local.ip().is_loopback()
}

/// Returns the connections that the rules have redirected to one of `ports`. The socket there has the workload's address as its peer.
fn redirected(table: &SocketTable, ports: &BTreeSet<u16>) -> Vec<SocketPair> {
    let is_accepted = |pair: &&SocketPair| pair.local.ip().is_loopback() && ports.contains(&pair.local.port());
    let workloads = BTreeSet::from_iter(table.connections.iter().filter(is_accepted).map(|pair| pair.remote));
    table.connections.iter().filter(|pair| workloads.contains(&pair.local)).copied().collect()
}

/// Never returns.
pub(crate) async fn report_periodically(
    scope: BypassScope,
    mut closed_sockets: mpsc::Receiver<SocketPair>,
    router: Arc<CaptureRouter>,
) {
    let services = &router.services;
    // The agent connects to a server from its host's address, or from that of a caller.
    let is_to_own_server = |SocketPair { local, remote }: &SocketPair| {
        remote.ip() == local.ip() || router.mesh_addresses.contains(SocketAddr::new(remote.ip(), local.port()))
    };
    let is_bypass = |pair: &SocketPair| {
        is_between_hosts(pair) && !is_to_own_server(pair) && !router.mesh_addresses.contains(pair.remote)
    };
    // The kernel clears the remote port of a socket that its process resets, and often the local address.
    let served: BTreeSet<u16> = scope.served.keys().copied().collect();
    let is_reset_bypass = |SocketPair { local, remote }: &SocketPair| {
        remote.port() == 0
            && served.contains(&local.port())
            && !router.mesh_addresses.contains_ip(remote.ip())
            && services
                .nodes
                .host
                .source_ip(SocketAddr::new(remote.ip(), local.port()))
                .is_ok_and(|ip| ip != remote.ip())
    };
    // A predecessor carries these until they end.
    let first = services.nodes.host.run_blocking(socket_table::read).await.unwrap_or_default();
    let track = |pair: SocketPair| (pair, router.mesh_addresses.track(pair.remote));
    let mut inherited = BTreeMap::from_iter(redirected(&first, &scope.own_ports).into_iter().map(track));
    drop(first);

    let mut counter = BypassCounter { scope, ..BypassCounter::default() };
    loop {
        let due = Instant::now() + REPORT_INTERVAL;
        let mut closed = Vec::new();
        while let Ok(Some(pair)) = timeout_at(due, closed_sockets.recv()).await {
            if router.rules.is_some() && !is_to_own_server(&pair) {
                router.gates.count_refusal(pair.remote);
            }
            if closed.len() < SOCKETS_MAX && (is_bypass(&pair) || is_reset_bypass(&pair)) {
                closed.push(pair);
            }
        }
        tokio::time::sleep_until(due).await;

        let mut table = match services.nodes.host.run_blocking(socket_table::read).await {
            Ok(table) => table,
            Err(error) => return tracing::warn!(%error, "cannot read the host's sockets, so bypasses are not reported"),
        };
        inherited = table.connections.iter().filter_map(|pair| inherited.remove_entry(pair)).collect();
        table.connections.retain(is_bypass);
        if counter.scope.is_whole_host {
            counter.node_ips.extend(router.hosts.resolve(NodeHosts::BACKGROUND_TTL).await.iter().map(|(ip, _)| *ip));
        }
        counter.count(&table, &closed);
        if !counter.counts.is_empty() && services.control.report_bypasses(counter.report()) {
            counter.counts.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(local_port: u16, peer: u8, peer_port: u16) -> SocketPair {
        SocketPair { local: ([10, 0, 0, 1], local_port).into(), remote: ([10, 0, 0, peer], peer_port).into() }
    }

    fn counter(is_whole_host: bool) -> BypassCounter {
        let scope = BypassScope { served: [(80, "http:web".into())].into(), own_ports: [7410].into(), is_whole_host };
        BypassCounter { scope, node_ips: [[10, 0, 0, 9].into()].into(), ..BypassCounter::default() }
    }

    fn take(counter: &mut BypassCounter) -> Vec<String> {
        let text = |it: &Bypass| format!("{} {} {} {} {}", it.inbound, it.peer, it.port, it.service, it.connections);
        let report = counter.report().iter().map(text).collect();
        counter.counts.clear();
        report
    }

    #[test]
    fn counts_each_connection_once_in_its_direction() {
        let listeners = [22, 80, 7410].map(|port| ([0; 4], port).into()).to_vec();
        let connections = vec![pair(22, 2, 40_000), pair(7410, 2, 40_001), pair(50_000, 9, 7400)];
        let table = SocketTable { listeners, connections };
        let within_host = SocketPair { local: ([10, 0, 0, 5], 50_003).into(), remote: ([10, 0, 0, 1], 80).into() };
        let ignored =
            [pair(50_002, 2, 7410), within_host, pair(80, 5, 50_003), pair(80, 6, 50_004), pair(50_004, 6, 32_848)];
        let closed = [&[pair(80, 3, 40_002), pair(80, 3, 40_003), pair(50_001, 4, 443)][..], &ignored].concat();

        let mut on_shared_host = counter(false);
        on_shared_host.count(&table, &closed);
        assert_eq!(take(&mut on_shared_host), ["true 10.0.0.3 80 http:web 2"]);

        let mut counter = counter(true);
        counter.count(&table, &closed);
        assert_eq!(take(&mut counter), ["true 10.0.0.3 80 http:web 2", "true 10.0.0.2 22  1", "false 10.0.0.4 443  1"]);
        counter.count(&SocketTable::default(), &[pair(22, 2, 40_000)]);
        assert_eq!(take(&mut counter), ["true 10.0.0.2 22  0"]);
    }

    #[test]
    fn finds_the_connections_that_a_predecessor_carries() {
        let accepted = SocketPair { local: ([127, 0, 0, 1], 7411).into(), remote: ([10, 0, 0, 1], 50_000).into() };
        let connections = vec![pair(50_000, 2, 80), pair(50_001, 2, 80), accepted];
        assert_eq!(
            redirected(&SocketTable { listeners: Vec::new(), connections }, &[7411].into()),
            [pair(50_000, 2, 80)]
        );
    }

    #[test]
    fn a_report_is_bounded_and_loses_no_count() {
        let closed: Vec<_> = (0..=255).flat_map(|peer| [pair(80, peer, 40_000), pair(50_000, peer, 443)]).collect();
        let mut counter = counter(true);
        counter.count(&SocketTable::default(), &closed);
        let report = counter.report();
        assert_eq!((report.len(), report.iter().map(|it| it.connections).sum::<u64>()), (ENTRIES_MAX, 509));
    }
}
