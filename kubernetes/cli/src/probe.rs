//! Runs a Kubernetes probe or HTTP hook in place of the kubelet, which cannot reach a closed port.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use http::header::{ACCEPT, CONNECTION, HOST, LOCATION, USER_AGENT};
use http::{StatusCode, Uri};
use http_body_util::{BodyExt, Empty, Limited};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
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
/// The kubelet makes this many requests for one probe.
const REQUESTS_MAX: usize = 10;

/// A probe in Kubernetes' form, with a numeric port. 0 selects Kubernetes' default.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Probe {
    #[serde(flatten)]
    action: ProbeAction,
    #[serde(default)]
    timeout_seconds: u32,
    #[serde(default)]
    pub(crate) initial_delay_seconds: u32,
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

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct HttpGet {
    port: u16,
    path: Option<String>,
    scheme: Option<String>,
    http_headers: Option<Vec<HttpHeader>>,
}

#[derive(Clone, Debug, Deserialize)]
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
        tokio::time::timeout(self.limit(), Box::pin(self.attempt(pod))).await.context("no response")?
    }

    /// Like the kubelet, accepts any response to an HTTP hook.
    pub(crate) async fn run_as_hook(&self, pod: IpAddr) -> Result<()> {
        let ProbeAction::HttpGet(get) = &self.action else { return self.run(pod).await };
        tokio::time::timeout(self.limit(), Box::pin(get.follow(pod))).await.context("no response")?.map(drop)
    }

    fn limit(&self) -> Duration {
        Duration::from_secs(self.timeout_seconds.max(1).into())
    }

    async fn attempt(&self, pod: IpAddr) -> Result<()> {
        match &self.action {
            ProbeAction::HttpGet(get) => {
                let status = get.follow(pod).await?;
                ensure!(status.is_success() || status.is_redirection(), "the status is {status}");
            }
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
    fn request(&self, address: SocketAddr) -> Result<http::Request<Empty<hyper::body::Bytes>>> {
        let path = self.path.as_deref().unwrap_or_default();
        // Go sends these, but they are not valid in a URI.
        let path = path.replace(' ', "%20").replace('"', "%22").replace('<', "%3C").replace('>', "%3E");
        let mut request = http::Request::get(format!("/{}", path.strip_prefix('/').unwrap_or(&path)));
        for HttpHeader { name, value } in self.http_headers.iter().flatten() {
            request = request.header(name, value.as_deref().unwrap_or_default());
        }
        let mut request = request.body(Empty::new())?;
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

    /// Returns the status after the redirects that stay in the pod, which the kubelet follows too.
    async fn follow(&self, pod: IpAddr) -> Result<StatusCode> {
        let mut get = self.clone();
        for _ in 0..REQUESTS_MAX {
            let head = get.send(pod).await?;
            let is_redirect = matches!(head.status.as_u16(), 301..=303 | 307 | 308);
            match head.headers.get(LOCATION).and_then(|location| get.redirected(pod, location.to_str().ok()?)) {
                Some(next) if is_redirect => get = next,
                _ => return Ok(head.status),
            }
        }
        bail!("stopped after {REQUESTS_MAX} redirects")
    }

    /// Returns the request for a `Location`, or `None` if that is on another host.
    fn redirected(&self, pod: IpAddr, location: &str) -> Option<HttpGet> {
        let mut next = self.clone();
        if location.starts_with("http://") || location.starts_with("https://") {
            let uri: Uri = location.parse().ok()?;
            if uri.host()?.trim_matches(['[', ']']).parse() != Ok(pod) {
                return None;
            }
            let is_tls = uri.scheme_str() == Some("https");
            next.port = uri.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
            next.scheme = is_tls.then(|| "HTTPS".to_owned());
            next.path = uri.path_and_query().map(ToString::to_string);
        } else if location.starts_with("//") {
            return None;
        } else if location.starts_with('/') {
            next.path = Some(location.to_owned());
        } else {
            let path = self.path.as_deref().unwrap_or_default().split('?').next().unwrap_or_default();
            next.path = Some(format!("{}/{location}", path.rsplit_once('/').map_or("", |(directory, _)| directory)));
        }
        Some(next)
    }

    async fn send(&self, pod: IpAddr) -> Result<http::response::Parts> {
        let address = SocketAddr::new(pod, self.port);
        let mut io: Box<dyn Io> = Box::new(TcpStream::connect(address).await?);
        if self.scheme.as_deref() == Some("HTTPS") {
            let config =
                ClientConfig::builder_with_provider(weft_tls::provider()).with_safe_default_protocol_versions()?;
            let config =
                config.dangerous().with_custom_certificate_verifier(Arc::new(AnyCertificate)).with_no_client_auth();
            io = Box::new(TlsConnector::from(Arc::new(config)).connect(pod.into(), io).await?);
        }

        let head = weft_net::one_request::send(io, self.request(address)?, |response| async {
            let (head, body) = response.into_parts();
            // Servers log an error if their response is not read.
            let _ = Limited::new(body, BODY_BYTES_MAX).collect().await;
            head
        });
        Ok(head.await?)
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
        // No signature is verified, so this may offer a scheme that the provider lacks.
        let mut schemes = weft_tls::provider().signature_verification_algorithms.supported_schemes();
        schemes.push(SignatureScheme::ECDSA_NISTP521_SHA512);
        schemes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_the_paths_and_certificates_that_the_kubelet_does() {
        let get = HttpGet { port: 80, path: Some(r#"up?q="a b"&n=<2>"#.into()), scheme: None, http_headers: None };
        let request = get.request(([192, 0, 2, 1], 80).into()).unwrap();
        assert_eq!(request.uri(), "/up?q=%22a%20b%22&n=%3C2%3E");
        assert!(AnyCertificate.supported_verify_schemes().contains(&SignatureScheme::ECDSA_NISTP521_SHA512));
    }

    #[test]
    fn follows_only_the_redirects_that_stay_in_the_pod() {
        let get = HttpGet { port: 8080, path: Some("/health/now?a=/b".into()), scheme: None, http_headers: None };
        for (location, expected) in [
            ("/login", Some((8080, "/login"))),
            ("later", Some((8080, "/health/later"))),
            ("https://192.0.2.1/secure?a", Some((443, "/secure?a"))),
            ("http://192.0.2.2:8080/", None),
            ("http://localhost:8080/", None),
            ("//example.com/", None),
        ] {
            let next = get.redirected([192, 0, 2, 1].into(), location);
            assert_eq!(next.as_ref().map(|next| (next.port, next.path.as_deref().unwrap())), expected, "{location}");
        }
    }
}
