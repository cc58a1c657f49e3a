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
use weft_cluster_registry::access::On;
use weft_host::Stage;
use weft_proto::v1::{
    Ack, Error, Handled, Permission, PublishRequest, PublishResponse, PublishResult, Receipt, publish_result,
};

use super::budget::EVENT_BYTES;
use super::packing::{Packed, Packing, check_level};
use super::quota::makes_room;
use super::{SessionManager, named, traces};
use crate::forward::BatchPublisher;

/// Bytes of a batch packed from one request: as many as a request may hold.
const BATCH_BYTES_MAX: usize = 8 << 20;

pub(super) async fn publish(
    events: &SessionManager,
    caller: Caller,
    mut request: PublishRequest,
    timeout: Option<Duration>,
) -> Result<PublishResponse, Error> {
    let began = Instant::now();
    let default = events.inner.forward.publish_deadline();
    let deadline = timeout.map_or(default, |timeout| default.min(began + timeout));
    checks::events_count(request.events.len())?;
    let ack = checks::ack(request.ack)?;
    let topic = events.topic(&request.namespace, &request.topic).await?;
    events.check(&caller, Permission::Publish, On::Topic(&topic.namespace, &topic.name))?;
    let view = events.inner.forward.view();
    if let Some(condition) = &request.condition {
        check_conditional(&topic, &view.registry, condition, &request.events, ack)?;
    }
    // A client that waits for less is told in time, too: half of that is for the publish itself.
    let wait_max = events.inner.config.publish_timeout.min(timeout.map_or(Duration::MAX, |timeout| timeout / 2));
    let makes_room = makes_room(&topic, &request.events);
    events.within_quota(&caller, &topic.namespace, (request.encoded_len(), wait_max), makes_room).await?;
    let (caller, _span) = traces::begin(events.inner.forward.tracer(), caller, &mut request, topic.event_bytes_max);
    let waits = events.waits(&caller, &topic, ack, (&request.groups, request.handled_timeout_ms)).await?;
    let client_deadline = timeout.map(|timeout| began + timeout);
    let waits = waits.map(|waits| waits.until(client_deadline));
    let mut reserved = events.inner.budget.reservation();
    let budget = events.inner.budget.clone().wait(request.encoded_len() + EVENT_BYTES * request.events.len());
    match tokio::time::timeout(wait_max, budget).await {
        Ok(permit) => reserved.add(permit),
        Err(_) => {
            events.inner.metrics.overloaded.inc();
            let max = events.inner.config.publish_bytes_max.as_u64();
            return Err(rejections::overloaded("events.publish_bytes_max", max));
        }
    }
    let turn = events.inner.turn.fetch_add(1, Ordering::Relaxed);
    let name = topic.name.clone();
    let mut violations = events.validate_events(TopicId(topic.id), &request.events).finish().await;
    let mut packing = Packing::new(topic, BATCH_BYTES_MAX, events.compression(), turn);
    let groups = waits.as_ref().map_or_else(Vec::new, |waits| waits.groups.clone());
    let mut publisher = events.inner.forward.publisher(caller).waits_for(groups).conditional(request.condition);
    let mut results: Vec<Option<Result<Receipt, Error>>> = vec![None; request.events.len()];
    let now = events.inner.host.wall();
    for (index, event) in request.events.iter().enumerate() {
        if let Some(error) = violations.remove(&index).or_else(|| check_level(&view.registry, event).err()) {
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
    let mut answer = |names: Vec<usize>, outcome: Result<Receipt, Error>| {
        let mut each = each(outcome);
        for (place, index) in names.into_iter().enumerate() {
            results[index] = Some(each(place));
        }
    };
    let mut under_way = FuturesUnordered::new();
    while !publisher.is_idle() {
        for (names, outcome) in Stage::Forward.of(publisher.answers()).await {
            match (outcome, &waits) {
                (Ok(receipt), Some(waits)) => {
                    under_way.push(events.outcome(waits, receipt).map(|waited| (names, waited.receipt)));
                }
                (outcome, _) => answer(names, outcome),
            }
        }
    }
    // What is stored takes no room here while groups are waited for.
    drop((request, reserved, view));
    while let Some((names, receipt)) = under_way.next().await {
        answer(names, Ok(receipt));
    }
    let metrics = &events.inner.metrics;
    let result = |result: Option<Result<Receipt, Error>>| {
        let result = match result.expect("each event is packed and answered, or refused") {
            Ok(receipt) => {
                metrics.receipts.inc();
                publish_result::Result::Receipt(receipt)
            }
            Err(error) => {
                metrics.errors.inc();
                publish_result::Result::Error(named(error, &name))
            }
        };
        PublishResult { result: Some(result) }
    };
    Ok(PublishResponse { results: results.into_iter().map(result).collect() })
}

fn push(publisher: &mut BatchPublisher<Vec<usize>>, packed: Packed<usize>, ack: Ack, deadline: Instant) {
    publisher.push(packed.partition, packed.batch, ack, deadline, packed.names);
}

/// The answers of the events of a batch, by their places.
pub(super) fn each(mut outcome: Result<Receipt, Error>) -> impl FnMut(usize) -> Result<Receipt, Error> {
    let mut handled = BTreeMap::<usize, Vec<Handled>>::new();
    for one in outcome.as_mut().map_or_else(|_| Vec::new(), |receipt| std::mem::take(&mut receipt.handled)) {
        handled.entry(one.event as usize).or_default().push(Handled { event: 0, ..one });
    }
    move |place| {
        // An index would refer to a batch that the client has never seen.
        let mut receipt = outcome.clone().map_err(|error| Error { event_index: None, ..error })?;
        receipt.offset = receipt.offset.map(|first| first + place as u64);
        receipt.ticket = receipt.ticket.map(|first| first + place as u64);
        receipt.count = 1;
        receipt.handled = handled.remove(&place).unwrap_or_default();
        Ok(receipt)
    }
}
