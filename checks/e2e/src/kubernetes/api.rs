//! A small client of the Kubernetes API: JSON over HTTP/1.1 with TLS.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use http::{Method, Request, header};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::SendRequest;
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// Cheap to clone.
#[derive(Clone)]
pub(super) struct Api {
    address: SocketAddr,
    tls: TlsConnector,
    token: Arc<str>,
    /// The check polls, and a handshake for each request would cost more than the nodes.
    idle: Arc<Mutex<Vec<SendRequest<Full<Bytes>>>>>,
}

/// The patch type that merges some lists by a key, such as conditions by their type.
const STRATEGIC_MERGE: &str = "application/strategic-merge-patch+json";

impl Api {
    pub(super) fn new(address: SocketAddr, ca: &Path, token: &str) -> Result<Api> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(ca).context("read the API server's CA")?)?;
        let provider = weft_e2e::crypto::provider();
        let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let config = config.with_root_certificates(roots).with_no_client_auth();
        Ok(Api { address, tls: TlsConnector::from(Arc::new(config)), token: token.into(), idle: Arc::default() })
    }

    /// Gets an object or a list. Returns `None` if it does not exist.
    pub(super) async fn get(&self, path: &str) -> Result<Option<Value>> {
        match self.request(Method::GET, path, None).await? {
            (404, _) => Ok(None),
            response => require_success(path, response).map(Some),
        }
    }

    /// Lists objects from the server's watch cache.
    pub(super) async fn list(&self, path: &str) -> Result<Vec<Value>> {
        let found = self.get(&format!("{path}?resourceVersion=0")).await?;
        match found.map(|mut list| list["items"].take()) {
            Some(Value::Array(items)) => Ok(items),
            _ => Ok(Vec::new()),
        }
    }

    /// Creates an object, and succeeds if it already exists.
    pub(super) async fn create(&self, path: &str, object: &Value) -> Result<()> {
        match self.request(Method::POST, path, Some(object)).await? {
            (409, _) => Ok(()),
            response => require_success(path, response).map(drop),
        }
    }

    /// Patches an object. Returns false if it does not exist, or was replaced by another of the same name.
    pub(super) async fn patch(&self, path: &str, change: &Value) -> Result<bool> {
        match self.request(Method::PATCH, path, Some(change)).await? {
            (404 | 409, _) => Ok(false),
            // The server validates a patch before it compares UIDs, so a stale UID appears as a validation error.
            (422, response) if response["message"].as_str().is_some_and(|why| why.contains("metadata.uid")) => {
                Ok(false)
            }
            response => require_success(path, response).map(|_| true),
        }
    }

    /// Deletes an object with these options, and succeeds if it does not exist.
    pub(super) async fn delete(&self, path: &str, options: &Value) -> Result<()> {
        match self.request(Method::DELETE, path, Some(options)).await? {
            (404 | 409, _) => Ok(()),
            response => require_success(path, response).map(drop),
        }
    }

    async fn connection(&self) -> Result<SendRequest<Full<Bytes>>> {
        let idle = self.idle.lock().expect("no holder panics").pop();
        if let Some(mut sender) = idle
            && sender.ready().await.is_ok()
        {
            return Ok(sender);
        }
        let tcp = TcpStream::connect(self.address).await.context("connect to the API server")?;
        let name = ServerName::from(self.address.ip());
        let tls = self.tls.connect(name, tcp).await.context("TLS handshake with the API server")?;
        let (sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(tls)).await?;
        tokio::spawn(connection);
        Ok(sender)
    }

    /// Sends a request, and returns the response's status and body.
    pub(super) async fn request(&self, method: Method, path: &str, body: Option<&Value>) -> Result<(u16, Value)> {
        let mut sender = self.connection().await?;
        let kind = if method == Method::PATCH { STRATEGIC_MERGE } else { "application/json" };
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, "kubernetes")
            .header(header::AUTHORIZATION, format!("Bearer {}", self.token))
            .header(header::CONTENT_TYPE, kind);
        let body = body.map(Value::to_string).unwrap_or_default();
        let response = sender.send_request(request.body(Full::new(Bytes::from(body)))?).await?;
        let status = response.status().as_u16();
        let bytes = response.into_body().collect().await?.to_bytes();
        self.idle.lock().expect("no holder panics").push(sender);
        // Health pages are text.
        Ok((status, serde_json::from_slice(&bytes).unwrap_or_default()))
    }
}

fn require_success(path: &str, (status, response): (u16, Value)) -> Result<Value> {
    if status >= 300 {
        bail!("{path}: {status} {}", response["message"].as_str().unwrap_or_default());
    }
    Ok(response)
}
