//! Lists a topic's delayed events, and cancels them by ID.

use std::ops::ControlFlow;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use weft_api::{checks, error};
use weft_batch::{Batch, BatchError};
use weft_cluster_base::caller::Caller;
use weft_cluster_events::rejections::{corrupt, invalid, is_lost};
use weft_cluster_events::shard::deduplication_key;
use weft_cluster_registry::access::Resource;
use weft_host::BoxFuture;
use weft_proto::internal::v1::{AskTicket, ExportQuery};
use weft_proto::v1::{self, ErrorCode, Permission, TicketState};

use super::ScheduleAdmin;
use crate::metadata::CHANGE_TIMEOUT;

const PAGE_EVENTS_DEFAULT: u32 = 1_000;
const PAGE_EVENTS_MAX: u32 = 10_000;
/// A page ends with the event that reaches this size.
const PAGE_BYTES: usize = 1 << 20;
/// The number of partitions in which an ID is looked up at a time.
const LOOKUPS_MAX: usize = 32;

/// A delayed event with its content.
pub struct WaitingEvent {
    pub partition: u32,
    pub ticket: u64,
    /// The delivery time as Unix time in milliseconds.
    pub deliver_at_ms: i64,
    pub event: v1::Event,
}

impl ScheduleAdmin {
    /// Returns a page of a topic's waiting events, by partition and ticket.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, `PERMISSION_DENIED`, `INVALID_ARGUMENT`, or the error of a partition's leader. A page ends before lost
    /// events. The next page fails with `CORRUPT`, whose message names their tickets and the token of the page after them.
    pub fn list_delayed<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::ListDelayedEventsRequest,
    ) -> BoxFuture<'a, Result<v1::ListDelayedEventsResponse, v1::Error>> {
        Box::pin(async move {
            let events_max = match request.page_size {
                0 => PAGE_EVENTS_DEFAULT,
                size => size.min(PAGE_EVENTS_MAX),
            };
            let mut events = Vec::new();
            let mut bytes = 0;
            let mut add = |waiting| {
                if events.len() == events_max as usize || bytes >= PAGE_BYTES {
                    return ControlFlow::Break(());
                }
                let event = summary(waiting);
                bytes += event.encoded_len();
                events.push(event);
                ControlFlow::Continue(())
            };
            let next_page_token = self.visit_delayed(caller, &request, &mut add).await?;
            Ok(v1::ListDelayedEventsResponse { events, next_page_token })
        })
    }

    /// Passes a topic's waiting events to `visit`, by partition and ticket. Returns the page token of the event at which `visit`
    /// stopped, or an empty one at the end.
    ///
    /// # Errors
    /// As for [`ScheduleAdmin::list_delayed`].
    pub fn visit_delayed<'a>(
        &'a self,
        caller: &'a Caller,
        request: &'a v1::ListDelayedEventsRequest,
        visit: &'a mut (dyn FnMut(WaitingEvent) -> ControlFlow<()> + Send),
    ) -> BoxFuture<'a, Result<String, v1::Error>> {
        Box::pin(async move {
            self.store.check(caller, Permission::Read, Resource::Topic(&request.namespace, &request.topic))?;
            let (topic, _, partitions) = self.topic(&request.namespace, &request.topic).await?;
            let (mut partition, mut from_ticket) = parse_page_token(&request.page_token)?;

            let mut has_visited = false;
            while partition < partitions {
                let query = ExportQuery { topic, partition, from_ticket, since_cut: None };
                let export = match self.forward.export(query, CHANGE_TIMEOUT).await {
                    Ok(export) => export,
                    Err(error) if !is_lost(&error) => return Err(error),
                    Err(error) if !has_visited => return Err(with_page_token(error, partition)),
                    Err(_) => return Ok(format!("{partition}/{from_ticket}")),
                };
                for packed in export.delayed {
                    let events = unpack(partition, packed).map_err(|error| corrupt(error.to_string()))?;
                    // An export has whole batches.
                    for event in events.into_iter().filter(|event| event.ticket >= from_ticket) {
                        let ticket = event.ticket;
                        if visit(event).is_break() {
                            return Ok(format!("{partition}/{ticket}"));
                        }
                        has_visited = true;
                    }
                }
                (partition, from_ticket) = match export.next_ticket {
                    Some(next) => (partition, next),
                    None => (partition + 1, 0),
                };
            }
            Ok(String::new())
        })
    }

    /// Cancels the waiting events with an ID, in all partitions.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, `PERMISSION_DENIED`, `INVALID_ARGUMENT`, or the error of a partition's leader.
    pub fn cancel_delayed<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::CancelDelayedEventRequest,
    ) -> BoxFuture<'a, Result<v1::CancelDelayedEventResponse, v1::Error>> {
        Box::pin(async move {
            let v1::CancelDelayedEventRequest { topic: name, namespace, id, source } = request;
            self.store.check(caller, Permission::Publish, Resource::Topic(&namespace, &name))?;
            checks::topic(&namespace, &name)?;
            if id.is_empty() {
                return Err(invalid("the event ID is empty; pass the ID with which the event was published"));
            }
            let registry = self.store.with(|registry| registry.topic(&namespace, &name).is_some()).await?;
            let unknown = || error(ErrorCode::UnknownTopic, format!("there is no topic named {name:?}"));
            let topic = registry.topic(&namespace, &name).ok_or_else(unknown)?;

            let id_key = Bytes::copy_from_slice(&deduplication_key(&source, &id).to_le_bytes());
            let query = AskTicket { topic: topic.id, cancel: true, id_key, ..AskTicket::default() };
            let lookups = stream::iter(0..topic.partitions)
                .map(|partition| self.cancel_in_partition(caller, AskTicket { partition, ..query.clone() }));
            let outcomes: Vec<bool> = lookups.buffer_unordered(LOOKUPS_MAX).try_collect().await?;
            Ok(v1::CancelDelayedEventResponse { cancelled: outcomes.contains(&true) })
        })
    }

    /// Returns whether an event was cancelled.
    async fn cancel_in_partition(&self, caller: &Caller, query: AskTicket) -> Result<bool, v1::Error> {
        match self.forward.ticket(caller, query, CHANGE_TIMEOUT).await {
            Ok(ticket) => Ok(ticket.state() == TicketState::Cancelled),
            Err(error) if error.code() == ErrorCode::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }
}

