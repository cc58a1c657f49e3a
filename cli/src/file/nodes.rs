//! Requests over HTTP to one node after the other.

use std::time::Duration;

use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt;
use weft_common::Backoff;
use weft_sdk::{Channel, Tls, Token};

use crate::failure::Failure;
use crate::server::Target;

/// How long a connection to a node is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Tries in a row that bring a file no further: about a minute, which is longer than a failover.
const TRIES_MAX: u32 = 40;
/// Between such tries.
const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(50), Duration::from_secs(2));
/// The largest answer that is read whole, bytes.
const ANSWER_BYTES_MAX: usize = 1 << 20;

/// The nodes of a cluster: one is asked until it fails, then the next.
pub(super) struct Nodes {
    addresses: Vec<String>,
    tls: Tls,
    token: Option<Token>,
    /// Which is asked; it grows with each that has failed.
    turn: usize,
    channel: Option<Channel>,
    /// Tries since the file has last come further.
    tries: u32,
}

impl Nodes {
    /// Those that the command line names, and the others that they know.
    ///
    /// # Errors
    /// None of those that are named answers.
    pub(super) async fn of(target: &Target) -> Result<Nodes, Failure> {
        let members = target.connect().await?.cluster().members().await?;
        let known = members.into_iter().map(|member| member.client_address).filter(|address| !address.is_empty());
        let addresses = addresses(&target.servers, known);
        Ok(Nodes { addresses, tls: target.tls()?, token: target.token()?, turn: 0, channel: None, tries: 0 })
    }

    /// Has a node answer, whatever its status.
    ///
    /// # Errors
    /// It does not. Whether it has taken the request is not known.
    pub(super) async fn ask(&mut self, request: Request<Body>) -> Result<Response<Body>, Failure> {
        let address = &self.addresses[self.turn % self.addresses.len()];
        let channel = match &self.channel {
            Some(channel) => channel.clone(),
            None => {
                let opened = weft_sdk::channel(address, &self.tls, self.token.clone(), CONNECT_TIMEOUT).await?;
                tokio::time::timeout(CONNECT_TIMEOUT, opened.accepted()).await.unwrap_or(Ok(()))?;
                self.channel.insert(opened).clone()
            }
        };
        let answered = channel.oneshot(request).await;
        answered.map_err(|error| Failure::status(&Status::from_error(Box::new(error))))
    }

    /// After a failure: goes on to the next node, after a pause.
    ///
    /// # Errors
    /// The failure, if another try would not help, or enough of them have not.
    pub(super) async fn next(&mut self, failure: Failure) -> Result<(), Failure> {
        self.tries += 1;
        if failure.retry == "NEVER" || self.tries > TRIES_MAX {
            return Err(failure);
        }
        (self.turn, self.channel) = (self.turn + 1, None);
        tokio::time::sleep(BACKOFF.pause(self.tries - 1, rand::random())).await;
        Ok(())
    }

    /// The file has come further: tries are counted anew.
    pub(super) fn came_further(&mut self) {
        self.tries = 0;
    }

    /// What the cluster knows of a file or an upload: `{"id", "offset", "length", "complete", "file"}`.
    ///
    /// # Errors
    /// `NOT_FOUND`, `OFFSET_TRIMMED`; no node answers.
    pub(super) async fn show(&mut self, id: &str) -> Result<Value, Failure> {
        loop {
            let request = Request::get(format!("/v1/uploads/{}", encoded(id))).body(Body::empty());
            let answered = match self.ask(request.map_err(unwritable)?).await {
                Ok(response) if response.status() == StatusCode::OK => json(response).await,
                Ok(response) => Err(refusal(response).await),
                Err(failure) => Err(failure),
            };
            match answered {
                Ok(shown) => return Ok(shown),
                Err(failure) => self.next(failure).await?,
            }
        }
    }
}

/// Those that are named, and those that are known behind them, in the same way: with TLS or without.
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

/// A part of a path.
pub(super) fn encoded(text: &str) -> impl std::fmt::Display {
    utf8_percent_encode(text, NON_ALPHANUMERIC)
}

/// The request cannot be written.
pub(super) fn unwritable(error: http::Error) -> Failure {
    Failure::invalid(error.to_string())
}

/// The body of an answer.
pub(super) async fn json(response: Response<Body>) -> Result<Value, Failure> {
    let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect().await;
    let body = body.map_err(|error| Failure::lost(format!("the response was interrupted: {error}")))?.to_bytes();
    serde_json::from_slice(&body)
        .map_err(|_| Failure::failed("the server did not return JSON; check that --server is a Weft client port"))
}

/// Why a node has refused a request.
pub(super) async fn refusal(response: Response<Body>) -> Failure {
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
    fn nodes_that_are_known_are_asked_as_those_that_are_named() {
        let known = || ["a:1", "b:1"].map(str::to_owned).into_iter();
        assert_eq!(addresses(&["a:1".into()], known()), ["a:1", "b:1"]);
        assert_eq!(addresses(&["https://a:1".into()], known()), ["https://a:1", "https://b:1"]);
        assert_eq!(addresses(&["lb:9".into()], known()), ["lb:9", "a:1", "b:1"]);
    }
}
