//! Authentication tokens, and the channel that sends them.

use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::sync::watch;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::transport;
use tower::Service;

use crate::error::Error;
use crate::greeting::Greeting;
use crate::liveness::Liveness;

/// Where nodes look for it. Calls of services keep an `authorization` of their own.
const HEADER: &str = "weft-token";

/// An authentication token: one from `weft token create`, or a JSON Web Token from an identity provider that the nodes
/// trust.
#[derive(Clone, Debug)]
pub struct Token(HeaderValue);

impl Token {
    /// Creates a token from its text, ignoring surrounding whitespace.
    ///
    /// # Errors
    ///
    /// `Invalid` if the text does not start with `weft_` or `eyJ`, or is not a valid HTTP header value.
    pub fn new(text: &str) -> Result<Token, Error> {
        // The header of each JSON Web Token is an object, and begins so in base64.
        let is_one = ["weft_", "eyJ"].iter().any(|begin| text.trim().starts_with(begin));
        let value = HeaderValue::from_str(text.trim()).ok().filter(|_| is_one);
        let mut value = value
            .ok_or_else(|| Error::invalid("invalid token: Weft tokens begin with weft_, JSON Web Tokens with eyJ"))?;
        // It is in no log.
        value.set_sensitive(true);
        Ok(Token(value))
    }

    /// Returns the token's secret text, for use with other protocols.
    pub fn text(&self) -> &str {
        self.0.to_str().unwrap_or_default()
    }

    /// Reads a token from a file.
    ///
    /// # Errors
    ///
    /// `Invalid` if the file cannot be read or does not contain a token.
    pub fn read(file: impl AsRef<Path>) -> Result<Token, Error> {
        let file = file.as_ref();
        let unusable = |why: String| Error::invalid(format!("{}: {why}", file.display()));
        let bytes = std::fs::read(file).map_err(|error| unusable(error.to_string()))?;
        let text = weft_batch::text::decode(&bytes).map_err(|error| unusable(error.to_string()))?;
        Token::new(&text).map_err(|error| unusable(error.to_string()))
    }
}

/// A connection to one node that adds the token to each request. Cheap to clone.
///
/// Create one with [`channel`](crate::channel), and pass it to any tonic-generated client.
#[derive(Clone, Debug)]
pub struct Channel {
    inner: transport::Channel,
    token: Option<Token>,
    greeting: watch::Receiver<Greeting>,
    pub(crate) liveness: Arc<Liveness>,
}

impl Channel {
    pub(crate) fn new(
        inner: transport::Channel,
        token: Option<Token>,
        greeting: watch::Receiver<Greeting>,
        liveness: Arc<Liveness>,
    ) -> Channel {
        Channel { inner, token, greeting, liveness }
    }

    /// Waits for the node's first response on the connection, without sending a request.
    ///
    /// # Errors
    ///
    /// `Unreachable` with the node's reason if it rejected the connection, for example at its connection limit.
    pub async fn accepted(&self) -> Result<(), Error> {
        let mut greeting = self.greeting.clone();
        match greeting.wait_for(|greeting| *greeting != Greeting::Pending).await.as_deref() {
            Ok(Greeting::Rejection(reason)) => Err(Error::Unreachable(reason.clone().into())),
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
        if let Some(Token(token)) = &self.token {
            request.headers_mut().insert(HEADER, token.clone());
        }
        self.inner.call(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_no_token_is_refused_and_no_token_is_shown() {
        assert!(Token::new("hunter2").is_err() && Token::new("weft_\n1").is_err());
        let token = Token::new("weft_1_2\n").expect("files end with a line");
        assert!(!format!("{token:?}").contains("weft_1"));
        assert!(Token::read("nowhere.token").expect_err("no file").to_string().contains("nowhere.token"));
    }
}
