//! The pauses that instances request before a retry: `Retry-After`, and gRPC's `grpc-retry-pushback-ms`.
//!
//! Source: RFC 9110 §10.2.3, and gRPC's proposal A6.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;
use weft_cluster_registry::policy::ResponseStatus;
use weft_cluster_routing::route::PUSHBACK_MAX;
use weft_host::Host;

use super::response_gate::HeldResponse;
use crate::call::protocol::Protocol;

/// Stands for any longer pause, and for a request not to retry at all.
const TOO_LONG: Duration = Duration::from_secs(3_600);

/// The earliest times at which a call may be retried.
#[derive(Clone, Copy, Default)]
pub(crate) struct Pushback {
    anywhere: Option<Instant>,
    at_tried_instance: Option<Instant>,
}

impl Pushback {
    /// Records the pause that a held response asks for.
    pub(crate) fn record<P: Protocol>(
        &mut self,
        response: &HeldResponse<P>,
        status: Option<ResponseStatus>,
        host: &dyn Host,
    ) {
        let (pause, is_for_all) = if let Some(value) = response.header("grpc-retry-pushback-ms") {
            (number(value).map_or(TOO_LONG, Duration::from_millis), true)
        } else if let Some(value) = response.header("retry-after") {
            let now = SystemTime::UNIX_EPOCH + Duration::from_millis(host.wall().0.try_into().unwrap_or(0));
            let Some(pause) = parse_retry_after(value, response.header("date"), now) else { return };
            // A limit on the client usually holds at all instances. A server error describes only this one.
            (pause, status.is_some_and(ResponseStatus::is_throttled))
        } else {
            return;
        };
        let until = Some(Instant::now() + pause.min(TOO_LONG));
        self.at_tried_instance = self.at_tried_instance.max(until);
        if is_for_all {
            self.anywhere = self.anywhere.max(until);
        }
    }

    /// Returns how long a retry must wait, or `None` if that exceeds [`PUSHBACK_MAX`] or the time that is `left`.
    pub(crate) fn wait(&self, has_untried: bool, now: Instant, left: Option<Duration>) -> Option<Duration> {
        let until = if has_untried { self.anywhere } else { self.at_tried_instance };
        let wait = until.map_or(Duration::ZERO, |until| until - now);
        (wait.is_zero() || (wait <= PUSHBACK_MAX && left.is_none_or(|left| wait < left))).then_some(wait)
    }
}

/// Parses the value of `Retry-After`. A date is compared with the response's `date` if it has one, because the server's clock may
/// differ from this node's, and otherwise with `now`.
pub fn parse_retry_after(value: &[u8], date: Option<&[u8]>, now: SystemTime) -> Option<Duration> {
    let time = |value: &[u8]| httpdate::parse_http_date(std::str::from_utf8(value).ok()?).ok();
    match number(value) {
        Some(seconds) => Some(Duration::from_secs(seconds)),
        None => Some(time(value)?.duration_since(date.and_then(time).unwrap_or(now)).unwrap_or_default()),
    }
}

/// Parses decimal digits, saturating.
fn number(value: &[u8]) -> Option<u64> {
    let append =
        |number: u64, byte: &u8| Some(number.saturating_mul(10).saturating_add(char::from(*byte).to_digit(10)?.into()));
    value.iter().try_fold(0, append).filter(|_| !value.is_empty())
}
