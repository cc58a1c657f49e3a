//! Binds the node's listen addresses, and determines the addresses that it advertises.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::{Context, Result};
use weft_cluster_registry::registry::names::host_and_port;
use weft_frontend_kafka::KafkaSockets;
use weft_host::{Host, Listener};

use crate::config::{Config, NodeConfig};

/// A node's bound listeners, and the addresses that it advertises.
pub(crate) struct Addresses {
    pub(crate) client: Box<dyn Listener>,
    pub(crate) public: Option<Box<dyn Listener>>,
    pub(crate) admin: Box<dyn Listener>,
    /// The Thrift listeners, each with its default service for calls that do not name one.
    pub(crate) thrift: Vec<(Box<dyn Listener>, String)>,
    pub(crate) kafka: KafkaSockets,
    pub(crate) client_address: String,
    pub(crate) peer_address: SocketAddr,
}

impl Addresses {
    /// Binds every port except the peer port, and determines the advertised addresses.
    ///
    /// # Errors
    /// Fails if a port cannot be bound, or if the advertised peer address would be unreachable for other nodes.
    pub(crate) async fn open(config: &Config, host: &dyn Host) -> Result<Addresses> {
        let node = &config.node;
        let client =
            host.listen(node.listen).await.with_context(|| format!("listen for clients on {}", node.listen))?;
        let admin = host
            .listen(node.admin_listen)
            .await
            .with_context(|| format!("listen on the admin port {}", node.admin_listen))?;
        let public = match config.api.public_listen.parse() {
            Ok(address) => {
                Some(host.listen(address).await.with_context(|| format!("listen for browsers on {address}"))?)
            }
            Err(_) => None,
        };
        let mut thrift = Vec::new();
        for (address, service) in config.thrift.listening().map_err(anyhow::Error::msg)? {
            let listener = host.listen(address).await;
            thrift.push((listener.with_context(|| format!("listen for Thrift clients on {address}"))?, service));
        }
        let peer_address = peer_address(node, host).await?;
        let client_address = match node.advertise.is_empty() {
            true => SocketAddr::new(advertised_ip(client.local_addr(), peer_address), client.local_addr().port())
                .to_string(),
            false => node.advertise.clone(),
        };
        let kafka = kafka_sockets(config, host, peer_address).await?;
        Ok(Addresses { client, public, admin, thrift, kafka, client_address, peer_address })
    }

    /// Returns all addresses that this node listens on, including `peer`, the bound address of the peer port.
    pub(crate) fn listening(&self, peer: SocketAddr) -> Vec<SocketAddr> {
        let thrift = self.thrift.iter().map(|(listener, _)| listener.local_addr());
        let kafka = self.kafka.listeners.iter().map(|(listener, _)| listener.local_addr());
        let public = self.public.iter().map(|listener| listener.local_addr());
        [self.client.local_addr(), self.admin.local_addr(), peer]
            .into_iter()
            .chain(thrift)
            .chain(kafka)
            .chain(public)
            .collect()
    }
}

async fn kafka_sockets(config: &Config, host: &dyn Host, peer: SocketAddr) -> Result<KafkaSockets> {
    let mut listeners = Vec::new();
    for port in config.kafka.ports() {
        let listener = host.listen(port.address).await;
        let failure = || format!("listen for Kafka clients on {} ({})", port.address, port.key);
        listeners.push((listener.with_context(failure)?, port));
    }
    let advertised = listeners.first().map(|(listener, _)| kafka_address(config, listener.local_addr(), peer));
    Ok(KafkaSockets { listeners, advertised: advertised.unwrap_or_default() })
}

/// Returns the address that Kafka clients are given for a listener that is bound to `listen`.
fn kafka_address(config: &Config, listen: SocketAddr, peer: SocketAddr) -> String {
    if !config.kafka.advertise.is_empty() {
        return config.kafka.advertise.clone();
    }
    let port = listen.port();
    match host_and_port(&config.node.advertise).filter(|_| !listen.ip().is_loopback()) {
        Some((host, _)) if host.contains(':') => format!("[{host}]:{port}"),
        Some((host, _)) => format!("{host}:{port}"),
        None => SocketAddr::new(advertised_ip(listen, peer), port).to_string(),
    }
}

