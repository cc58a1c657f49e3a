//! Describes a policy in words, for the CLI and the console.

use weft_cluster_registry::policy::subset_name;
use weft_cluster_registry::registry::limits::SLOTS_DEFAULT;
use weft_cluster_registry::registry::queue_ttl_ms;
use weft_proto::v1::{
    CircuitBreaker, DurableCalls, FaultInjection, HeaderRoute, OutlierDetection, Policy, RateLimit, RetryPolicy,
    SplitTarget, Subset,
};

use super::traffic::ZONE_AVAILABLE_PERCENT_DEFAULT;

/// Returns a label and a text for each section that a policy sets. `now_ms` is the current Unix time in milliseconds.
pub fn describe_policy(policy: &Policy, now_ms: i64) -> Vec<(&'static str, String)> {
    let concurrency = policy
        .concurrency
        .map(|limit| format!("{} calls in flight, {} pending, per node", limit.concurrent_max, limit.pending_max));
    let mirror =
        policy.mirror.as_ref().map(|it| format!("{}% of idempotent calls to {}", it.percent, name(&it.subset)));
    let zone = policy.zone_preference.map(|preference| {
        let percent = or(preference.available_percent_min, ZONE_AVAILABLE_PERCENT_DEFAULT);
        format!("same zone, with spill-over below {percent}% available")
    });
    let ownership = policy.ownership.map(|ownership| {
        let serial = if ownership.serial { ", serial" } else { "" };
        let drain = match ownership.drain_timeout_ms {
            0 => String::new(),
            timeout_ms => format!(", drain timeout {}", duration(timeout_ms.into())),
        };
        format!("{} slots{serial}{drain}", or(ownership.slots, SLOTS_DEFAULT))
    });
    let sections = [
        ("ejection", policy.outlier_detection.as_ref().map(ejection)),
        ("retry", policy.retry.as_ref().map(retry)),
        ("timeout", (policy.timeout_ms > 0).then(|| duration(policy.timeout_ms.into()))),
        ("concurrency", concurrency),
        ("circuit breaker", policy.circuit_breaker.as_ref().map(circuit_breaker)),
        ("rate limits", list(policy.rate_limits.iter().map(rate_limit).collect())),
        ("header routes", list(policy.header_routes.iter().map(header_route).collect())),
        ("split", list(policy.split.iter().map(split_target).collect())),
        ("split fallback", (!policy.split.is_empty() && !policy.split_fallback()).then(|| "off".to_owned())),
        ("mirror", mirror),
        ("fault", policy.fault.as_ref().map(|injection| fault(injection, now_ms))),
        ("zone preference", zone),
        ("ownership", ownership),
        ("durable calls", policy.durable.as_ref().map(durable)),
        ("aliases", list(policy.aliases.clone())),
        ("public", policy.public.then(|| "on".to_owned())),
        ("external", policy.external.then(|| "on".to_owned())),
    ];
    sections.into_iter().filter_map(|(label, text)| Some((label, text?))).collect()
}

fn or(value: u32, default: u32) -> u32 {
    if value == 0 { default } else { value }
}

fn list(entries: Vec<String>) -> Option<String> {
    (!entries.is_empty()).then(|| entries.join("; "))
}

fn name(subset: &Option<Subset>) -> String {
    subset.as_ref().map(subset_name).unwrap_or_default()
}

