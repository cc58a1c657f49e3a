//! Authentication tokens, and the channel that sends them.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::transport;
use tower::{Service, ServiceExt};

use crate::error::{Error, ErrorCode, Retry};
use crate::transport::Liveness;

/// The header that carries the token. `authorization` is left to the services that are called through Weft.
const HEADER: &str = "weft-token";
/// A method that needs no token.
const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";

/// How long the content of a followed token file is cached.
const REREAD_INTERVAL: Duration = Duration::from_secs(1);

/// An authentication token: one from `weft token create`, or a JSON Web Token from an identity provider that the nodes
/// trust.
#[derive(Clone, Debug)]
pub struct Token {
    value: HeaderValue,
    file: Option<Arc<TokenFile>>,
}

#[derive(Debug)]
struct TokenFile {
    path: PathBuf,
    /// The latest valid content, and when the file was last read. The standard mutex keeps `Token` unwind safe.
    cached: Mutex<(HeaderValue, Instant)>,
}

impl Token {
    /// Creates a token from its text, ignoring surrounding whitespace.
    ///
    /// # Errors
    ///
    /// `Invalid` if the text does not start with `weft_` or `eyJ`, or is not a valid HTTP header value.
    pub fn new(text: &str) -> Result<Token, Error> {
        // A JSON Web Token starts with a JSON object, whose base64 form starts with `eyJ`.
        let is_one = ["weft_", "eyJ"].iter().any(|begin| text.trim().starts_with(begin));
        let value = HeaderValue::from_str(text.trim()).ok().filter(|_| is_one);
        let mut value = value
            .ok_or_else(|| Error::invalid("invalid token: Weft tokens begin with weft_, JSON Web Tokens with eyJ"))?;
        // Keeps the token out of debug output and logs.
        value.set_sensitive(true);
        Ok(Token { value, file: None })
    }

    /// Returns the token's secret text, for use with other protocols.
    pub fn text(&self) -> &str {
        self.value.to_str().unwrap_or_default()
    }

    /// Reads a token from a file once. See also [`Token::follow`].
    ///
    /// # Errors
    ///
    /// `Invalid` if the file cannot be read or does not contain a token.
    pub fn read(file: impl AsRef<Path>) -> Result<Token, Error> {
        let file = file.as_ref();
        let unusable = |why: String| Error::invalid(format!("{}: {why}", file.display()));
        let bytes = std::fs::read(file).map_err(|error| unusable(error.to_string()))?;
        let text = weft_common::text::decode(&bytes).map_err(|error| unusable(error.to_string()))?;
        Token::new(&text).map_err(|error| unusable(error.to_string()))
    }

    /// Reads a token from a file that may be rotated, such as a Kubernetes service account token.
    ///
    /// A [`Client`](crate::Client) picks up a new token within a second, and reopens its streams when the old one stops
    /// working. While the file is missing or invalid, the previous token stays in use. A pipe is read only once.
    ///
    /// # Errors
    ///
    /// `Invalid` if the file cannot be read or does not contain a token.
    pub fn follow(file: impl AsRef<Path>) -> Result<Token, Error> {
        let path = file.as_ref().to_owned();
        let Token { value, .. } = Token::read(&path)?;
        let cached = Mutex::new((value.clone(), Instant::now()));
        Ok(Token { value, file: path.is_file().then(|| Arc::new(TokenFile { path, cached })) })
    }

    pub(crate) fn is_followed(&self) -> bool {
        self.file.is_some()
    }

    /// Returns the token with the content that its file had at most `age_max` ago.
    pub fn refreshed(&self, age_max: Duration) -> Token {
        let Some(file) = &self.file else { return self.clone() };
        let (value, read_at) = &mut *file.cached.lock().unwrap_or_else(PoisonError::into_inner);
        if read_at.elapsed() >= age_max {
            *read_at = Instant::now();
            match Token::read(&file.path) {
                Ok(token) => *value = token.value,
                Err(error) => tracing::debug!(%error, "keeping the previous token"),
            }
        }
        Token { value: value.clone(), file: Some(file.clone()) }
    }
}

