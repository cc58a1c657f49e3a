//! A client for the API of the Kubernetes cluster that this process runs in.

pub mod objects;
mod watch;

use std::convert::Infallible;
use std::future::pending;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, USER_AGENT};
use http::{HeaderValue, Method, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;
use weft_host::{BoxFuture, Disk, Host, OpenMode};
use weft_net::endpoint::{AppProtocol, Dialer, InstanceEndpoint};

pub use watch::{Event, watch};

/// The directory in which Kubernetes gives a pod its token, its namespace and the API server's CA.
const POD_CREDENTIALS: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Time limit for a response's headers, from the start of the connection.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for each part of a response's body. The server ends a watch sooner, so only a lost connection is this quiet.
const READ_TIMEOUT: Duration = Duration::from_secs(45);
/// Maximum size of a response, or of one event of a watch.
const MESSAGE_BYTES_MAX: usize = 256 << 20;
/// Maximum size of a token or of the CA's file.
const FILE_BYTES_MAX: u64 = 1 << 20;
const JSON: &str = "application/json";
const MERGE_PATCH: &str = "application/merge-patch+json";
/// JSON is valid YAML.
const APPLY_PATCH: &str = "application/apply-patch+yaml";

/// The reason why a request to the Kubernetes API failed. A write may have taken effect, unless the error is a `Status`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    /// The server rejected the request.
    #[error("the Kubernetes API returned {code}: {message}")]
    Status {
        /// The HTTP status.
        code: u16,
        /// The server's explanation.
        message: String,
    },
    /// The connection failed or timed out.
    #[error("the Kubernetes API is unreachable: {0}")]
    Unreachable(String),
    /// The response cannot be decoded.
    #[error("the response of the Kubernetes API is invalid: {0}")]
    Invalid(String),
    /// The pod's credentials cannot be read.
    #[error("this process is not in a Kubernetes cluster, or has no service account: {0}")]
    NoAccount(String),
}

impl ApiError {
    pub fn has_status(&self, status: StatusCode) -> bool {
        matches!(self, ApiError::Status { code, .. } if *code == status.as_u16())
    }
}

/// The body of an error response.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Status {
    code: u16,
    message: String,
}

/// Authenticates as the pod's service account, and opens one connection for each request. Cheap to clone.
#[derive(Clone)]
pub struct ApiClient {
    host: Arc<dyn Host>,
}

/// The files and variables that Kubernetes gives a pod.
struct Account {
    server: InstanceEndpoint,
    authorization: HeaderValue,
}

impl Account {
    /// Is called for each request, because Kubernetes rotates the token and the CA.
    fn read(disk: &dyn Disk) -> Result<Account, ApiError> {
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let port = variable("KUBERNETES_SERVICE_PORT")?;
        let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let server = InstanceEndpoint { address, tls: true, tls_ca_pem: credential(disk, "ca.crt")?, tls_name: host };

        let mut authorization = HeaderValue::try_from(format!("Bearer {}", credential(disk, "token")?))
            .map_err(|_| ApiError::NoAccount("its token has control characters".into()))?;
        authorization.set_sensitive(true);
        Ok(Account { server, authorization })
    }
}

fn variable(name: &str) -> Result<String, ApiError> {
    std::env::var(name).map_err(|error| ApiError::NoAccount(format!("{name}: {error}")))
}

fn credential(disk: &dyn Disk, name: &str) -> Result<String, ApiError> {
    let file = Path::new(POD_CREDENTIALS).join(name);
    let contents = disk
        .open(&file, OpenMode::Read)
        .and_then(|file| file.read_exact_at(file.len()?.min(FILE_BYTES_MAX) as usize, 0));
    match contents {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).trim().to_owned()),
        Err(error) => Err(ApiError::NoAccount(format!("{}: {error}", file.display()))),
    }
}

impl ApiClient {
    pub fn new(host: Arc<dyn Host>) -> ApiClient {
        ApiClient { host }
    }

    /// Returns the namespace of the pod that this process runs in.
    pub async fn own_namespace(&self) -> Result<String, ApiError> {
        let disk = self.host.disk();
        self.host.run_blocking(move || credential(&*disk, "namespace")).await
    }

    /// Reads one object. Returns `None` if it does not exist.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, ApiError> {
        match self.request(path, JSON).await {
            Ok(body) => decode(&body.read_to_end().await?).map(Some),
            Err(error) if error.has_status(StatusCode::NOT_FOUND) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Creates (POST), replaces (PUT) or changes (PATCH, as a JSON merge patch) an object. Returns the stored object.
    pub async fn write<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        object: &serde_json::Value,
    ) -> Result<T, ApiError> {
        let body = RequestBody {
            media_type: if method == Method::PATCH { MERGE_PATCH } else { JSON },
            bytes: object.to_string().into(),
        };
        decode(&self.exchange(method, path, JSON, body).await?.read_to_end().await?)
    }