/// Formats milliseconds in the largest unit that divides them.
fn duration(ms: u64) -> String {
    let units = [(3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    let (size, unit) = units.into_iter().find(|(size, _)| ms.is_multiple_of(*size)).unwrap_or((1, "ms"));
    format!("{}{unit}", ms / size)
}

fn ejection(detection: &OutlierDetection) -> String {
    if detection.disabled {
        return "off".to_owned();
    }
    format!(
        "after {} consecutive failures, for {} to {}, at most {}% of the instances",
        or(detection.consecutive_failures, 5),
        duration(or(detection.ejection_ms, 1_000).into()),
        duration(or(detection.ejection_ms_max, 60_000).into()),
        or(detection.ejected_percent_max, 50),
    )
}

fn retry(retry: &RetryPolicy) -> String {
    let time = |label: &str, ms: u32| (ms > 0).then(|| format!("{label} {}", duration(ms.into())));
    let statuses = if retry.statuses.is_empty() { "any failure".to_owned() } else { retry.statuses.join(" or ") };
    let parts = [
        (retry.attempts_max > 0).then(|| format!("attempts {}", retry.attempts_max)),
        Some(format!("on {statuses}")),
        time("attempt timeout", retry.attempt_timeout_ms),
        time("backoff", retry.backoff_ms),
        time("hedge after", retry.hedge_after_ms),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn circuit_breaker(breaker: &CircuitBreaker) -> String {
    format!(
        "opens for {} when {}% of at least {} calls fail",
        duration(or(breaker.open_ms, 5_000).into()),
        or(breaker.failure_percent, 50),
        or(breaker.calls_min, 20),
    )
}

fn durable(durable: &DurableCalls) -> String {
    let queue = match durable.queue_disabled {
        true => "no queue".to_owned(),
        false => format!("queued for up to {}", duration(queue_ttl_ms(durable).into())),
    };
    let parts = [
        Some(format!("idempotency window {}", duration(durable.idempotency_window_ms.into()))),
        Some(queue),
        (durable.keys_max > 0).then(|| format!("at most {} keys", durable.keys_max)),
        (!durable.caller_headers.is_empty()).then(|| format!("callers by {}", durable.caller_headers.join(" and "))),
        (!durable.caller_cookie.is_empty()).then(|| format!("callers by cookie {}", durable.caller_cookie)),
        (!durable.caller_claim.is_empty()).then(|| format!("callers by claim {}", durable.caller_claim)),
        (!durable.not_run_statuses.is_empty()).then(|| format!("not run on {}", durable.not_run_statuses.join(" or "))),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn rate_limit(limit: &RateLimit) -> String {
    match limit.caller.as_str() {
        "" => format!("{}/s in total", limit.calls_per_second),
        "*" => format!("{}/s per caller", limit.calls_per_second),
        caller => format!("{}/s for {caller}", limit.calls_per_second),
    }
}

fn header_route(route: &HeaderRoute) -> String {
    let separator = if route.value.is_empty() { "" } else { "=" };
    format!("{}{separator}{} to {}", route.header, route.value, name(&route.subset))
}

fn split_target(target: &SplitTarget) -> String {
    format!("{}% to {}", target.percent, name(&target.subset))
}

fn fault(fault: &FaultInjection, now_ms: i64) -> String {
    let delay = format!("delay {}% by {}", fault.delay_percent, duration(fault.delay_ms.into()));
    let expiry = match u64::try_from(fault.expires_ms.saturating_sub(now_ms)) {
        Ok(0) | Err(_) => "expired".to_owned(),
        Ok(left_ms) => {
            let unit_ms = if left_ms > 120_000 { 60_000 } else { 1_000 };
            format!("expires in {}", duration(left_ms.next_multiple_of(unit_ms)))
        }
    };
    let parts = [
        (fault.delay_percent > 0).then_some(delay),
        (fault.abort_percent > 0).then(|| format!("abort {}%", fault.abort_percent)),
        Some(expiry),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use weft_cluster_registry::policy::parse_subset;

    use super::*;

    #[test]
    fn describes_only_the_sections_that_are_set() {
        let target = |subset, percent| SplitTarget { subset: parse_subset(subset).ok(), percent };
        let policy = Policy {
            split: vec![target("version=v1", 90), target("version=v2", 10)],
            split_fallback: Some(true),
            fault: Some(FaultInjection { delay_ms: 1_500, delay_percent: 5, abort_percent: 0, expires_ms: 600_000 }),
            ..Policy::default()
        };
        let split = ("split", "90% to version=v1; 10% to version=v2".to_owned());
        assert_eq!(describe_policy(&policy, 7), [split, ("fault", "delay 5% by 1500ms, expires in 10m".to_owned())]);
        assert_eq!(describe_policy(&policy, 600_000)[1].1, "delay 5% by 1500ms, expired");
        assert_eq!(describe_policy(&Policy::default(), 0), []);
    }
}
