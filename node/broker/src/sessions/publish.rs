//! Unary publishes: packs events per partition, and responds when each has a receipt or an error.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use prost::Message;
use tokio::time::Instant;
use weft_api::checks;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::TopicId;
use weft_cluster_events::key_index::check_conditional;
use weft_cluster_events::rejections;
use weft_cluster_registry::access::Resource;
use weft_host::Stage;
use weft_proto::v1::{
    Ack, Error, Handled, Permission, PublishRequest, PublishResponse, PublishResult, Receipt, publish_result,
};

use super::budget::EVENT_OVERHEAD_BYTES;
use super::packing::{TaggedBatch, TopicPacker};
use super::quota::frees_space;
use super::{SessionManager, traces, with_topic_name};
use crate::forward::BatchPublisher;

/// Maximum size of a batch packed from one request, which is also the maximum size of a request.
const BATCH_BYTES_MAX: usize = 8 << 20;

pub(super) async fn publish(
    sessions: &SessionManager,
    caller: Caller,
    mut request: PublishRequest,
    timeout: Option<Duration>,
) -> Result<PublishResponse, Error> {
    let began = Instant::now();
    let default = sessions.inner.forward.publish_deadline();
    let deadline = timeout.map_or(default, |timeout| default.min(began + timeout));
    checks::events_count(request.events.len())?;
    let ack = checks::ack(request.ack)?;
    let topic = sessions.topic(&request.namespace, &request.topic).await?;
    sessions.check(&caller, Permission::Publish, Resource::Topic(&topic.namespace, &topic.name))?;
    if let Some(condition) = &request.condition {
        check_conditional(&topic, condition, &request.events, ack)?;
    }
    // Wait at most half of the client's timeout, so that a rejection arrives before it and the other half remains for
    // the publish.
    let wait_max = sessions.inner.config.publish_timeout.min(timeout.map_or(Duration::MAX, |timeout| timeout / 2));
    let only_tombstones = frees_space(&topic, &request.events);
    sessions.within_quota(&caller, &topic.namespace, (request.encoded_len(), wait_max), only_tombstones).await?;
    let (caller, _span) = traces::begin(sessions.inner.forward.tracer(), caller, &mut request, topic.event_bytes_max);
    let waits = sessions.handled_spec(&caller, &topic, ack, (&request.groups, request.handled_timeout_ms)).await?;
    let client_deadline = timeout.map(|timeout| began + timeout);
    let waits = waits.map(|waits| waits.until(client_deadline));
    let mut reserved = sessions.inner.budget.reservation();
    let budget =
        sessions.inner.budget.clone().wait(request.encoded_len() + EVENT_OVERHEAD_BYTES * request.events.len());
    match tokio::time::timeout(wait_max, budget).await {
        Ok(permit) => reserved.add(permit),
        Err(_) => {
            sessions.inner.metrics.overloaded.inc();
            let max = sessions.inner.config.publish_bytes_max.as_u64();
            return Err(rejections::overloaded("events.publish_bytes_max", max));
        }
    }
    let turn = sessions.inner.round_robin.fetch_add(1, Ordering::Relaxed);
    let name = topic.name.clone();
    let mut validation = sessions.validate_events(TopicId(topic.id), &request.events);
    if request.condition.is_some() {
        let keys = request.events.iter().map(|event| &event.key).enumerate();
        validation = sessions.validate_placement(validation, TopicId(topic.id), keys);
    }
    let mut violations = validation.finish().await;
    let ids_alone = sessions.needs_ids_alone(&topic);
    let mut packing = TopicPacker::new(topic, BATCH_BYTES_MAX, sessions.compression(), turn).with_ids_alone(ids_alone);
    let groups = waits.as_ref().map_or_else(Vec::new, |waits| waits.groups.clone());
    let mut publisher = sessions.inner.forward.publisher(caller).waits_for(groups).conditional(request.condition);
    let mut results: Vec<Option<Result<Receipt, Error>>> = vec![None; request.events.len()];
    let now = sessions.inner.host.wall();
    for (index, event) in request.events.iter().enumerate() {
        if let Some(error) = violations.remove(&index) {
            results[index] = Some(Err(error));
            continue;
        }
        match packing.push(event, now, index) {
            Ok(Some(full)) => push(&mut publisher, full, ack, deadline),
            Ok(None) => {}
            Err((index, error)) => results[index] = Some(Err(error)),
        }
    }
    for partition in packing.partitions() {
        if let Some(packed) = packing.take(partition.index) {
            push(&mut publisher, packed, ack, deadline);
        }
    }
    let mut answer = |indexes: Vec<usize>, outcome: Result<Receipt, Error>| {
        let mut each = per_event_results(outcome);
        for (position, index) in indexes.into_iter().enumerate() {
            results[index] = Some(each(position));
        }
    };
    let mut awaiting_groups = FuturesUnordered::new();
    while !publisher.is_idle() {
        for (indexes, outcome) in Stage::Forward.of(publisher.next_results()).await {
            match (outcome, &waits) {
                (Ok(receipt), Some(waits)) => {
                    awaiting_groups
                        .push(sessions.await_handled(waits, receipt).map(|waited| (indexes, waited.receipt)));
                }
                (outcome, _) => answer(indexes, outcome),
            }
        }
    }
    // Release the memory before waiting for consumer groups.
    drop((request, reserved));
    while let Some((indexes, receipt)) = awaiting_groups.next().await {
        answer(indexes, Ok(receipt));
    }
    let metrics = &sessions.inner.metrics;
    let result = |result: Option<Result<Receipt, Error>>| {
        let result = match result.expect("every event has a result") {
            Ok(receipt) => {
                metrics.receipts.inc();
                publish_result::Result::Receipt(receipt)
            }
            Err(error) => {
                metrics.errors.inc();
                publish_result::Result::Error(with_topic_name(error, &name))
            }
        };
        PublishResult { result: Some(result) }
    };
    Ok(PublishResponse { results: results.into_iter().map(result).collect() })
}

fn push(publisher: &mut BatchPublisher<Vec<usize>>, packed: TaggedBatch<usize>, ack: Ack, deadline: Instant) {
    publisher.push(packed.partition, packed.batch, ack, deadline, packed.tags);
}

/// Returns a function that derives an event's result from its batch's result, given the event's index in the batch.
pub(super) fn per_event_results(mut outcome: Result<Receipt, Error>) -> impl FnMut(usize) -> Result<Receipt, Error> {
    let mut handled = BTreeMap::<usize, Vec<Handled>>::new();
    for one in outcome.as_mut().map_or_else(|_| Vec::new(), |receipt| std::mem::take(&mut receipt.handled)) {
        handled.entry(one.event as usize).or_default().push(Handled { event: 0, ..one });
    }
    let duplicates = outcome.as_mut().map_or_else(|_| Vec::new(), |receipt| std::mem::take(&mut receipt.duplicates));
    move |index| {
        let index = match duplicates.binary_search_by_key(&index, |duplicate| duplicate.index as usize) {
            Ok(position) => return Ok(duplicates[position].receipt.clone().unwrap_or_default()),
            Err(duplicates_before) => index - duplicates_before,
        };
        // An index would refer to a batch that the client has never seen.
        let mut receipt = outcome.clone().map_err(|error| Error { event_index: None, ..error })?;
        receipt.offset = receipt.offset.map(|first| first + index as u64);
        receipt.ticket = receipt.ticket.map(|first| first + index as u64);
        receipt.count = 1;
        receipt.handled = handled.remove(&index).unwrap_or_default();
        Ok(receipt)
    }
}