/// Adds the token of the page that follows lost events to their error. The CLI of 0.6 reads it from the message.
fn with_page_token(mut error: v1::Error, partition: u32) -> v1::Error {
    if let Some(lost) = &mut error.lost {
        lost.next_page_token = format!("{partition}/{}", lost.last.saturating_add(1));
        error.message = format!("{}. The list continues at page token {}", error.message, lost.next_page_token);
    }
    error
}

/// Returns the partition and the ticket at which a page starts.
fn parse_page_token(token: &str) -> Result<(u32, u64), v1::Error> {
    if token.is_empty() {
        return Ok((0, 0));
    }
    let parsed = token.split_once('/').and_then(|(partition, ticket)| partition.parse().ok().zip(ticket.parse().ok()));
    parsed.ok_or_else(|| invalid("page_token is invalid; pass the next_page_token of the previous page"))
}

/// Returns the events of an exported batch, whose offsets are tickets and whose log time is the delivery time.
fn unpack(partition: u32, packed: Bytes) -> Result<Vec<WaitingEvent>, BatchError> {
    let batch = Batch::parse(packed)?;
    let header = batch.header();
    let waiting = batch.records()?.map(|(index, record)| WaitingEvent {
        partition,
        ticket: header.base_offset + u64::from(index),
        deliver_at_ms: header.log_time_ms,
        // A record that is not an event is still listed, so that it can be cancelled.
        event: v1::Event::decode(record).unwrap_or_default(),
    });
    Ok(waiting.collect())
}

fn summary(WaitingEvent { partition, ticket, deliver_at_ms, event }: WaitingEvent) -> v1::DelayedEvent {
    let v1::Event { key, id, source, r#type, .. } = event;
    v1::DelayedEvent { partition, ticket, deliver_at_ms, key: Bytes::copy_from_slice(&key), id, source, r#type }
}
