//! Accepts TLS connections from nodes, and relays them to the workload.
//!
//! The certificate comes from a CA that exists only while the agent starts. Nodes trust it for this instance alone, so neither another
//! agent nor the next owner of this address can pose as the workload.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use rustls::{RootCertStore, ServerConfig};
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::io::InspectWriter;
use weft_host::{Connection, ConnectionPermit, Host, Io};
use weft_tls::{Authority, ClientAuth, Credentials, IssuedCertificate, PkiError};
use weft_tunnel::{WORKLOAD_CONNECTED, agent_tls_name};

use crate::Offer;
use crate::socket::{self, PlainSocket};
use crate::workload::WorkloadPort;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct InboundRelay {
    host: Arc<dyn Host>,
    pub(crate) ca_pem: String,
    certificate: IssuedCertificate,
    /// The workload's ports, by the TLS name with which a node selects one.
    ports: BTreeMap<String, WorkloadPort>,
    /// `None` until the cluster's CAs are known.
    config: watch::Sender<Option<Arc<ServerConfig>>>,
}

impl InboundRelay {
    pub(crate) fn new(host: Arc<dyn Host>, offer: &Offer) -> Result<InboundRelay, PkiError> {
        let mut ports = BTreeMap::new();
        for port in &offer.ports {
            let name = agent_tls_name(offer.client.namespace(), &port.service);
            ports.insert(name, WorkloadPort::new(port));
        }
        let authority = Authority::create(&*host, "agent")?;
        let certificate = authority.issue(&*host, "agent", &Vec::from_iter(ports.keys().cloned()), &[])?;
        Ok(InboundRelay {
            host,
            ca_pem: authority.issued().cert_pem,
            certificate,
            ports,
            config: watch::Sender::new(None),
        })
    }

    /// Accepts the certificates of each new value of `node_cas`.
    pub(crate) async fn trust(self: Arc<Self>, mut node_cas: watch::Receiver<Vec<CertificateDer<'static>>>) {
        node_cas.mark_changed();
        while node_cas.changed().await.is_ok() {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(node_cas.borrow().iter().cloned());
            if roots.is_empty() {
                continue;
            }
            match self.server_config(roots) {
                Ok(config) => drop(self.config.send_replace(Some(Arc::new(config)))),
                Err(error) => tracing::warn!(%error, "cannot use the cluster's CAs"),
            }
        }
    }

    fn server_config(&self, roots: RootCertStore) -> Result<ServerConfig, PkiError> {
        let credentials =
            Credentials { roots: Arc::new(roots), ..weft_tls::credentials(&self.ca_pem, &self.certificate)? };
        let config = weft_tls::server(&self.host, &credentials, ClientAuth::RequiredWithTls13, &[]);
        let mut config = config.map_err(|error| PkiError::Invalid(error.to_string()))?;
        // Nodes do not resume sessions with instances.
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    /// Waits until nodes can be recognised.
    pub(crate) async fn ready(&self) -> Arc<ServerConfig> {
        let config = self.config.subscribe().wait_for(Option::is_some).await.ok().and_then(|config| config.clone());
        config.expect("the sender outlives the wait")
    }

    pub(crate) async fn relay(self: Arc<Self>, connection: Connection, permit: ConnectionPermit) {
        let ended = match permit.handshake(HANDSHAKE_TIMEOUT, Box::pin(self.accept(connection.io))).await {
            Some(Ok(node)) => self.relay_to_workload(node, connection.remote).await,
            Some(Err(error)) => Err(error),
            None => Err(io::ErrorKind::TimedOut.into()),
        };
        if let Err(error) = ended {
            tracing::debug!(remote = %connection.remote, %error, "an inbound connection failed");
        }
    }

    async fn accept(&self, io: Box<dyn Io>) -> io::Result<Box<TlsStream<Box<dyn Io>>>> {
        TlsAcceptor::from(self.ready().await).accept(socket::for_tls(io)).await.map(Box::new)
    }

    /// The node sends nothing before the confirmation. If the workload is down, health checks therefore fail, and calls are retried.
    async fn relay_to_workload(&self, mut node: Box<TlsStream<Box<dyn Io>>>, remote: SocketAddr) -> io::Result<()> {
        let port = node.get_ref().1.server_name().and_then(|name| self.ports.get(name));
        let port = port.ok_or_else(|| io::Error::other("unknown TLS server name"))?;
        let io = tokio::time::timeout(HANDSHAKE_TIMEOUT, port.connect(&self.host, remote)).await??;
        node.write_u8(WORKLOAD_CONNECTED).await?;
        node.flush().await?;

        // A health check sends nothing, and a reset after each would fill the server's log.
        let mut workload = PlainSocket { io, resets_on_drop: false };
        let PlainSocket { io, resets_on_drop } = &mut workload;
        weft_tunnel::relay(node, InspectWriter::new(io, |_| *resets_on_drop = port.is_tcp())).await?;
        workload.close();
        Ok(())
    }
}
