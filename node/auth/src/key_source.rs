//! Loads an identity provider's key set from a file or a URL.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, HOST, USER_AGENT};
use http::{HeaderValue, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Incoming;
use rustls::RootCertStore;
use tokio::time::timeout;
use weft_host::{Connection, Disk, Host, OpenMode};
use weft_net::endpoint::{AppProtocol, Dialer, InstanceEndpoint};

use super::config::JwtConfig;

/// The maximum size of a key set.
pub(super) const BYTES_MAX: usize = 1 << 20;
/// Maximum size of `access.jwt.jwks_token_file`.
pub(super) const TOKEN_BYTES_MAX: u64 = 64 << 10;
/// Kubernetes offers only the first type, and most other providers only the second.
const MEDIA_TYPES: &str = "application/jwk-set+json, application/json";
/// The timeout for fetching a key set, from DNS resolution to the last byte.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Loads the current key set.
///
/// # Errors
/// Returns a message if the file or URL cannot be read.
pub(super) async fn read(host: &Arc<dyn Host>, config: &JwtConfig) -> Result<Bytes, String> {
    if let Some(url) = config.url() {
        let got = timeout(TIMEOUT, get(host, &url, config)).await;
        return got.map_err(|_| format!("no response within {TIMEOUT:?}"))?;
    }
    let disk = host.disk();
    let file = PathBuf::from(&config.jwks);
    host.run_blocking(move || file_text(&*disk, &file, BYTES_MAX as u64)).await
}

/// Reads up to `bytes_max` bytes from the start of a file.
///
/// # Errors
/// Returns the I/O error's message.
pub(super) fn file_text(disk: &dyn Disk, file: &Path, bytes_max: u64) -> Result<Bytes, String> {
    let read = || {
        let file = disk.open(file, OpenMode::Read)?;
        file.read_exact_at(file.len()?.min(bytes_max) as usize, 0)
    };
    read().map_err(|error: std::io::Error| error.to_string())
}

/// Reads `access.jwt.jwks_token_file` as an `Authorization` header. Returns `None` if the path is empty.
///
/// # Errors
/// Returns a message that names the file if it is unreadable or contains no token.
pub(super) fn authorization(disk: &dyn Disk, file: &Path) -> Result<Option<HeaderValue>, String> {
    if file.as_os_str().is_empty() {
        return Ok(None);
    }
    let unusable = |reason: String| format!("jwks_token_file: {}: {reason}", file.display());
    let bytes = file_text(disk, file, TOKEN_BYTES_MAX).map_err(unusable)?;
    let text = weft_common::text::decode(&bytes).map_err(|error| unusable(error.to_string()))?;
    let token = Some(text.trim()).filter(|token| !token.is_empty());
    let header = token.and_then(|token| HeaderValue::try_from(format!("Bearer {token}")).ok());
    let mut header = header.ok_or_else(|| unusable("the file must contain one token on one line".into()))?;
    header.set_sensitive(true);
    Ok(Some(header))
}

async fn get(host: &Arc<dyn Host>, url: &Uri, config: &JwtConfig) -> Result<Bytes, String> {
    // Read for each request, because Kubernetes rotates the token.
    let disk = host.disk();
    let token_file = config.jwks_token_file.clone();
    let authorization = host.run_blocking(move || authorization(&*disk, &token_file)).await?;
    let tls = url.scheme_str() == Some("https");
    let port = url.port_u16().unwrap_or(if tls { 443 } else { 80 });
    let address = format!("{}:{port}", url.host().unwrap_or_default());
    let roots = if tls { roots(host, config.tls_ca.clone()).await? } else { RootCertStore::empty() };
    let endpoint = InstanceEndpoint { address: address.clone(), tls, ..InstanceEndpoint::default() };
    let Connection { io, .. } = Dialer::with_roots(host.clone(), roots).open(&endpoint, AppProtocol::Http1).await?;
    let target = url.path_and_query().map_or("/", |target| target.as_str());
    let mut request = Request::get(target).header(HOST, address).header(USER_AGENT, "weft").header(ACCEPT, MEDIA_TYPES);
    if let Some(authorization) = authorization {
        request = request.header(AUTHORIZATION, authorization);
    }
    let request = request.body(Empty::<Bytes>::new()).map_err(|error| error.to_string())?;
    weft_net::one_request::send(io, request, read_key_set).await.map_err(|error| error.to_string())?
}

async fn read_key_set(response: Response<Incoming>) -> Result<Bytes, String> {
    if response.status() != StatusCode::OK {
        let is_denied = [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN].contains(&response.status());
        let hint = if is_denied { "; check jwks_token_file" } else { "" };
        return Err(format!("the response status is {}, not 200{hint}", response.status()));
    }
    let body = Limited::new(response.into_body(), BYTES_MAX).collect().await;
    body.map(|body| body.to_bytes()).map_err(|error| error.to_string())
}

async fn roots(host: &Arc<dyn Host>, tls_ca: PathBuf) -> Result<RootCertStore, String> {
    let disk = host.disk();
    host.run_blocking(move || match tls_ca.as_os_str().is_empty() {
        true => weft_tls::system_roots().map_err(|error| error.to_string()),
        false => weft_tls::roots(&*disk, &tls_ca).map_err(|error| format!("tls_ca: {error}")),
    })
    .await
}
