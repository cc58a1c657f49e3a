//! The statuses with which an instance reports that a call did not run: `DurableCalls::not_run_statuses`.

use super::{ResponseStatus, RetryStatuses};
use crate::registry::names;

/// The only entry of a list without statuses. An empty list selects the default.
const NONE: &str = "none";
/// Restricts a status to responses that request a pause.
const WITH_PAUSE: &str = "+retry-after";

/// Returns the list for a new window. Replicas store it, so it can change only with a feature level.
pub(crate) fn default_not_run_statuses(service: &str) -> Vec<String> {
    let statuses: &[&str] = if service.starts_with(names::HTTP) {
        &["401", "429", "503+retry-after"]
    } else if service.starts_with(names::THRIFT) {
        &[NONE]
    } else {
        // gRPC libraries also return RESOURCE_EXHAUSTED after a handler has run, if its response is too large.
        &["UNAUTHENTICATED", "RESOURCE_EXHAUSTED+retry-after", "UNAVAILABLE+retry-after"]
    };
    statuses.iter().map(|status| (*status).to_owned()).collect()
}

/// Returns a list's statuses without their conditions.
pub(crate) fn not_run_status_names(statuses: &[String]) -> Vec<String> {
    if statuses == [NONE] {
        return Vec::new();
    }
    statuses.iter().map(|entry| entry.strip_suffix(WITH_PAUSE).unwrap_or(entry).to_owned()).collect()
}

/// Returns whether a response matches the list. `requests_pause` is whether it has `Retry-After` or its gRPC equivalent.
pub fn means_not_run(statuses: &[String], status: ResponseStatus, requests_pause: bool) -> bool {
    status.is_error()
        && statuses.iter().any(|entry| {
            let name = match entry.strip_suffix(WITH_PAUSE) {
                Some(_) if !requests_pause => return false,
                Some(name) => name,
                None => entry,
            };
            RetryStatuses::parse(&[name.to_owned()]).is_ok_and(|named| named.contains(status))
        })
}

#[cfg(test)]
mod tests {
    use ResponseStatus::{Grpc, Http, ThriftException};

    use super::*;

    #[test]
    fn the_defaults_cover_only_responses_that_precede_the_work() {
        for (service, status, expected) in [
            ("http:bank", Http(401), [true, true]),
            ("http:bank", Http(429), [true, true]),
            ("http:bank", Http(503), [false, true]),
            ("http:bank", Http(500), [false, false]),
            ("shop.Cart", Grpc(16), [true, true]),
            ("shop.Cart", Grpc(8), [false, true]),
            ("shop.Cart", Grpc(14), [false, true]),
            ("thrift:Cart", ThriftException(6), [false, false]),
        ] {
            let statuses = default_not_run_statuses(service);
            assert_eq!([false, true].map(|pause| means_not_run(&statuses, status, pause)), expected, "{status:?}");
            assert!(!means_not_run(&[], status, true));
        }
    }
}