/// A connection to one node that adds the token to each request. Cheap to clone.
///
/// Create one with [`channel`](crate::channel), and pass it to any tonic-generated client.
#[derive(Clone, Debug)]
pub struct Channel {
    inner: transport::Channel,
    token: Option<Token>,
    /// Whether each request uses the current content of the token file. A client instead refreshes it for each attempt.
    follows_token: bool,
    pub(crate) liveness: Arc<Liveness>,
}

impl Channel {
    pub(crate) fn new(inner: transport::Channel, token: Option<Token>, liveness: Arc<Liveness>) -> Channel {
        Channel { inner, token, follows_token: false, liveness }
    }

    pub(crate) fn following_token(self) -> Channel {
        Channel { follows_token: true, ..self }
    }

    /// Returns the same connection with the current content of the token file.
    pub(crate) fn with_current_token(mut self) -> Channel {
        self.token = self.token.map(|token| token.refreshed(REREAD_INTERVAL));
        self
    }

    /// Returns whether the token file now holds another token than the one that this channel sends.
    pub(crate) fn is_token_replaced(&self) -> bool {
        self.token.as_ref().is_some_and(|token| token.refreshed(Duration::ZERO).value != token.value)
    }

    /// Makes the rejection of this channel's token retryable if the token has been replaced.
    pub(crate) fn classify(&self, error: Error) -> Error {
        match error {
            // A node also terminates calls in progress when their token expires, so the call may have taken effect.
            Error::Refused { code: code @ ErrorCode::Unauthenticated, message, owner, .. }
                if self.is_token_replaced() =>
            {
                Error::Refused { code, message, retry: Retry::IfIdempotent, owner, lost: None }
            }
            error => error,
        }
    }

    /// Waits until the node has accepted the connection. A health check finds that out.
    ///
    /// # Errors
    ///
    /// `Unreachable` with the node's reason if it rejected the connection, for example at its connection limit.
    pub async fn accepted(&self) -> Result<(), Error> {
        // The body is one empty gRPC message.
        let request = Request::post(HEALTH_CHECK).header("content-type", "application/grpc").header("te", "trailers");
        let request = request.body(Body::new("\0".repeat(5))).expect("the request is valid");
        // The failures of a connection are left to its calls.
        let Ok(response) = self.inner.clone().oneshot(request).await else { return Ok(()) };
        match tonic::Status::from_header_map(response.headers()).map(Error::from) {
            Some(Error::Refused { code: ErrorCode::NotReady, message, .. }) => {
                Err(Error::Unreachable((*message).into()))
            }
            _ => Ok(()),
        }
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = transport::Error;
    type Future = <transport::Channel as Service<Request<Body>>>::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), transport::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(token) = &self.token {
            let value = if self.follows_token { token.refreshed(REREAD_INTERVAL).value } else { token.value.clone() };
            request.headers_mut().insert(HEADER, value);
        }
        self.inner.call(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_invalid_tokens_and_hides_valid_ones() {
        assert!(Token::new("hunter2").is_err() && Token::new("weft_\n1").is_err());
        let token = Token::new("weft_1_2\n").expect("files end with a line");
        assert!(!format!("{token:?}").contains("weft_1"));
        assert!(Token::read("nowhere.token").expect_err("no file").to_string().contains("nowhere.token"));
    }

    #[test]
    fn followed_token_changes_only_with_valid_content() {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        let write = |content: &str| std::fs::write(&file, content).expect("the file is writable");
        write("weft_first\n");
        let followed = Token::follow(&file).expect("a token");
        let fixed = Token::read(&file).expect("a token");

        write("weft_second\n");
        assert_eq!(followed.refreshed(Duration::MAX).text(), "weft_first");
        assert_eq!(followed.refreshed(Duration::ZERO).text(), "weft_second");
        assert_eq!(fixed.refreshed(Duration::ZERO).text(), "weft_first");
        write("");
        assert_eq!(followed.refreshed(Duration::ZERO).text(), "weft_second");
        assert!(!format!("{followed:?}").contains("weft_"));
    }
}
