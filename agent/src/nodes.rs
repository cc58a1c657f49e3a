//! Opens tunnels: to a node in the agent's zone if possible, and to any other if that fails.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;
use weft_common::address::host_without_port;
use weft_common::rng::SeededRng;
use weft_host::{Host, Io};
use weft_sdk::{ErrorCode, Tls};
use weft_tunnel::{TunnelRequest, TunnelResponse};

use crate::Agent;

/// The timeout for connecting to a node, including TLS.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for a node's response, before which it may try several instances.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between updates of the nodes, their CAs and the TLS files.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// The interval between attempts after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The number of nodes that one tunnel tries in the agent's zone, in the other zones, and among the configured servers.
const ATTEMPTS_PER_RANK: usize = 3;

/// The reason why there is no tunnel. The workload's bytes have not been sent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TunnelError {
    /// No service has the destination as an alias.
    #[error("{0}")]
    UnknownDestination(String),
    /// Another node would respond in the same way.
    #[error("{0}")]
    Rejected(String),
    /// Another node may work.
    #[error("{0}")]
    NodeFailed(String),
}

pub(crate) struct NodeDialer {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) token: watch::Receiver<String>,
    pub(crate) node_cas: watch::Sender<Vec<CertificateDer<'static>>>,
    namespace: String,
    tls_files: Option<Tls>,
    tls: Mutex<Option<Arc<ClientConfig>>>,
    nodes: Mutex<NodeList>,
}

#[derive(Default)]
struct NodeList {
    zone: String,
    servers: Vec<String>,
    /// The nodes' zones, by address.
    members: BTreeMap<String, String>,
    /// These come last until a probe succeeds, so that the workload waits for each only once.
    failed: BTreeSet<String>,
}

impl NodeList {
    /// Returns the addresses to try, in order.
    fn candidates(&self, seed: u64) -> Vec<String> {
        let mut rng = SeededRng::new(seed);
        let in_zone =
            |is_own: bool| self.members.iter().filter(move |(_, zone)| (**zone == self.zone) == is_own).map(|it| it.0);
        let ranks: [Vec<&String>; 3] =
            [in_zone(true).collect(), in_zone(false).collect(), self.servers.iter().collect()];
        let mut candidates = Vec::new();
        for mut rank in ranks {
            rank.retain(|address| !candidates.contains(*address));
            rank.sort_by_cached_key(|address| (self.failed.contains(*address), rng.below(1 << 32)));
            candidates.extend(rank.into_iter().take(ATTEMPTS_PER_RANK).cloned());
        }
        candidates.sort_by_key(|address| self.failed.contains(address));
        candidates
    }

    /// Returns a random failed node, after forgetting those that have left.
    fn next_probe(&mut self, seed: u64) -> Option<String> {
        self.failed.retain(|address| self.members.contains_key(address) || self.servers.contains(address));
        self.failed.iter().nth((seed as usize).checked_rem(self.failed.len())?).cloned()
    }
}

impl NodeDialer {
    pub(crate) fn new(host: Arc<dyn Host>, agent: &Agent) -> Result<NodeDialer, weft_sdk::Error> {
        Ok(NodeDialer {
            host,
            token: agent.token.clone(),
            node_cas: watch::Sender::default(),
            namespace: agent.namespace.clone(),
            tls_files: agent.tls.clone(),
            tls: Mutex::new(agent.tls.as_ref().map(|files| files.config(&[])).transpose()?),
            nodes: Mutex::new(NodeList {
                zone: agent.zone.clone(),
                servers: agent.servers.clone(),
                ..NodeList::default()
            }),
        })
    }

    /// Opens a tunnel at the first node that works.
    pub(crate) async fn open(&self, destination: &str) -> Result<(Box<dyn Io>, TunnelResponse), TunnelError> {
        let candidates = self.nodes.lock().candidates(self.host.random_id());
        let mut failures = Vec::new();
        for address in candidates {
            match self.open_at(&address, destination).await {
                Err(TunnelError::NodeFailed(reason)) => failures.push(reason),
                result => return result,
            }
        }
        Err(TunnelError::NodeFailed(failures.join("; ")))
    }