    /// Creates or updates an object by server-side apply. Unlike the permission to POST, the one for this can name the object.
    pub async fn apply(&self, path: &str, object: &serde_json::Value) -> Result<(), ApiError> {
        let body = RequestBody { media_type: APPLY_PATCH, bytes: object.to_string().into() };
        let target = format!("{path}?fieldManager=weft&force=true");
        self.exchange(Method::PATCH, &target, JSON, body).await?.read_to_end().await.map(drop)
    }

    /// Sends a GET request, and returns the body of a successful response.
    async fn request(&self, target: &str, media_types: &str) -> Result<ResponseBody, ApiError> {
        self.exchange(Method::GET, target, media_types, RequestBody { media_type: JSON, bytes: Bytes::new() }).await
    }

    async fn exchange(
        &self,
        method: Method,
        target: &str,
        media_types: &str,
        body: RequestBody,
    ) -> Result<ResponseBody, ApiError> {
        let response = timeout(RESPONSE_TIMEOUT, self.send(method, target, media_types, body)).await;
        let (status, body) =
            response.map_err(|_| unreachable(format!("no response within {RESPONSE_TIMEOUT:?}")))??;
        if status.is_success() {
            return Ok(body);
        }
        let Status { message, .. } = decode(&body.read_to_end().await?).unwrap_or_default();
        Err(ApiError::Status { code: status.as_u16(), message })
    }

    async fn send(
        &self,
        method: Method,
        target: &str,
        media_types: &str,
        body: RequestBody,
    ) -> Result<(StatusCode, ResponseBody), ApiError> {
        let disk = self.host.disk();
        let Account { server, authorization } = self.host.run_blocking(move || Account::read(&*disk)).await?;
        let dialer = Dialer::new(self.host.clone(), Path::new("")).map_err(unreachable)?;
        let io = dialer.open(&server, AppProtocol::Http1).await.map_err(unreachable)?.io;
        let (mut sender, connection) = http1::handshake(TokioIo::new(io)).await.map_err(unreachable)?;
        let mut connection = Connection(Box::pin(async move {
            // The response or its body returns the error.
            let _ = connection.await;
            pending().await
        }));

        let request = Request::builder()
            .header(CONTENT_TYPE, body.media_type)
            .method(method)
            .uri(target)
            .header(HOST, server.address)
            .header(USER_AGENT, "weft")
            .header(ACCEPT, media_types)
            .header(AUTHORIZATION, authorization)
            .body(Full::new(body.bytes));
        let response = sender.send_request(request.map_err(unreachable)?);
        let response = connection.drive(response).await.map_err(unreachable)?;
        Ok((response.status(), ResponseBody { body: response.into_body(), connection }))
    }
}

/// The I/O of a connection, which runs only while a response is awaited. Dropping it closes the connection.
struct Connection(BoxFuture<'static, Infallible>);

impl Connection {
    async fn drive<T>(&mut self, work: impl Future<Output = T>) -> T {
        tokio::select! {
            biased;
            never = &mut self.0 => match never {},
            done = work => done,
        }
    }
}

struct RequestBody {
    media_type: &'static str,
    bytes: Bytes,
}

struct ResponseBody {
    body: Incoming,
    connection: Connection,
}

impl ResponseBody {
    /// Returns the next part, or `None` at the end.
    async fn read(&mut self) -> Result<Option<Bytes>, ApiError> {
        let frame = timeout(READ_TIMEOUT, self.connection.drive(self.body.frame())).await;
        let frame = frame.map_err(|_| unreachable(format!("no data for {READ_TIMEOUT:?}")))?;
        Ok(frame.transpose().map_err(unreachable)?.map(|frame| frame.into_data().unwrap_or_default()))
    }

    async fn read_to_end(mut self) -> Result<Vec<u8>, ApiError> {
        let mut message = Vec::new();
        while let Some(part) = self.read().await? {
            append(&mut message, &part)?;
        }
        Ok(message)
    }
}

fn append(message: &mut Vec<u8>, part: &[u8]) -> Result<(), ApiError> {
    if message.len() + part.len() > MESSAGE_BYTES_MAX {
        return Err(ApiError::Invalid(format!("it exceeds {MESSAGE_BYTES_MAX} bytes")));
    }
    message.extend_from_slice(part);
    Ok(())
}

fn decode<T: DeserializeOwned>(json: &[u8]) -> Result<T, ApiError> {
    serde_json::from_slice(json).map_err(|error| ApiError::Invalid(error.to_string()))
}

fn unreachable(cause: impl ToString) -> ApiError {
    ApiError::Unreachable(cause.to_string())
}
