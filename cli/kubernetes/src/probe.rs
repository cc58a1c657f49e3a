//! Runs a Kubernetes probe or HTTP hook in place of the kubelet, which cannot reach a closed port.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use http::header::{ACCEPT, CONNECTION, HOST, USER_AGENT};
use http_body_util::{BodyExt, Limited};
use hyper_util::rt::TokioIo;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::ring::default_provider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use serde::Deserialize;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use weft_host::Io;

/// The kubelet reads this much of a response.
const BODY_BYTES_MAX: usize = 10 << 10;

/// A probe in Kubernetes' form, with a numeric port. 0 selects Kubernetes' default.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Probe {
    #[serde(flatten)]
    action: ProbeAction,
    #[serde(default)]
    timeout_seconds: u32,
    #[serde(default)]
    success_threshold: u32,
    #[serde(default)]
    failure_threshold: u32,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
enum ProbeAction {
    HttpGet(HttpGet),
    TcpSocket { port: u16 },
    Grpc { port: u16, service: Option<String> },
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct HttpGet {
    port: u16,
    path: Option<String>,
    scheme: Option<String>,
    http_headers: Option<Vec<HttpHeader>>,
}

#[derive(Debug, Deserialize)]
struct HttpHeader {
    name: String,
    value: Option<String>,
}

impl Probe {
    /// Returns how many such results in a row change the container's state.
    pub(crate) fn threshold(&self, has_passed: bool) -> u32 {
        match (has_passed, self.failure_threshold) {
            (true, _) => self.success_threshold.max(1),
            (false, 0) => 3,
            (false, failures) => failures,
        }
    }

    pub(crate) async fn run(&self, pod: IpAddr) -> Result<()> {
        let limit = Duration::from_secs(self.timeout_seconds.max(1).into());
        tokio::time::timeout(limit, Box::pin(self.attempt(pod))).await.context("no response")?
    }

    async fn attempt(&self, pod: IpAddr) -> Result<()> {
        match &self.action {
            ProbeAction::HttpGet(get) => get.send(pod).await?,
            ProbeAction::TcpSocket { port } => drop(TcpStream::connect((pod, *port)).await?),
            ProbeAction::Grpc { port, service } => {
                let channel =
                    Channel::from_shared(format!("http://{}", SocketAddr::new(pod, *port)))?.connect().await?;
                let request = HealthCheckRequest { service: service.clone().unwrap_or_default() };
                let response = HealthClient::new(channel).check(request).await;
                let status = response.map_err(|status| anyhow!("{:?}", status.code()))?.into_inner().status();
                ensure!(status == ServingStatus::Serving, "the status is {}", status.as_str_name());
            }
        }
        Ok(())
    }
}

impl HttpGet {
    fn request(&self, address: SocketAddr) -> Result<http::Request<String>> {
        let path = self.path.as_deref().unwrap_or_default().replace(' ', "%20");
        let mut request = http::Request::get(format!("/{}", path.strip_prefix('/').unwrap_or(&path)));
        for HttpHeader { name, value } in self.http_headers.iter().flatten() {
            request = request.header(name, value.as_deref().unwrap_or_default());
        }
        let mut request = request.body(String::new())?;
        for (name, value) in
            [(HOST, &*address.to_string()), (USER_AGENT, "kube-probe/weft"), (ACCEPT, "*/*"), (CONNECTION, "close")]
        {
            // An empty value removes the default header.
            if request.headers_mut().entry(&name).or_insert(value.parse()?).is_empty() {
                request.headers_mut().remove(name);
            }
        }
        Ok(request)
    }

    async fn send(&self, pod: IpAddr) -> Result<()> {
        let address = SocketAddr::new(pod, self.port);
        let mut io: Box<dyn Io> = Box::new(TcpStream::connect(address).await?);
        if self.scheme.as_deref() == Some("HTTPS") {
            let config =
                ClientConfig::builder_with_provider(default_provider().into()).with_safe_default_protocol_versions()?;
            let config =
                config.dangerous().with_custom_certificate_verifier(Arc::new(AnyCertificate)).with_no_client_auth();
            io = Box::new(TlsConnector::from(Arc::new(config)).connect(pod.into(), io).await?);
        }

        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(io)).await?;
        tokio::spawn(connection);
        let response = sender.send_request(self.request(address)?).await?;
        let status = response.status();
        // Servers log an error if their response is not read.
        let _ = Limited::new(response.into_body(), BODY_BYTES_MAX).collect().await;
        ensure!(status.is_success() || status.is_redirection(), "the status is {status}");
        Ok(())
    }
}

/// The kubelet verifies no certificate either, and the connection does not leave the pod.
#[derive(Debug)]
struct AnyCertificate;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        default_provider().signature_verification_algorithms.supported_schemes()
    }
}