    async fn open_at(&self, address: &str, destination: &str) -> Result<(Box<dyn Io>, TunnelResponse), TunnelError> {
        let failed = |reason: String| {
            self.nodes.lock().failed.insert(address.to_owned());
            TunnelError::NodeFailed(reason)
        };
        let (io, mut response) =
            self.request(address, destination).await.map_err(|error| failed(weft_sdk::explain(address, &error)))?;
        self.nodes.lock().failed.remove(address);

        let Some(error) = response.error.take() else { return Ok((io, response)) };
        Err(match error.code() {
            ErrorCode::UnknownService => TunnelError::UnknownDestination(error.message),
            ErrorCode::PermissionDenied | ErrorCode::NoInstance => TunnelError::Rejected(error.message),
            _ => failed(format!("{address}: {}", error.message)),
        })
    }

    async fn request(&self, address: &str, destination: &str) -> io::Result<(Box<dyn Io>, TunnelResponse)> {
        let mut io = timeout(CONNECT_TIMEOUT, self.connect(address)).await??;
        let token = self.token.borrow().clone();
        let request = TunnelRequest { token, namespace: self.namespace.clone(), destination: destination.to_owned() };
        let response = timeout(RESPONSE_TIMEOUT, weft_tunnel::open(&mut io, &request)).await??;
        Ok((io, response))
    }

    async fn connect(&self, address: &str) -> io::Result<Box<dyn Io>> {
        let io = self.host.connect_to(address).await.map_err(io::Error::other)?.io;
        let Some(config) = self.tls.lock().clone() else { return Ok(io) };
        let name = ServerName::try_from(host_without_port(address).to_owned()).map_err(io::Error::other)?;
        Ok(Box::new(TlsConnector::from(config).connect(name, io).await?))
    }

    /// Follows the cluster's nodes and CAs, and probes the nodes that have failed. Never returns.
    pub(crate) async fn refresh_periodically(self: Arc<Self>) {
        let mut due = Instant::now();
        loop {
            if due <= Instant::now() {
                match self.refresh().await {
                    Ok(()) => due = Instant::now() + REFRESH_INTERVAL,
                    Err(error) => tracing::warn!(%error, "cannot list the cluster's nodes; retrying"),
                }
            }
            sleep(RETRY_INTERVAL).await;

            let probed = self.nodes.lock().next_probe(self.host.random_id());
            if let Some(address) = probed
                && let Err(error) = self.open_at(&address, "").await
            {
                tracing::debug!(%error, "a node is still unavailable");
            }
        }
    }

    async fn refresh(&self) -> Result<(), TunnelError> {
        if let Some(files) = self.tls_files.clone() {
            match self.host.run_blocking(move || files.config(&[])).await {
                Ok(config) => *self.tls.lock() = Some(config),
                Err(error) => tracing::warn!(%error, "keeping the previous TLS certificates"),
            }
        }
        let (_, cluster) = self.open("").await?;
        self.nodes.lock().members = cluster.zones;
        self.node_cas.send_replace(cluster.node_cas.iter().map(|ca| ca.to_vec().into()).collect());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tries_its_zone_first_and_failed_nodes_last() {
        let members =
            [("a1", "a"), ("a2", "a"), ("b1", "b")].map(|(address, zone)| (address.into(), zone.into())).into();
        let mut nodes =
            NodeList { zone: "a".into(), servers: vec!["lb".into(), "b1".into()], members, ..NodeList::default() };
        let orders = |nodes: &NodeList| {
            Vec::from_iter((0..20).map(|seed| nodes.candidates(seed).join(" ")).collect::<BTreeSet<_>>())
        };
        assert_eq!(orders(&nodes), ["a1 a2 b1 lb", "a2 a1 b1 lb"]);

        nodes.failed = ["a1".into(), "gone".into()].into();
        assert_eq!(orders(&nodes), ["a2 b1 lb a1"]);
        assert_eq!(nodes.next_probe(1).as_deref(), Some("a1"));
    }
}
