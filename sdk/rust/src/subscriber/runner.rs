//! Runs a handler for each delivery or batch of a consumer, and settles the deliveries by its outcome.

use std::any::Any;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::task;
use tokio::time::Instant;

use super::consumer::{Consumer, log_skipped};
use super::delivery::{Delivery, Handle};
use super::group::NackKind;
use super::prefetch::FinishedWork;
use super::running::RunningHandlers;
use crate::error::Error;
use crate::telemetry::HandlerContext;

/// Maximum number of an error's causes in the reason of a nack.
const CAUSES_MAX: usize = 8;

/// The error of a consumer's handler. Its message and its causes become the reason of the nack.
pub type HandlerError = Box<dyn std::error::Error + Send + Sync>;

type Handler = Arc<dyn Fn(Vec<Delivery>) -> BoxFuture<'static, Result<(), HandlerError>> + Send + Sync>;

/// How many handlers run at a time, and for how long.
#[derive(Clone, Copy)]
pub(super) struct HandlerLimits {
    pub(super) concurrency: usize,
    /// Zero means no limit.
    pub(super) timeout: Duration,
}

/// The limits of a batch. See [`Consumer::next_batch`].
#[derive(Clone, Copy)]
pub(super) struct Batching {
    pub(super) events_max: usize,
    pub(super) wait_max: Duration,
}

pub(super) async fn run(
    mut consumer: Consumer,
    HandlerLimits { concurrency, timeout }: HandlerLimits,
    batching: Option<Batching>,
    handler: Handler,
    mut shutdown: BoxFuture<'_, ()>,
) -> Result<(), Error> {
    let mut running = RunningHandlers::new(timeout);
    // The batches that must wait for a cancelled handler of one of their events.
    let mut waiting: Vec<Vec<Delivery>> = Vec::new();
    let outcome = loop {
        waiting.retain(|batch| !batch.iter().all(|delivery| delivery.handle.is_stale()));
        while running.len() < concurrency
            && let Some(index) = waiting.iter().position(|batch| !batch.iter().any(|it| running.is_cancelling(it)))
        {
            let batch = waiting.remove(index);
            if consumer.pause_switch().is_paused() {
                batch.iter().for_each(|delivery| delivery.handle.refuse(NackKind::Release));
            } else {
                running.start(batch, |batch| handle(handler.clone(), batch));
            }
        }
        let idle = concurrency.saturating_sub(running.len());
        tokio::select! {
            biased;
            () = &mut shutdown => break Ok(()),
            Some((events, duration)) = running.join_next() => consumer.record(FinishedWork { events, duration, concurrency }),
            received = receive(&mut consumer, batching, idle), if idle > 0 => match received {
                Ok(batch) => waiting.extend(batch),
                Err(error) => break Err(error),
            },
        }
    };

    consumer.drain();
    waiting.iter().flatten().for_each(|delivery| delivery.handle.refuse(NackKind::Release));
    while running.join_next().await.is_some() {}
    outcome.and(consumer.close().await)
}

/// Waits for the work of one of `idle` handlers. Returns `None` for a record that cannot be decoded.
async fn receive(
    consumer: &mut Consumer,
    batching: Option<Batching>,
    idle: usize,
) -> Result<Option<Vec<Delivery>>, Error> {
    match batching {
        Some(Batching { events_max, wait_max }) => {
            consumer.receive_batch(events_max, wait_max, idle, None).await.map(Some)
        }
        None => Ok(consumer.receive(idle, None).await?.inspect_err(log_skipped).ok().map(|delivery| vec![delivery])),
    }
}

/// Settles a batch, in halves if it fails and may hold a poison event.
async fn handle(handler: Handler, mut batch: Vec<Delivery>) {
    let mut halves = Vec::new();
    loop {
        if let Some(mut failed) = call(&handler, batch).await {
            halves.push(failed.split_off(failed.len() / 2));
            halves.push(failed);
        }
        let Some(half) = halves.pop() else { return };
        batch = half;
        // Acks and extensions must pass between the calls of a handler that never waits.
        task::yield_now().await;
    }
}

/// Calls the handler once. Returns the batch if it must be split, and otherwise settles it.
async fn call(handler: &Handler, mut batch: Vec<Delivery>) -> Option<Vec<Delivery>> {
    batch.retain(|delivery| !delivery.handle.is_settled() && !delivery.handle.is_stale());
    let handles: Vec<Handle> = batch.iter().map(|delivery| delivery.handle.clone()).collect();
    let first = handles.first()?;
    let splits = batch.len() > 1 && batch.iter().any(Delivery::must_fail_alone);
    let copy = splits.then(|| batch.iter().map(Delivery::duplicate).collect());

    let began = Instant::now();
    let handling = HandlerContext::of(&batch).wrap(async move { handler(batch).await });
    let all_stale = async {
        for handle in &handles {
            handle.stale().await;
        }
    };
    let failure = tokio::select! {
        biased;
        () = all_stale => {
            first.record_processing(began, Some("cancelled"));
            return None;
        }
        outcome = AssertUnwindSafe(handling).catch_unwind() => match outcome {
            Ok(Ok(())) => None,
            Ok(Err(error)) => {
                tracing::warn!(%error, "a handler failed");
                // `_OTHER` is OpenTelemetry's value for an error without a known type.
                Some((error.downcast_ref().map_or("_OTHER", Error::code_name), with_causes(&*error)))
            }
            Err(panic) => Some(("panic", format!("the handler panicked: {}", message_of(&*panic)))),
        },
    };
    first.record_processing(began, failure.as_ref().map(|(error_type, _)| *error_type));
    match failure {
        None => handles.iter().for_each(Handle::ack),
        Some(_) if splits => return copy,
        Some((_, reason)) => handles.iter().for_each(|handle| handle.nack_because(Duration::ZERO, reason.as_str())),
    }
    None
}

/// Returns an error's text, followed by those of its causes that it does not already contain.
fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |cause| cause.source()).take(CAUSES_MAX) {
        let cause = cause.to_string();
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

fn message_of(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message")
}
