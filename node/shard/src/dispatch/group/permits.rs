//! Obtains the permits that a group with a rate or concurrency limit needs for its deliveries.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::Instant;
use weft_cluster_events::delivery::Input;
use weft_cluster_events::permits::{REPORT_INTERVAL, RETRY_INTERVAL};
use weft_proto::internal::v1::{PermitRequest, PermitResponse};

use super::DispatchTask;
use crate::dispatch::coordinator;

/// A task's exchange with its group's coordinator. At most one request is in progress.
#[derive(Default)]
pub(super) struct PermitClient {
    pub(super) pending: Option<BoxFuture<'static, Result<PermitResponse, String>>>,
    /// The latest request.
    sent: PermitRequest,
    /// The deliveries that the coordinator counts for this shard.
    counted: u64,
    /// The dispatcher's count of released deliveries at the latest request.
    released: u64,
    /// Whether the latest request was not granted in full.
    is_waiting: bool,
    /// Whether the latest request failed. The next one then waits until it is due, whatever changes.
    has_failed: bool,
    /// When the next request is due if nothing changes.
    due: Option<Instant>,
}

impl PermitClient {
    /// Whether the coordinator needs no further report.
    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_none() && self.due.is_none()
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.due
    }
}

impl DispatchTask {
    /// Starts a request if one is due, or if the deliveries in flight or the demand have changed.
    pub(super) fn request_permits(&mut self) {
        if !self.config.is_limited() {
            self.permits = PermitClient { released: self.core.released(), ..PermitClient::default() };
            return;
        }
        let in_flight = if self.config.max_concurrent.is_some() { self.core.in_flight() as u64 } else { 0 };
        let wanted = self.core.wanted_permits();
        let client = &mut self.permits;
        let released = self.core.released() - client.released;
        let has_changed = released > 0 || in_flight != client.counted || (wanted > 0) != client.is_waiting;
        let is_due = client.due.is_some_and(|due| due <= Instant::now());
        if client.pending.is_some() || !(is_due || (has_changed && !client.has_failed)) {
            return;
        }
        client.due = None;
        client.released += released;
        client.sent = PermitRequest {
            topic: self.topic.0,
            group: self.group.0,
            shard: self.replica.shard.0,
            epoch: self.epoch.0,
            sequence: self.replica.dispatchers.permit_requests.fetch_add(1, Ordering::Relaxed),
            in_flight,
            wanted,
            released,
        };
        client.pending = Some(Box::pin(coordinator::request(self.replica.clone(), client.sent)));
    }

    /// Delivers what a response permits, and schedules the next request.
    pub(super) fn use_permits(&mut self, response: Result<PermitResponse, String>) {
        let subject = || format!("deliveries of shard {} to groups with limits", self.replica.shard);
        let stalls = &self.replica.shared.stalls;
        let client = &mut self.permits;
        let PermitRequest { in_flight, wanted, .. } = client.sent;
        match &response {
            Err(reason) if wanted > 0 => stalls.failed(&subject(), &format!("cannot obtain permits: {reason}")),
            Ok(_) if client.has_failed => stalls.recovered(&subject()),
            _ => {}
        }

        let granted = response.as_ref().map_or(0, |response| response.granted);
        client.pending = None;
        client.counted = if self.config.max_concurrent.is_some() { in_flight + granted } else { 0 };
        client.is_waiting = granted < wanted;
        let wait = match &response {
            _ if client.counted == 0 && !client.is_waiting => None,
            Err(_) => Some(RETRY_INTERVAL),
            Ok(response) if client.is_waiting => Some(Duration::from_millis(response.retry_after_ms.into())),
            Ok(_) => Some(REPORT_INTERVAL),
        };
        client.has_failed = response.is_err() && wait.is_some();
        client.due = wait.map(|wait| Instant::now() + wait);
        if granted > 0 {
            self.input(Input::Permit(granted));
        }
    }
}
