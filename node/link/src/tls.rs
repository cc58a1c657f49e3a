//! The QUIC and TLS settings of a link: TLS 1.3 only, mutual authentication, no session resumption.

use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    AckFrequencyConfig, ConnectionId, ConnectionIdGenerator, EndpointConfig, IdleTimeout, TransportConfig, VarInt,
};
use ring::{hkdf, hmac};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::time_provider::TimeProvider;
use rustls::{DigitallySignedStruct, RootCertStore, SignatureScheme};

use super::{LinkConfig, LocalNode, mtu};
use weft_host::Host;
use weft_tls::{ClientAuth, Credentials, HostClock};

/// The protocol's name in the handshake.
const ALPN: &[u8] = b"weft-link/1";
/// The maximum number of bidirectional streams that a peer may have open. Further ones wait at the peer.
pub(super) const STREAMS_MAX: u32 = 4_096;
/// The maximum number of SWIM packets in flight on streams, which are used for packets too large for a datagram.
const GOSSIP_STREAMS_MAX: u32 = 64;
/// The number of datagrams that a peer may leave unacknowledged for up to 25 ms. Usually other traffic carries the
/// acknowledgement sooner. A higher value would stall a sender whose window has shrunk to a few datagrams after a loss.
const UNACKED_MAX: u32 = 4;
/// The buffer for datagrams (pings, SWIM) in each direction. When it is full, the oldest are dropped.
const DATAGRAM_BUFFER_BYTES: usize = 256 * 1024;

/// The settings for `Host::quic` and for dialling.
pub(super) struct Settings {
    pub(super) endpoint: EndpointConfig,
    pub(super) server: quinn::ServerConfig,
    pub(super) client: quinn::ClientConfig,
    pub(super) tcp: TcpSettings,
}

/// The same TLS settings, for a link's TCP connections.
pub(super) struct TcpSettings {
    pub(super) server: Arc<rustls::ServerConfig>,
    pub(super) client: Arc<rustls::ClientConfig>,
}

/// Builds all settings of the endpoint.
///
/// # Errors
/// Fails if a setting is out of range, or if the certificate is invalid or names another node.
pub(super) fn settings(
    host: &Arc<dyn Host>,
    config: &LinkConfig,
    me: &LocalNode,
    credentials: Credentials,
) -> io::Result<Settings> {
    let time = Arc::new(HostClock(host.clone()));
    let provider = weft_tls::provider();
    if credentials.name != me.name {
        let name = &credentials.name;
        return Err(bad(format!("the certificate names the node `{name}`, but this node's name is `{}`", me.name)));
    }
    weft_tls::verify(&credentials.chain, &credentials.roots, &provider, time.current_time())
        .map_err(|error| bad(format!("the certificate of `{}` is not valid for the CA: {error}", credentials.name)))?;
    let transport = Arc::new(transport(config)?);

    let mut server = weft_tls::server(host, &credentials, ClientAuth::RequiredWithTls13, &[ALPN]).map_err(bad)?;
    server.send_tls13_tickets = 0;

    let Credentials { chain, key, roots, .. } = credentials;
    let mut client = rustls::ClientConfig::builder_with_details(provider.clone(), time.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(bad)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(ClusterCaVerifier { roots, provider }))
        .with_client_auth_cert(chain, key)
        .map_err(bad)?;
    client.alpn_protocols = vec![ALPN.to_vec()];
    // A resumed session would skip the certificate.
    client.resumption = Resumption::disabled();

    let tcp = TcpSettings { server: Arc::new(server), client: Arc::new(client) };
    let server_crypto = QuicServerConfig::try_from(tcp.server.clone()).map_err(bad)?;
    let token_key = hkdf::Salt::new(hkdf::HKDF_SHA256, b"weft link tokens").extract(&random::<32>(host));
    let mut server = quinn::ServerConfig::new(Arc::new(server_crypto), Arc::new(token_key));
    server.transport_config(transport.clone());
    server.time_source(Arc::new(WallClock(time)));
    server.max_incoming(config.handshakes_max);
    // A running node does not change its address, so connection migration is disabled.
    server.migration(false);

    let mut client = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tcp.client.clone()).map_err(bad)?));
    client.transport_config(transport);
    let rng = host.clone();
    client.initial_dst_cid_provider(Arc::new(move || ConnectionId::new(&random::<20>(&rng))));

    Ok(Settings { endpoint: endpoint(host, config, me)?, server, client, tcp })
}

/// The reset key is derived from the data directory's secret, so a restarted node can reset its peers' old connections.
/// They then notice within 20 ms rather than after the idle timeout.
pub(super) fn endpoint(host: &Arc<dyn Host>, config: &LinkConfig, me: &LocalNode) -> io::Result<EndpointConfig> {
    let secret = hmac::Key::new(hmac::HMAC_SHA256, &me.secret);
    let reset = hmac::sign(&secret, b"weft link reset key");
    let mut endpoint = EndpointConfig::new(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, reset.as_ref())));
    let ids = host.clone();
    endpoint.cid_generator(move || Box::new(ConnectionIds(ids.clone())));
    endpoint.max_udp_payload_size(mtu::ceiling(config)).map_err(bad)?;
    endpoint.rng_seed(Some(random(host)));
    Ok(endpoint)
}

/// Connection ids from the host's random numbers.
struct ConnectionIds(Arc<dyn Host>);

impl ConnectionIdGenerator for ConnectionIds {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&random::<8>(&self.0))
    }

    fn cid_len(&self) -> usize {
        8
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

fn transport(config: &LinkConfig) -> io::Result<TransportConfig> {
    let window = |bytes: bytesize::ByteSize| VarInt::try_from(bytes.as_u64()).map_err(bad);
    let mut acks = AckFrequencyConfig::default();
    // A packet that arrives out of order is acknowledged immediately.
    acks.ack_eliciting_threshold(UNACKED_MAX.into()).reordering_threshold(1u32.into());
    let mut transport = TransportConfig::default();
    transport
        .ack_frequency_config(Some(acks))
        .max_idle_timeout(Some(IdleTimeout::try_from(config.idle_timeout).map_err(bad)?))
        .initial_rtt(config.initial_rtt)
        .enable_segmentation_offload(true)
        .stream_receive_window(window(config.stream_window)?)
        .receive_window(window(config.connection_window)?)
        .send_window(config.connection_window.as_u64())
        .max_concurrent_bidi_streams(STREAMS_MAX.into())
        .max_concurrent_uni_streams(GOSSIP_STREAMS_MAX.into())
        .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER_BYTES))
        .datagram_send_buffer_size(DATAGRAM_BUFFER_BYTES)
        .allow_spin(false);
    mtu::configure(&mut transport, config);
    Ok(transport)
}

/// Trusts every certificate issued by the cluster's CA, without checking the host name, because nodes change addresses.
/// The peer's identity is checked later: the name in its Hello must match its certificate.
#[derive(Debug)]
struct ClusterCaVerifier {
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for ClusterCaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let leaf = ParsedCertificate::try_from(end_entity)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&leaf, &self.roots, intermediates, now, algorithms)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// The host's wall clock, for QUIC's address validation tokens.
struct WallClock(Arc<HostClock>);

impl quinn::TimeSource for WallClock {
    fn now(&self) -> SystemTime {
        UNIX_EPOCH + self.0.since_epoch()
    }
}

fn random<const N: usize>(host: &Arc<dyn Host>) -> [u8; N] {
    let mut bytes = [0; N];
    host.entropy(&mut bytes);
    bytes
}

fn bad(error: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, error.to_string())
}
