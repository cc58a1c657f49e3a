//! Opens connections to instances: DNS, TCP and optional TLS.
//!
//! Calls and health checks share this code, so that a check fails whenever a call would fail to connect.

mod connection;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod thrift;

use std::any::Any;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::RootCertStore;
use rustls::pki_types::ServerName;
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use weft_cluster_registry::registry::names;
use weft_host::{BoxFuture, Connection, Host, Io, LocalAddresses};
use weft_proto::internal::v1::InstanceRecord;
use weft_tls::ClientCertificate;

pub use connection::{OpenConnection, TaskSpawner};

/// How much longer an agent may take once its kernel has accepted a connection. Its host is then short of CPU time, and not lost.
const SLOW_AGENT_WAIT: Duration = Duration::from_secs(15);

/// The address and TLS settings of an instance.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InstanceEndpoint {
    /// The address, as `host:port`.
    pub address: String,
    /// Whether to connect with TLS.
    pub tls: bool,
    /// PEM certificates of the CAs trusted for the instance. If empty, `calls.tls_ca` is used.
    pub tls_ca_pem: String,
    /// The name expected in the certificate. If empty, the host of `address` is used.
    pub tls_name: String,
    /// Whether the address may be a loopback or link-local one.
    pub local_addresses: LocalAddresses,
    /// When a host's agent has registered it, or else 0. A new agent has the key of the old one, which waits for its connections to end.
    pub agent_registered_ms: i64,
}

/// Closes a connection with a TCP reset, also beneath TLS or zlib.
pub fn reset(mut io: Box<dyn Io>) {
    weft_host::reset(std::mem::replace(socket(&mut io), Box::new(tokio::io::empty())));
}

/// Makes a connection free its local port as soon as it is dropped, also beneath TLS or zlib.
pub fn skip_time_wait(io: &mut Box<dyn Io>) {
    weft_host::skip_time_wait(&**socket(io));
}

/// Returns the stream beneath a connection's zlib and TLS layers.
pub fn socket(io: &mut Box<dyn Io>) -> &mut Box<dyn Io> {
    if !(&**io as &dyn Any).is::<thrift::ZlibStream>() {
        return weft_tls::beneath_tls(io);
    }
    let zlib = (&mut **io as &mut dyn Any).downcast_mut::<thrift::ZlibStream>().expect("the type was checked");
    weft_tls::beneath_tls(zlib.get_mut())
}

/// The application protocol to offer by ALPN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppProtocol {
    /// HTTP/2.
    Http2,
    /// HTTP/1.1.
    Http1,
    /// A protocol without an ALPN identifier.
    Other,
    /// The grant channel to an agent.
    AgentGrants,
    /// A granted connection to an agent.
    AgentRelay,
    /// A connection to an agent that carries no data.
    AgentCheck,
}

/// Opens connections. Cheap to clone.
#[derive(Clone)]
pub struct Dialer {
    host: Arc<dyn Host>,
    roots: Arc<RootCertStore>,
    certificate: Option<Arc<ClientCertificate>>,
    node_certificate: Option<Arc<ClientCertificate>>,
    thrift_formats: thrift::DetectedFormats,
}

/// The reason why the file in `calls.tls_ca` cannot be loaded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct CaFileError(String);

/// The reason why a connection cannot be opened or secured. No request was sent, so a retry is safe.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DialError(String);

impl From<io::Error> for DialError {
    fn from(error: io::Error) -> DialError {
        DialError(error.to_string())
    }
}

impl From<DialError> for String {
    fn from(error: DialError) -> String {
        error.to_string()
    }
}

fn local_addresses(instance: &InstanceRecord) -> LocalAddresses {
    if instance.denies_local_address { LocalAddresses::Denied } else { LocalAddresses::Allowed }
}

fn has_host_agent(instance: &InstanceRecord) -> bool {
    instance.tls_name.ends_with(weft_tunnel::AGENT_DOMAIN) && instance.pod_port == 0
}

