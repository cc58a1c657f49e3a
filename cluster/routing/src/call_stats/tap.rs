//! The taps on one service at one node: which calls they collect, how many, and for how long.

use std::collections::BTreeMap;

use weft_cluster_registry::access::without_secrets;
use weft_cluster_registry::registry::names::HTTP;
use weft_proto::v1::{CallResult, CallSummary, ErrorCode, TapServiceRequest};

/// The most taps that one node serves at a time. Every tap is served by all nodes.
pub const TAPS_MAX: usize = 16;
/// The most calls that a tap collects on one node between two polls.
pub const TAP_CALLS_MAX: usize = 250;
/// A tap that is not polled for this long ends, in milliseconds.
pub const TAP_LEASE_MS: u64 = 10_000;
const METHOD_BYTES_MAX: usize = 256;

#[derive(Debug)]
struct Tap {
    method: String,
    errors_only: bool,
    expires_ms: u64,
    calls: Vec<CallSummary>,
    dropped: u64,
}

/// The active taps on a service, by ID.
#[derive(Debug, Default)]
pub struct Taps(BTreeMap<u64, Tap>);

impl Taps {
    /// Returns the number of taps.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns whether a tap is active.
    pub fn contains(&self, id: u64) -> bool {
        self.0.contains_key(&id)
    }

    /// Starts or renews a tap. Returns the calls since the previous poll, and the number of those that were dropped.
    pub fn poll(&mut self, now_ms: u64, id: u64, filter: &TapServiceRequest) -> (Vec<CallSummary>, u64) {
        let renewed = Tap {
            method: filter.method.clone(),
            errors_only: filter.errors_only,
            expires_ms: now_ms + TAP_LEASE_MS,
            calls: Vec::new(),
            dropped: 0,
        };
        self.0.insert(id, renewed).map(|tap| (tap.calls, tap.dropped)).unwrap_or_default()
    }

    /// Ends a tap.
    pub fn close(&mut self, id: u64) {
        self.0.remove(&id);
    }

    /// Ends the taps that are no longer polled.
    pub fn expire(&mut self, now_ms: u64) {
        self.0.retain(|_, tap| now_ms < tap.expires_ms);
    }

    /// Adds a call to the taps that select it, and returns how many of them were full. `summary` is called only if needed.
    pub fn record(&mut self, method: &str, result: CallResult, summary: &dyn Fn() -> CallSummary) -> u64 {
        let is_error = !matches!(result, CallResult::Success | CallResult::Cancelled);
        let mut dropped = 0;
        for tap in self.0.values_mut().filter(|tap| (is_error || !tap.errors_only) && method.contains(&tap.method)) {
            if tap.calls.len() < TAP_CALLS_MAX {
                tap.calls.push(summary());
            } else {
                tap.dropped += 1;
                dropped += 1;
            }
        }
        dropped
    }
}

/// Refines the result that statistics count. `code` is the call's metric label, and `error` is Weft's own error, if any.
pub fn tapped_result(counted: CallResult, code: &str, error: Option<ErrorCode>) -> CallResult {
    match (counted, error) {
        (_, Some(ErrorCode::PermissionDenied | ErrorCode::Unauthenticated)) => CallResult::Denied,
        (CallResult::Success, _) if code != "OK" => CallResult::ClientError,
        _ => counted,
    }
}

/// Returns the name of a result in the output of a tap.
pub fn result_name(result: CallResult) -> &'static str {
    match result {
        CallResult::Success => "success",
        CallResult::Failure => "failure",
        CallResult::Rejected => "rejected",
        CallResult::Cancelled => "cancelled",
        CallResult::ClientError => "client-error",
        CallResult::Denied => "denied",
        CallResult::Unspecified => "unknown",
    }
}

/// Returns a call's HTTP status if it has one, and otherwise its code.
pub fn tapped_code(call: &CallSummary) -> String {
    if call.http_status == 0 { call.code.clone() } else { call.http_status.to_string() }
}

/// Returns how a tap names a call. Queries, fragments, path parameters and Weft's tokens are removed: they can hold secrets.
pub fn tapped_method(service: &str, method: &str, path: &str) -> String {
    let name = match service.starts_with(HTTP) {
        true => format!("{method} {}", path.split(['?', '#', ';']).next().unwrap_or_default()),
        false => format!("{service}/{}", method.split('?').next().unwrap_or_default()),
    };
    let mut name = without_secrets(&name);
    name.truncate(name.floor_char_boundary(METHOD_BYTES_MAX));
    name
}
