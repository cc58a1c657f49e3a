//! Publishes with HANDLED, which wait for consumer groups after the commit.

use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, join, join_all};
use tokio::time::Instant;
use weft_api::checks;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{Ack, DuplicateEvent, Error, ErrorCode, Receipt};

use super::SessionManager;

/// The consumer groups that a request's or stream's publishes wait for, and the timeout.
#[derive(Clone)]
pub struct HandledSpec {
    /// Group IDs. Empty means all groups.
    pub groups: Vec<u32>,
    timeout: Duration,
    /// When to stop waiting for the groups. It is shortly before the client's deadline, so that the client still learns
    /// that its events are stored.
    deadline: Option<Instant>,
    caller: Caller,
    topic: TopicId,
}

/// The part of a client's deadline that is reserved for sending the response.
const RESPONSE_MARGIN: Duration = Duration::from_millis(100);

impl HandledSpec {
    /// Limits the wait so that the response reaches the client before `deadline`.
    pub(super) fn until(self, deadline: Option<Instant>) -> HandledSpec {
        HandledSpec { deadline: deadline.and_then(|deadline| deadline.checked_sub(RESPONSE_MARGIN)), ..self }
    }
}

/// The result of waiting for consumer groups.
pub struct HandledOutcome {
    /// The receipt with the groups' results. Its level is still COMMITTED if they are unknown.
    pub receipt: Receipt,
    /// Whether shutdown or a switch interrupted the wait. The client can get the results from another node.
    pub(super) interrupted: bool,
}

impl SessionManager {
    /// Resolves the groups that publishes wait for. Returns `None` unless the ack level is HANDLED.
    ///
    /// # Errors
    ///
    /// `UNKNOWN_GROUP` or `INVALID_ARGUMENT`.
    pub async fn handled_spec(
        &self,
        caller: &Caller,
        topic: &TopicRecord,
        ack: Ack,
        (groups, timeout_ms): (&[String], u32),
    ) -> Result<Option<HandledSpec>, Error> {
        let Some(timeout) = checks::handled(ack, groups, timeout_ms)? else { return Ok(None) };
        let topic = TopicId(topic.id);
        let mut registry = self.inner.forward.view().registry.clone();
        if groups.iter().any(|name| registry.group(topic, name).is_none()) {
            // The group may be newer than this node's copy of the registry.
            registry = self.inner.registry.read(self.inner.config.open_timeout).await?;
        }
        let id = |name: &String| {
            let unknown = || weft_api::error(ErrorCode::UnknownGroup, format!("the topic has no group {name:?}"));
            registry.group(topic, name).map(|group| group.id).ok_or_else(unknown)
        };
        let mut groups = groups.iter().map(id).collect::<Result<Vec<u32>, Error>>()?;
        groups.sort_unstable();
        groups.dedup();
        Ok(Some(HandledSpec { groups, timeout, deadline: None, caller: caller.clone(), topic }))
    }

    /// Waits until the groups have processed the events of a receipt, and the originals of its duplicates.
    pub fn await_handled(&self, waits: &HandledSpec, mut receipt: Receipt) -> BoxFuture<'static, HandledOutcome> {
        let duplicates = std::mem::take(&mut receipt.duplicates);
        let stored = self.await_stored(waits, receipt);
        if duplicates.is_empty() {
            return stored;
        }
        let originals = duplicates.into_iter().map(|DuplicateEvent { index, receipt }| {
            self.await_stored(waits, receipt.unwrap_or_default()).map(move |outcome| (index, outcome))
        });
        let both = join(stored, join_all(originals));
        Box::pin(both.map(|(mut outcome, originals)| {
            for (index, original) in originals {
                outcome.interrupted |= original.interrupted;
                outcome.receipt.duplicates.push(DuplicateEvent { index, receipt: Some(original.receipt) });
            }
            outcome
        }))
    }

    fn await_stored(&self, waits: &HandledSpec, receipt: Receipt) -> BoxFuture<'static, HandledOutcome> {
        if receipt.count == 0 {
            return Box::pin(std::future::ready(HandledOutcome { receipt, interrupted: false }));
        }
        let sessions = self.clone();
        let waits = waits.clone();
        let until = Instant::now() + waits.timeout;
        let until = waits.deadline.map_or(until, |deadline| deadline.min(until));
        let partition = PartitionId { topic: waits.topic, index: receipt.partition };
        async move {
            let handled = sessions.inner.forward.handled(&waits.caller, partition, &receipt, until);
            match sessions.inner.stop.run_until_cancelled(handled).await {
                Some(Some(handled)) => {
                    sessions.inner.metrics.handled.inc();
                    let receipt = Receipt { ack: Ack::Handled.into(), handled, ..receipt };
                    HandledOutcome { receipt, interrupted: false }
                }
                Some(None) if sessions.inner.forward.view().registry.redirect().is_none() => {
                    sessions.inner.metrics.unhandled.inc();
                    HandledOutcome { receipt, interrupted: false }
                }
                Some(None) | None => HandledOutcome { receipt, interrupted: true },
            }
        }
        .boxed()
    }
}
