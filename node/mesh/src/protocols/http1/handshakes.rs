//! Keeps connections from other callers once they have carried NTLM or Negotiate credentials.
//!
//! These schemes authenticate a connection, not a request (RFC 4559 §6). Such a connection is closed after its response, unless that is
//! a challenge. It then waits here for the same client's next step.

use std::collections::VecDeque;
use std::sync::Arc;

use http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, StatusCode};
use parking_lot::Mutex;
use tokio::time::Instant;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::connections::ConnectionHandle;

use super::connection::Connection;

/// The number of an instance's connections that can wait. A further one displaces the oldest.
const WAITING_MAX: usize = 64;

/// A client that authenticates a connection.
#[derive(PartialEq)]
pub(super) struct HandshakeClient {
    principal: Arc<str>,
    /// Known only at the client's own node.
    connection: ConnectionHandle,
    forwarded_for: Vec<HeaderValue>,
}

impl HandshakeClient {
    /// Returns `None` if the request has no such credentials.
    pub(super) fn of(request: &HeaderMap, caller: &Caller) -> Option<Box<HandshakeClient>> {
        request.get_all(AUTHORIZATION).iter().any(has_token).then(|| {
            Box::new(HandshakeClient {
                principal: caller.principal.clone(),
                connection: caller.via.clone(),
                forwarded_for: request.get_all("x-forwarded-for").iter().cloned().collect(),
            })
        })
    }
}

/// Whether a response asks for the next step of a handshake.
pub(super) fn is_challenge(status: StatusCode, response: &HeaderMap) -> bool {
    status == StatusCode::UNAUTHORIZED && response.get_all(WWW_AUTHENTICATE).iter().any(has_token)
}

fn has_token(value: &HeaderValue) -> bool {
    let mut words = value.as_bytes().split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    let is_bound = |scheme: &[u8]| ["NTLM", "Negotiate"].iter().any(|it| scheme.eq_ignore_ascii_case(it.as_bytes()));
    words.next().is_some_and(is_bound) && words.next().is_some()
}

/// The connections that wait for the next step of a handshake.
#[derive(Default)]
pub(super) struct Handshakes(Mutex<VecDeque<(Box<HandshakeClient>, Connection)>>);

impl Handshakes {
    pub(super) fn keep(&self, client: Box<HandshakeClient>, connection: Connection) {
        let mut waiting = self.0.lock();
        if waiting.len() >= WAITING_MAX {
            waiting.pop_front();
        }
        waiting.push_back((client, connection));
    }

    pub(super) fn take(&self, client: &HandshakeClient) -> Option<Connection> {
        let mut waiting = self.0.lock();
        let index = waiting.iter().position(|(owner, _)| **owner == *client)?;
        let (_, mut connection) = waiting.remove(index)?;
        connection.is_quiet().then_some(connection)
    }

    pub(super) fn sweep(&self, now: Instant) {
        self.0.lock().retain(|(_, connection)| !connection.is_expired(now));
    }
}
