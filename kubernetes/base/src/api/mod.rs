//! Access to the API of the Kubernetes cluster that this process runs in, with the crate `kube`.

mod watch;

use std::time::Duration;

use http::header::USER_AGENT;
use http::{HeaderValue, StatusCode};
use kube::{Client, Config};
use tokio::sync::OnceCell;

pub use watch::{Event, watch};

/// Time limit for each part of a response. The server ends a watch sooner, so only a lost connection is this quiet.
const READ_TIMEOUT: Duration = Duration::from_secs(45);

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
    /// Returns whether the server rejected the request with this status.
    pub fn has_status(&self, status: StatusCode) -> bool {
        matches!(self, ApiError::Status { code, .. } if *code == status.as_u16())
    }
}

impl From<kube::Error> for ApiError {
    fn from(error: kube::Error) -> ApiError {
        match error {
            kube::Error::Api(status) => ApiError::Status { code: status.code, message: status.message },
            kube::Error::SerdeError(error) => error.into(),
            // The outer errors name only the layers of the HTTP client.
            other => ApiError::Unreachable(anyhow::Error::new(other).root_cause().to_string()),
        }
    }
}

impl From<serde_json::Error> for ApiError {
    fn from(error: serde_json::Error) -> ApiError {
        ApiError::Invalid(error.to_string())
    }
}

/// Returns the process's client. It authenticates as the pod's service account, whose token and CA it rereads every minute. Its
/// default namespace is the pod's.
///
/// # Errors
/// This process does not run in a pod with a service account. The next call tries again.
pub async fn client() -> Result<Client, ApiError> {
    static CLIENT: OnceCell<Client> = OnceCell::const_new();
    CLIENT.get_or_try_init(|| async { configure() }).await.cloned()
}

fn configure() -> Result<Client, ApiError> {
    let mut config = Config::incluster().map_err(|error| ApiError::NoAccount(error.to_string()))?;
    config.read_timeout = Some(READ_TIMEOUT);
    // Otherwise the time that a connection has spent in the pool would count.
    config.reset_reader_on_write = true;
    // Callers retry, and report the failure meanwhile.
    config.default_retry = false;
    config.headers.push((USER_AGENT, HeaderValue::from_static("weft")));
    Client::try_from(config).map_err(|error| ApiError::NoAccount(error.to_string()))
}
