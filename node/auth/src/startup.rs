//! Holds requests back while a starting node receives the registry, whose stored copy can lack tokens, grants and revocations.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use weft_api::error;
use weft_host::BoxFuture;
use weft_proto::v1::{Error, ErrorCode};

/// The time from the node's start during which requests wait. A node without a quorum then uses the registry that it has.
const WAIT_MAX: Duration = Duration::from_secs(3);

#[derive(Clone)]
pub(crate) struct StartupGate {
    has_caught_up: watch::Receiver<bool>,
    deadline: Instant,
}

impl StartupGate {
    pub(crate) fn new(has_caught_up: watch::Receiver<bool>) -> StartupGate {
        StartupGate { has_caught_up, deadline: Instant::now() + WAIT_MAX }
    }

    pub(crate) fn wait(&self) -> Option<BoxFuture<'static, ()>> {
        if *self.has_caught_up.borrow() || Instant::now() >= self.deadline {
            return None;
        }
        let StartupGate { mut has_caught_up, deadline } = self.clone();
        Some(Box::pin(async move { drop(timeout_at(deadline, has_caught_up.wait_for(|it| *it)).await) }))
    }

    /// Checks that a token which the registry lacks is certainly invalid.
    pub(crate) fn check(&self) -> Result<(), Error> {
        if *self.has_caught_up.borrow() {
            return Ok(());
        }
        Err(error(ErrorCode::NotReady, "this node does not know the token, and has not caught up with its cluster yet"))
    }
}
