//! A minimal peer connection to a node. It shares no code with the node's links, so it also pins their handshake and framing.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use bytes::Bytes;
use prost::Message;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{Connection, Endpoint, RecvStream, SendStream};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use weft_proto::internal::v1::Hello;

use crate::node::Node;

const ALPN: &[u8] = b"weft-link/1";
/// The first bytes of a stream: its kind, the control traffic class and, after the Hello, the stripe.
const HELLO_STREAM: &[u8] = &[0, 0];
const REQUEST_STREAM: &[u8] = &[1, 0, 0];
/// A request's number and flags.
const REQUEST_HEADER: [u8; 9] = [0, 0, 0, 0, 0, 0, 0, 1, 0];
const GOSSIP_DATAGRAM: u8 = 4;
/// Datagrams may be lost, and a node drops them until its gossip task runs.
const RESEND_INTERVAL: Duration = Duration::from_millis(200);
const GOSSIP_ATTEMPTS: usize = 50;

pub(crate) struct PeerLink {
    pub(crate) endpoint: Endpoint,
    /// The node's `Hello`, as it was sent.
    pub(crate) hello: Vec<u8>,
    connection: Connection,
    _hello_stream: (SendStream, RecvStream),
}

impl PeerLink {
    /// Connects with the certificate of the node that `hello` names. The address and the clock in `hello` are overridden.
    pub(crate) async fn connect(node: &Node, hello: &[u8]) -> Result<PeerLink> {
        let name = Hello::decode(hello)?.name;
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(node.sandbox.path("ca/ca.pem"))?)?;
        let certificate = CertificateDer::from_pem_file(node.sandbox.path(&format!("ca/{name}.pem")))?;
        let key = PrivateKeyDer::from_pem_file(node.sandbox.path(&format!("ca/{name}.key")))?;
        let mut tls = rustls::ClientConfig::builder_with_provider(weft_e2e::crypto::provider())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![certificate], key)?;
        tls.alpn_protocols = vec![ALPN.to_vec()];
        let config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?));
        let endpoint = Endpoint::client(([127, 0, 0, 1], 0).into())?;
        let connection = endpoint.connect_with(config, node.peer_address.parse()?, "127.0.0.1")?.await?;

        // Of two occurrences of a protobuf field, the last one counts.
        let wall_ms = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis().try_into()?;
        let overrides = Hello { peer_address: endpoint.local_addr()?.to_string(), wall_ms, ..Hello::default() };
        let mut stream = connection.open_bi().await?;
        let hello = exchange(&mut stream, HELLO_STREAM, &[hello, &overrides.encode_to_vec()].concat()).await?;
        Ok(PeerLink { endpoint, hello, connection, _hello_stream: stream })
    }

    /// Sends a control request and returns the encoded response.
    pub(crate) async fn request(&self, request: &impl Message) -> Result<Vec<u8>> {
        let frame = [&REQUEST_HEADER[..], &request.encode_to_vec()].concat();
        let response = exchange(&mut self.connection.open_bi().await?, REQUEST_STREAM, &frame).await?;
        Ok(response.strip_prefix(&REQUEST_HEADER).context("the node rejected a control request")?.to_vec())
    }

    /// Sends gossip packets until the node responds with one whose first byte is `kind`, and returns that packet.
    pub(crate) async fn gossip(&self, packets: &[&[u8]], kind: u8) -> Result<Vec<u8>> {
        for _ in 0..GOSSIP_ATTEMPTS {
            for packet in packets {
                self.connection.send_datagram(Bytes::from([&[GOSSIP_DATAGRAM], *packet].concat()))?;
            }
            let response = async {
                loop {
                    let datagram = self.connection.read_datagram().await?;
                    if datagram.starts_with(&[GOSSIP_DATAGRAM, kind]) {
                        return anyhow::Ok(datagram[1..].to_vec());
                    }
                }
            };
            if let Ok(response) = tokio::time::timeout(RESEND_INTERVAL, response).await {
                return response;
            }
        }
        anyhow::bail!("the node sent no gossip packet of kind {kind}")
    }
}

/// Writes the first frame of a stream and reads the first frame of the response.
async fn exchange((send, receive): &mut (SendStream, RecvStream), start: &[u8], frame: &[u8]) -> Result<Vec<u8>> {
    send.write_all(&[start, &u32::try_from(frame.len())?.to_be_bytes(), frame].concat()).await?;
    let mut length = [0; 4];
    receive.read_exact(&mut length).await?;
    let mut response = vec![0; u32::from_be_bytes(length) as usize];
    receive.read_exact(&mut response).await?;
    Ok(response)
}
