//! Sends HTTP requests to one node, and fails over to the next.

use std::time::Duration;

use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt;
use weft_cli_base::failure::Failure;
use weft_cli_base::server::Target;
use weft_common::Backoff;
use weft_sdk::{Channel, Tls, Token};

/// Time limit for connecting to a node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of consecutive attempts without progress. They take about a minute, which is longer than a failover.
const TRIES_MAX: u32 = 40;
/// The delay between attempts.
const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(50), Duration::from_secs(2));
/// Maximum size of a response that is read into memory.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// An HTTP client for a cluster. It uses one node until that fails, then the next.
pub(super) struct FailoverClient {
    addresses: Vec<String>,
    tls: Tls,
    token: Option<Token>,
    /// Selects the current node, modulo the number of addresses. It is incremented after each failure.
    turn: usize,
    channel: Option<Channel>,
    /// Number of failed attempts since the transfer last made progress.
    tries: u32,
}

impl FailoverClient {
    /// Creates a client for the target's servers, followed by the cluster's other members.
    ///
    /// # Errors
    /// Fails if none of the target's servers responds.
    pub(super) async fn of(target: &Target) -> Result<FailoverClient, Failure> {
        let members = target.connect().await?.cluster().members().await?;
        let known = members.into_iter().map(|member| member.client_address).filter(|address| !address.is_empty());
        let addresses = addresses(&target.servers, known);
        Ok(FailoverClient { addresses, tls: target.tls()?, token: target.token()?, turn: 0, channel: None, tries: 0 })
    }

    /// Sends a request to the current node, and returns its response, whatever the status.
    ///
    /// # Errors
    /// Fails if no response arrives. The node may still have processed the request.
    pub(super) async fn send(&mut self, request: Request<Body>) -> Result<Response<Body>, Failure> {
        let address = &self.addresses[self.turn % self.addresses.len()];
        let channel = match &self.channel {
            Some(channel) => channel.clone(),
            None => {
                let opened = weft_sdk::channel(address, &self.tls, self.token.clone(), CONNECT_TIMEOUT).await?;
                tokio::time::timeout(CONNECT_TIMEOUT, opened.accepted()).await.unwrap_or(Ok(()))?;
                self.channel.insert(opened).clone()
            }
        };
        let result = channel.oneshot(request).await;
        result.map_err(|error| Failure::status(&Status::from_error(Box::new(error))))
    }

    /// Switches to the next node after a failure, and waits for the backoff delay.
    ///
    /// # Errors
    /// Returns `failure` if it is not retryable, or if `TRIES_MAX` is exceeded.
    pub(super) async fn fail_over(&mut self, failure: Failure) -> Result<(), Failure> {
        self.tries += 1;
        if failure.retry == "NEVER" || self.tries > TRIES_MAX {
            return Err(failure);
        }
        self.turn += 1;
        self.channel = None;
        tokio::time::sleep(BACKOFF.pause(self.tries - 1, rand::random())).await;
        Ok(())
    }

    /// Resets the count of failed attempts.
    pub(super) fn record_progress(&mut self) {
        self.tries = 0;
    }

    /// Returns the state of a file or upload: `{"id", "offset", "length", "complete", "file"}`.
    ///
    /// # Errors
    /// Fails with `NOT_FOUND` or `OFFSET_TRIMMED`, or if no node responds.
    pub(super) async fn describe(&mut self, id: &str) -> Result<Value, Failure> {
        loop {
            let request = Request::get(format!("/v1/uploads/{}", encoded(id))).body(Body::empty());
            let result = match self.send(request.map_err(unwritable)?).await {
                Ok(response) if response.status() == StatusCode::OK => json(response).await,
                Ok(response) => Err(error_response(response).await),
                Err(failure) => Err(failure),
            };
            match result {
                Ok(shown) => return Ok(shown),
                Err(failure) => self.fail_over(failure).await?,
            }
        }
    }
}

/// Returns the `named` servers, followed by the other `known` addresses with the same URL scheme.
fn addresses(named: &[String], known: impl Iterator<Item = String>) -> Vec<String> {
    let scheme = named.iter().find_map(|server| Some(&server[..server.find("://")? + 3])).unwrap_or_default();
    let mut addresses = named.to_vec();
    for address in known {
        if !named.iter().any(|named| named.strip_prefix(scheme) == Some(address.as_str())) {
            addresses.push(format!("{scheme}{address}"));
        }
    }
    addresses
}

/// Percent-encodes a path segment.
pub(super) fn encoded(text: &str) -> impl std::fmt::Display {
    utf8_percent_encode(text, NON_ALPHANUMERIC)
}

/// Converts an error in building a request.
pub(super) fn unwritable(error: http::Error) -> Failure {
    Failure::invalid(error.to_string())
}

/// Reads a response's body as JSON.
pub(super) async fn json(response: Response<Body>) -> Result<Value, Failure> {
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
    let body = body.map_err(|error| Failure::lost(format!("the response was interrupted: {error}")))?.to_bytes();
    serde_json::from_slice(&body)
        .map_err(|_| Failure::failed("the server did not return JSON; check that --server is a Weft client port"))
}

/// Converts a node's error response.
pub(super) async fn error_response(response: Response<Body>) -> Failure {
    let status = response.status();
    match json(response).await {
        Ok(problem) => Failure::problem(&problem),
        Err(failure) => failure.context(&status.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn discovered_nodes_use_scheme_of_named_servers() {
        let known = || ["a:1", "b:1"].map(str::to_owned).into_iter();
        assert_eq!(addresses(&["a:1".into()], known()), ["a:1", "b:1"]);
        assert_eq!(addresses(&["https://a:1".into()], known()), ["https://a:1", "https://b:1"]);
        assert_eq!(addresses(&["lb:9".into()], known()), ["lb:9", "a:1", "b:1"]);
    }
}