/// Returns the address advertised to other nodes: `node.peer_advertise`, or else `node.peer_listen`.
///
/// If the listen address is a wildcard, its IP address is replaced by the local address on the route to the seeds.
async fn peer_address(node: &NodeConfig, host: &dyn Host) -> Result<SocketAddr> {
    let advertised = node.peer_address();
    let found = host.resolve(&advertised).await;
    let found = found.with_context(|| format!("resolve the advertised peer address {advertised}"))?;
    let address = *found.first().with_context(|| format!("{advertised} has no address"))?;
    if !address.ip().is_unspecified() {
        return Ok(address);
    }
    let outward = if node.peer_advertise.is_empty() { outward_ip(&node.seeds, address, host).await } else { None };
    let ip = outward.with_context(|| {
        format!(
            "node.peer_advertise: other nodes cannot reach {advertised}, and there is no route to the seeds; set a \
             reachable address, or bind node.peer_listen to one"
        )
    })?;
    tracing::info!(%ip, "advertising this address to peers, because links listen on all addresses; set node.peer_advertise to \
     change it");
    Ok(SocketAddr::new(ip, address.port()))
}

/// Documentation addresses (RFC 5737, RFC 3849), used only to look up the default route of each family.
const OUTSIDE: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];

/// Returns the local IP address on the route to a seed. Falls back to the default route, for example while no seed's
/// name resolves.
async fn outward_ip(seeds: &[String], listen: SocketAddr, host: &dyn Host) -> Option<IpAddr> {
    // A socket on `[::]` serves both families, but one on `0.0.0.0` only IPv4.
    let is_served = |ip: &IpAddr| !ip.is_unspecified() && (listen.is_ipv6() || ip.is_ipv4());
    let towards = |at: SocketAddr| host.source_ip(at).ok().filter(is_served);
    for seed in seeds {
        let found = host.resolve(seed).await.unwrap_or_default();
        if let Some(ip) = found.into_iter().find_map(towards) {
            return Some(ip);
        }
    }
    let mut outside = OUTSIDE;
    outside.sort_by_key(|ip| ip.is_ipv4() != listen.is_ipv4());
    outside.into_iter().find_map(|ip| towards(SocketAddr::new(ip, 9)))
}

/// Returns the IP address advertised to clients: the listen address, or the advertised peer address if the former is a
/// wildcard.
fn advertised_ip(listen: SocketAddr, peer: SocketAddr) -> IpAddr {
    if listen.ip().is_unspecified() { peer.ip() } else { listen.ip() }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weft_host::disk::OsDisk;
    use weft_host::production::Production;

    use super::*;

    #[test]
    fn kafka_clients_get_the_nodes_host_with_the_listeners_port() {
        let cases = [
            ("0.0.0.0:9092", "", "", "10.0.0.7:9092"),
            ("10.0.1.7:9092", "", "", "10.0.1.7:9092"),
            ("0.0.0.0:9092", "n1.example.com:7400", "", "n1.example.com:9092"),
            ("[::]:9092", "[fd00::1]:7400", "", "[fd00::1]:9092"),
            ("127.0.0.1:9092", "n1.example.com:7400", "", "127.0.0.1:9092"),
            ("0.0.0.0:9092", "n1.example.com:7400", "kafka.example.com:19092", "kafka.example.com:19092"),
        ];
        for (listen, node_advertise, kafka_advertise, expected) in cases {
            let mut config = Config::default();
            config.node.advertise = node_advertise.into();
            config.kafka.advertise = kafka_advertise.into();
            assert_eq!(kafka_address(&config, listen.parse().unwrap(), "10.0.0.7:7401".parse().unwrap()), expected);
        }
    }

    #[tokio::test]
    async fn advertises_local_address_on_route_to_seeds() {
        let host = Production::new(Arc::new(OsDisk));
        let advertised = async |peer_advertise: &str| {
            let seeds = vec!["127.0.0.1:9".to_owned()];
            let node = NodeConfig { seeds, peer_advertise: peer_advertise.into(), ..NodeConfig::default() };
            peer_address(&node, &host).await.map(|address| address.to_string()).map_err(|error| error.to_string())
        };
        assert_eq!(advertised("").await.as_deref(), Ok("127.0.0.1:7401"));
        assert_eq!(advertised("10.0.0.7:7501").await.as_deref(), Ok("10.0.0.7:7501"));
        let rejection = advertised("0.0.0.0:7401").await.expect_err("a wildcard address is unreachable");
        assert!(rejection.starts_with("node.peer_advertise: other nodes cannot reach 0.0.0.0:7401"), "{rejection}");
    }
}
