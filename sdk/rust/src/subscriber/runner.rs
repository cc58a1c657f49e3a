//! Runs a handler for each delivery of a consumer, and settles the delivery by its outcome.

use std::any::Any;
use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::task::{self, JoinSet};

use super::consumer::{Consumer, Delivery, Handle};
use crate::error::Error;

/// How long running handlers may take to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the last acks may take to be confirmed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(15);

/// The error of a consumer's handler. Its message becomes the reason of the nack.
pub type HandlerError = Box<dyn std::error::Error + Send + Sync>;

type Handler = Arc<dyn Fn(Delivery) -> BoxFuture<'static, Result<(), HandlerError>> + Send + Sync>;

#[derive(Default)]
struct RunningHandlers {
    tasks: JoinSet<()>,
    /// The key and the delivery of each task.
    deliveries: HashMap<task::Id, (Bytes, Handle)>,
}

impl RunningHandlers {
    fn start(&mut self, handler: Handler, delivery: Delivery) {
        let entry = (delivery.event.key.clone(), delivery.handle.clone());
        self.deliveries.insert(self.tasks.spawn(handle(handler, delivery)).id(), entry);
    }

    /// Whether a handler of this key was cancelled but has not stopped, which it does only at an await point.
    fn is_cancelling(&self, key: &Bytes) -> bool {
        !key.is_empty() && self.deliveries.values().any(|(running, handle)| running == key && handle.is_stale())
    }

    /// Waits for a handler to end. Returns `None` if none is running.
    async fn join_next(&mut self) -> Option<()> {
        let id = self.tasks.join_next_with_id().await?.map_or_else(|error| error.id(), |(id, ())| id);
        self.deliveries.remove(&id).map(drop)
    }
}

pub(super) async fn run(
    mut consumer: Consumer,
    concurrency: usize,
    handler: Handler,
    mut shutdown: BoxFuture<'_, ()>,
) -> Result<(), Error> {
    let mut running = RunningHandlers::default();
    let mut waiting: Option<Delivery> = None;
    let outcome = loop {
        if let Some(delivery) = waiting.take_if(|delivery| !running.is_cancelling(&delivery.event.key)) {
            running.start(handler.clone(), delivery);
        }
        let has_capacity = waiting.is_none() && running.tasks.len() < concurrency;
        tokio::select! {
            biased;
            () = &mut shutdown => break Ok(()),
            Some(()) = running.join_next() => {}
            received = consumer.receive(), if has_capacity => match received {
                Ok(Ok(delivery)) => waiting = Some(delivery),
                Ok(Err(error)) => tracing::warn!(%error, "skipped a delivery that is not a valid event"),
                Err(error) => break Err(error),
            },
        }
    };

    let drain = async { while running.join_next().await.is_some() {} };
    if tokio::time::timeout(DRAIN_TIMEOUT, drain).await.is_err() {
        tracing::warn!(handlers = running.tasks.len(), "cancelling handlers that did not finish in time");
        running.tasks.abort_all();
    }
    let closed = tokio::time::timeout(CLOSE_TIMEOUT, consumer.close()).await;
    outcome.and(closed.unwrap_or_else(|_| Err(Error::Deadline("confirm the consumer's last acks".into()))))
}

async fn handle(handler: Handler, delivery: Delivery) {
    let handle = delivery.handle.clone();
    let handling = AssertUnwindSafe(async move { handler(delivery).await }).catch_unwind();
    tokio::select! {
        biased;
        () = handle.stale() => {}
        outcome = handling => match outcome {
            Ok(Ok(())) => handle.ack(),
            Ok(Err(error)) => {
                tracing::warn!(%error, "a handler failed");
                handle.nack_because(Duration::ZERO, error.to_string());
            }
            Err(panic) => handle.nack_because(Duration::ZERO, format!("the handler panicked: {}", message_of(&*panic))),
        },
    }
}

fn message_of(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message")
}
