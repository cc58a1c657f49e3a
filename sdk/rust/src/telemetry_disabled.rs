//! Replaces `telemetry.rs` without the Cargo feature `opentelemetry`, and does nothing.

use tokio::time::Instant;
use weft_proto::v1::Event;

use crate::error::Error;
use crate::subscriber::Delivery;

pub(crate) struct Metrics;

impl Metrics {
    pub(crate) fn new() -> Metrics {
        Metrics
    }

    pub(crate) fn add_connections(&self, _: i64) {}

    pub(crate) fn reconnected(&self) {}

    pub(crate) fn sent(&self, _: &str, _: u64, _: Option<&Error>) {}

    pub(crate) fn send_took(&self, _: &str, _: Instant, _: Option<&Error>) {}

    pub(crate) fn consumed(&self, _: &str, _: Option<&str>, _: u64) {}

    pub(crate) fn processed(&self, _: &str, _: &str, _: Instant, _: Option<&'static str>) {}
}

pub(crate) fn inject(_: &mut Event, _: Option<u32>) {}

pub(crate) struct HandlerContext;

impl HandlerContext {
    pub(crate) fn of(_: &[Delivery]) -> HandlerContext {
        HandlerContext
    }

    pub(crate) fn wrap<F: Future>(self, handling: F) -> F {
        handling
    }
}
