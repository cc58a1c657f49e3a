//! Reads a topic's delayed events for the console.

use std::ops::ControlFlow;

use prost_reflect::prost::Message;
use weft_console::{DelayedEvents, EventPredicate, StoredEvent};
use weft_control::metadata::schedules::WaitingEvent;
use weft_proto::v1::{Error, ListDelayedEventsRequest};

use super::ConsoleBackend;
use super::browse::with_json;

/// A request stops when it has found this many events, or has read this many bytes.
const MATCHES_MAX: usize = 10_000;
const READ_BYTES_MAX: usize = 32 << 20;

impl ConsoleBackend {
    pub(super) async fn find_delayed(
        &self,
        request: ListDelayedEventsRequest,
        predicate: EventPredicate<'_>,
    ) -> Result<DelayedEvents, Error> {
        let mut matches = Vec::new();
        let mut read = 0;
        let mut bytes = 0;
        let mut visit = |WaitingEvent { partition, ticket, deliver_at_ms, event }| {
            if matches.len() == MATCHES_MAX || bytes >= READ_BYTES_MAX {
                return ControlFlow::Break(());
            }
            read += 1;
            bytes += event.encoded_len();
            if predicate(&event) {
                matches.push(StoredEvent { partition, offset: ticket, stored_ms: deliver_at_ms, event, json: None });
            }
            ControlFlow::Continue(())
        };
        let next_page_token = self.schedules.visit_delayed(&self.caller, &request, &mut visit).await?;
        let matches = with_json(&self.sessions, &request.namespace, &request.topic, matches);
        Ok(DelayedEvents { matches, read, next_page_token })
    }
}
