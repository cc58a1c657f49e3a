//! The nodes' logs: printed on request, and the source of the redeliveries in the history.

use std::fmt;

use anyhow::{Context as _, Result};
use tracing::field::{Field, Visit};
use tracing::subscriber::DefaultGuard;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::layer::{Context, SubscriberExt as _};
use tracing_subscriber::{EnvFilter, Layer};

use crate::history::{History, HistoryEvent};
use crate::workload::{GROUP, TOPIC};

/// The log target under which shard leaders report redeliveries.
const REDELIVERY_TARGET: &str = "weft_shard::redelivery";

/// Handles this thread's logs until the guard is dropped. Prints those that match `filter`, such as `info`, with the simulated time.
/// Adds the redeliveries to the workload's group to `history`, because no client can see when an event left its leader.
///
/// # Errors
/// The filter is invalid.
pub fn capture(filter: Option<&str>, history: History) -> Result<DefaultGuard> {
    let filter = EnvFilter::try_new(filter.unwrap_or("off")).context("parse the log filter")?;
    let time: fn(&mut Writer<'_>) -> fmt::Result =
        |writer| write!(writer, "{:?}", turmoil::sim_elapsed().unwrap_or_default());
    let printer = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_timer(time).with_ansi(false);
    let redeliveries = Targets::new().with_target(REDELIVERY_TARGET, Level::DEBUG);

    let subscriber = tracing_subscriber::registry()
        .with(printer.with_filter(filter))
        .with(RedeliveryRecorder { history }.with_filter(redeliveries));
    Ok(tracing::subscriber::set_default(subscriber))
}

struct RedeliveryRecorder {
    history: History,
}

impl<S: Subscriber> Layer<S> for RedeliveryRecorder {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut fields = RedeliveryFields::default();
        event.record(&mut fields);

        let RedeliveryFields { topic, group, partition, offset, epoch, dispatch, attempt } = fields;
        if topic == TOPIC && group == GROUP {
            let at_us = turmoil::sim_elapsed().unwrap_or_default().as_micros() as u64;
            let given = (dispatch, attempt);
            self.history.add_at(at_us, "leader", HistoryEvent::Redispatched { partition, offset, epoch, given });
        }
    }
}

#[derive(Default)]
struct RedeliveryFields {
    topic: String,
    group: String,
    partition: u32,
    offset: u64,
    epoch: u64,
    dispatch: u32,
    attempt: u32,
}

impl Visit for RedeliveryFields {
    fn record_u64(&mut self, field: &Field, value: u64) {
        match field.name() {
            "partition" => self.partition = value as u32,
            "offset" => self.offset = value,
            "epoch" => self.epoch = value,
            "dispatch" => self.dispatch = value as u32,
            "attempt" => self.attempt = value as u32,
            _ => {}
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "topic" => self.topic = value.to_owned(),
            "group" => self.group = value.to_owned(),
            _ => {}
        }
    }

    fn record_debug(&mut self, _: &Field, _: &dyn fmt::Debug) {}
}
