//! Relays between the nodes of a cluster, which can cut one node off while clients and instances still reach it.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use anyhow::Result;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use weft_e2e::cluster::{RelayedPeer, free_ports};

const DATAGRAM_BYTES_MAX: usize = 1 << 16;

/// One relay per node. Dropping it stops them.
pub(crate) struct PeerNetwork {
    pub(crate) peers: Vec<RelayedPeer>,
    ports: Vec<u16>,
    isolated: IsolatedPort,
    _relays: JoinSet<Result<()>>,
}

/// The peer port of the node that is cut off, or 0. A node also sends all its datagrams from that port.
#[derive(Clone, Default)]
struct IsolatedPort(Arc<AtomicU16>);

impl IsolatedPort {
    fn separates(&self, one: SocketAddr, other: SocketAddr) -> bool {
        [one.port(), other.port()].contains(&self.0.load(Ordering::Relaxed))
    }
}

impl PeerNetwork {
    pub(crate) async fn start(nodes: usize) -> Result<PeerNetwork> {
        let ports = free_ports(nodes)?;
        let isolated = IsolatedPort::default();
        let mut relays = JoinSet::new();
        let mut peers = Vec::new();
        for (port, relay_port) in ports.iter().zip(free_ports(nodes)?) {
            let node = SocketAddr::from(([127, 0, 0, 1], *port));
            let relay = SocketAddr::from(([127, 0, 0, 1], relay_port));
            relays.spawn(relay_datagrams(Arc::new(UdpSocket::bind(relay).await?), node, isolated.clone()));
            relays.spawn(relay_streams(TcpListener::bind(relay).await?, node));
            peers.push(RelayedPeer { listen: node.to_string(), relay: relay.to_string() });
        }
        Ok(PeerNetwork { peers, ports, isolated, _relays: relays })
    }

    /// Drops all datagrams from and to a node, or none.
    pub(crate) fn isolate(&self, node: Option<usize>) {
        self.isolated.0.store(node.map_or(0, |node| self.ports[node]), Ordering::Relaxed);
    }
}

async fn relay_datagrams(front: Arc<UdpSocket>, node: SocketAddr, isolated: IsolatedPort) -> Result<()> {
    let mut backs: BTreeMap<SocketAddr, Arc<UdpSocket>> = BTreeMap::new();
    let mut replies = JoinSet::new();
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let (bytes, sender) = front.recv_from(&mut buffer).await?;
        let back = match backs.entry(sender) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let back = Arc::new(UdpSocket::bind("127.0.0.1:0").await?);
                replies.spawn(relay_replies(back.clone(), front.clone(), sender, isolated.clone()));
                new.insert(back)
            }
        };
        if !isolated.separates(sender, node) {
            back.send_to(&buffer[..bytes], node).await?;
        }
    }
}

async fn relay_replies(
    back: Arc<UdpSocket>,
    front: Arc<UdpSocket>,
    to: SocketAddr,
    isolated: IsolatedPort,
) -> Result<()> {
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let (bytes, node) = back.recv_from(&mut buffer).await?;
        if !isolated.separates(node, to) {
            front.send_to(&buffer[..bytes], to).await?;
        }
    }
}

/// Liveness connections are idle, and stay open during a partition as they would on a real network.
async fn relay_streams(listener: TcpListener, node: SocketAddr) -> Result<()> {
    let mut streams = JoinSet::new();
    loop {
        let (mut peer, _) = listener.accept().await?;
        streams.spawn(async move { copy_bidirectional(&mut peer, &mut TcpStream::connect(node).await?).await });
        while streams.try_join_next().is_some() {}
    }
}