impl InstanceEndpoint {
    /// Returns the endpoint of an instance.
    pub fn of(instance: &InstanceRecord) -> InstanceEndpoint {
        InstanceEndpoint {
            address: instance.address.clone(),
            tls: instance.tls,
            tls_ca_pem: instance.tls_ca_pem.clone(),
            // Whoever registers an instance chooses its TLS name, so that must not select a port at an agent.
            tls_name: match has_host_agent(instance) {
                true => weft_tunnel::agent_tls_name(&instance.namespace, &instance.service),
                false => instance.tls_name.clone(),
            },
            local_addresses: local_addresses(instance),
            agent_registered_ms: if has_host_agent(instance) { instance.registered_ms } else { 0 },
        }
    }

    /// Returns whether this endpoint matches an instance's record.
    pub fn matches(&self, instance: &InstanceRecord) -> bool {
        self.address == instance.address
            && self.tls == instance.tls
            && self.tls_ca_pem == instance.tls_ca_pem
            && self.tls_name == instance.tls_name
            && self.local_addresses == local_addresses(instance)
            && (!has_host_agent(instance) || self.agent_registered_ms == instance.registered_ms)
    }

    /// Returns whether the address has a host name that needs a DNS lookup.
    pub fn is_named(&self) -> bool {
        self.address.parse::<SocketAddr>().is_err()
    }

    /// Returns whether an agent terminates TLS, so that the server itself sees plaintext.
    pub fn is_agent(&self) -> bool {
        self.tls_name.ends_with(weft_tunnel::AGENT_DOMAIN)
    }

    /// Returns the time for TCP and all handshakes, given the timeout for connecting.
    pub fn setup_timeout(&self, connect_timeout: Duration) -> Duration {
        if self.is_agent() { connect_timeout + SLOW_AGENT_WAIT } else { connect_timeout }
    }

    fn server_name(&self) -> Result<ServerName<'static>, String> {
        let host = names::host_and_port(&self.address).map_or(&*self.address, |(host, _)| host);
        let name = if self.tls_name.is_empty() { host } else { &self.tls_name };
        ServerName::try_from(name.to_owned()).map_err(|_| format!("`{name}` is not a valid TLS server name"))
    }
}

impl fmt::Display for InstanceEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "instance {}{}", self.address, if self.tls { " (TLS)" } else { "" })
    }
}

impl Dialer {
    /// Creates a dialer that trusts the CAs in the PEM file `tls_ca`, or none if the path is empty.
    ///
    /// # Errors
    /// Returns a message that names `calls.tls_ca` if the file cannot be loaded.
    pub fn new(host: Arc<dyn Host>, tls_ca: &Path) -> Result<Dialer, CaFileError> {
        let roots = match tls_ca.as_os_str().is_empty() {
            true => RootCertStore::empty(),
            false => {
                weft_tls::roots(&*host.disk(), tls_ca).map_err(|error| CaFileError(format!("calls.tls_ca: {error}")))?
            }
        };
        Ok(Dialer::with_roots(host, roots))
    }

    /// Creates a dialer that trusts `roots`.
    pub fn with_roots(host: Arc<dyn Host>, roots: RootCertStore) -> Dialer {
        Dialer {
            host,
            roots: Arc::new(roots),
            certificate: None,
            node_certificate: None,
            thrift_formats: thrift::DetectedFormats::default(),
        }
    }

    /// Sets the certificate to present to TLS servers that request one. By default none is presented.
    pub fn with_certificate(self, certificate: Option<Arc<ClientCertificate>>) -> Dialer {
        Dialer { certificate, ..self }
    }

    /// Sets the certificate to present to agents, which accept only nodes.
    pub fn with_node_certificate(self, node_certificate: Option<Arc<ClientCertificate>>) -> Dialer {
        Dialer { node_certificate, ..self }
    }

    /// Returns the formats of Thrift instances that calls through this dialer or its clones have detected.
    pub fn thrift_formats(&self) -> &thrift::DetectedFormats {
        &self.thrift_formats
    }

    /// Opens a connection for the protocol `protocol`.
    ///
    /// # Errors
    /// Returns a message if the lookup, the connection or the TLS handshake fails.
    pub fn open<'a>(
        &'a self,
        endpoint: &'a InstanceEndpoint,
        protocol: AppProtocol,
    ) -> BoxFuture<'a, Result<Connection, DialError>> {
        Box::pin(async move {
            let connection = self.connect(endpoint).await?;
            self.set_up(connection, endpoint, protocol).await
        })
    }

    /// Like [`Dialer::open`], within the [`InstanceEndpoint::setup_timeout`] for `connect_timeout`.
    ///
    /// # Errors
    /// As for [`Dialer::open`].
    pub fn open_within<'a>(
        &'a self,
        endpoint: &'a InstanceEndpoint,
        protocol: AppProtocol,
        connect_timeout: Duration,
    ) -> BoxFuture<'a, Result<Connection, DialError>> {
        Box::pin(async move {
            let late = |within| DialError(format!("no connection within {within:?}"));
            let setup_timeout = endpoint.setup_timeout(connect_timeout);
            let deadline = Instant::now() + setup_timeout;
            let connection =
                timeout(connect_timeout, self.connect(endpoint)).await.map_err(|_| late(connect_timeout))??;
            timeout_at(deadline, self.set_up(connection, endpoint, protocol)).await.map_err(|_| late(setup_timeout))?
        })
    }

    /// The first step of [`Dialer::open`]: DNS and TCP.
    ///
    /// # Errors
    /// The lookup or the connection fails.
    pub async fn connect(&self, endpoint: &InstanceEndpoint) -> io::Result<Connection> {
        self.host.connect_restricted(&endpoint.address, endpoint.local_addresses).await
    }

    /// The second step of [`Dialer::open`]: TLS, if the endpoint has it.
    ///
    /// # Errors
    /// As for [`Dialer::secure`].
    pub async fn set_up(
        &self,
        Connection { io, remote }: Connection,
        endpoint: &InstanceEndpoint,
        protocol: AppProtocol,
    ) -> Result<Connection, DialError> {
        let io = if endpoint.tls { self.secure(io, endpoint, protocol).await? } else { io };
        Ok(Connection { io, remote })
    }

    /// Signs a message with the node's key, for agents to verify.
    pub fn sign(&self, message: &[u8]) -> Option<weft_tls::Signature> {
        self.node_certificate.as_ref()?.sign(message)
    }

    /// Checks that the holder of a TLS endpoint's certificate responds at its address. An agent does even if its workload is down.
    ///
    /// # Errors
    /// As for [`Dialer::open`].
    pub fn verify<'a>(&'a self, endpoint: &'a InstanceEndpoint) -> BoxFuture<'a, Result<(), DialError>> {
        Box::pin(async move {
            let connection = self.connect(endpoint).await?;
            self.handshake(connection.io, endpoint, AppProtocol::AgentCheck).await.map(drop)
        })
    }

    /// Resolves an endpoint's host name. Returns nothing if it is an IP address or the lookup fails.
    pub async fn look_up(&self, endpoint: &InstanceEndpoint) -> Vec<SocketAddr> {
        match endpoint.is_named() {
            false => Vec::new(),
            true => self.host.resolve(&endpoint.address).await.unwrap_or_default(),
        }
    }

    /// Performs the TLS handshake on an open connection.
    ///
    /// # Errors
    /// Returns a message if no CA is trusted, the server name is invalid or the handshake fails.
    pub async fn secure(
        &self,
        io: Box<dyn Io>,
        endpoint: &InstanceEndpoint,
        protocol: AppProtocol,
    ) -> Result<Box<dyn Io>, DialError> {
        if matches!(protocol, AppProtocol::AgentGrants) {
            // The kernel would deliver abandoned requests after an outage, and each opens a connection to the workload.
            weft_host::set_reset_on_close(&*io, true);
        }
        let mut io = self.handshake(io, endpoint, protocol).await?;
        if endpoint.is_agent() && !matches!(protocol, AppProtocol::AgentGrants | AppProtocol::AgentRelay) {
            match io.read_u8().await {
                Ok(weft_tunnel::WORKLOAD_CONNECTED) => {}
                Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
                    return Err(DialError(format!("the agent rejects this node's certificate: {error}")));
                }
                _ => return Err(DialError("the agent cannot connect to its application".into())),
            }
        }
        Ok(Box::new(io))
    }

    async fn handshake(
        &self,
        io: Box<dyn Io>,
        endpoint: &InstanceEndpoint,
        protocol: AppProtocol,
    ) -> Result<TlsStream<Box<dyn Io>>, DialError> {
        let alpn: &[&[u8]] = match protocol {
            AppProtocol::Http2 => &[weft_tls::HTTP2],
            AppProtocol::Http1 => &[weft_tls::HTTP1],
            AppProtocol::Other => &[],
            AppProtocol::AgentGrants => &[weft_tunnel::GRANTS_ALPN],
            AppProtocol::AgentRelay => &[weft_tunnel::RELAYED_ALPN],
            AppProtocol::AgentCheck => &[weft_tunnel::CHECK_ALPN],
        };
        let roots = self.trusted_roots(endpoint).map_err(DialError)?;
        let mut config = weft_tls::client(&self.host, roots, alpn).map_err(|error| DialError(error.to_string()))?;
        let certificate = if endpoint.is_agent() { &self.node_certificate } else { &self.certificate };
        if let Some(certificate) = certificate {
            config.client_auth_cert_resolver = certificate.clone();
        }
        let name = endpoint.server_name().map_err(DialError)?;
        let connecting = TlsConnector::from(Arc::new(config)).connect(name, io);
        connecting.await.map_err(|error| DialError(format!("TLS: {error}")))
    }

    /// Returns the CAs trusted for an instance: those it was registered with, or else those of `calls.tls_ca`.
    fn trusted_roots(&self, endpoint: &InstanceEndpoint) -> Result<Arc<RootCertStore>, String> {
        match endpoint.tls_ca_pem.is_empty() {
            true if self.roots.is_empty() => Err(
                "no CA is trusted for the instance's certificate: register it with tls_ca_pem, or set calls.tls_ca on its \
                 home node"
                    .into(),
            ),
            true => Ok(self.roots.clone()),
            false => {
                let own = weft_tls::roots_in(&endpoint.tls_ca_pem).map_err(|reason| format!("tls_ca_pem {reason}"))?;
                Ok(Arc::new(own))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_own_service_selects_the_port_of_an_agent() {
        const REDIS: &str = "cefb579a0e2683a7e2b090d21700b70d.agent.weft.invalid";
        let selects_redis = |(namespace, service): (&str, &str)| {
            let record = InstanceRecord {
                namespace: namespace.into(),
                service: service.into(),
                tls_name: REDIS.into(),
                ..InstanceRecord::default()
            };
            InstanceEndpoint::of(&record).tls_name == REDIS
        };
        let services = [("shop", "tcp:redis"), ("shop", "tcp:other"), ("other", "tcp:redis")];
        assert_eq!(services.map(selects_redis), [true, false, false]);
    }

    #[test]
    fn only_service_discovery_selects_the_port_of_a_pod() {
        let selected = |pod_port| {
            let record = InstanceRecord { tls_name: weft_tunnel::pod_tls_name(80), pod_port, ..Default::default() };
            weft_tunnel::pod_port(&InstanceEndpoint::of(&record).tls_name)
        };
        assert_eq!([selected(80), selected(0)], [Some(80), None]);
    }
}
