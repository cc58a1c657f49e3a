//! Validates one policy. Every error begins with the field and ends with the remedy.

use std::fmt::Display;
use std::ops::RangeInclusive;

use weft_cluster_base::caller::ANONYMOUS;
use weft_cluster_base::ids::Millis;
use weft_proto::internal::v1::ServiceRecord;
use weft_proto::v1::{
    Balance, DurableCalls, Error, FaultInjection, HeaderRoute, Policy, RateLimit, RetryPolicy, SplitTarget, Subset,
};

use crate::policy::{MethodPattern, RetryStatuses, not_run_status_names, subset_name};
use crate::registry::apply::invalid;
use crate::registry::limits::{CALLER_HEADERS_MAX, IDEMPOTENCY_WINDOW_MS_MAX, PRINCIPAL_CHARS_MAX, SLOTS_MAX};
use crate::registry::names::{self, shown};
use crate::registry::services::is_idempotent;

const HOUR_MS: u32 = 3_600_000;
/// How far ahead a fault injection can expire.
const FAULT_DAYS_MAX: i64 = 7;
/// HTTP methods that are idempotent without being marked.
const HTTP_IDEMPOTENT: [&str; 5] = ["GET", "HEAD", "OPTIONS", "PUT", "DELETE"];

/// Checks that a value of `Policy::method` can match calls of the service.
pub(super) fn check_method(service: &ServiceRecord, method: &str) -> Result<(), Error> {
    let pattern = MethodPattern::parse(method).map_err(|error| invalid(format!("method: {error}")))?;
    let reject = |problem: String| Err(invalid(format!("method: {} {problem}", shown(method))));
    let name = &service.name;
    if name.starts_with(names::HTTP) {
        let is_lower_case = pattern.method.is_some_and(|method| method.bytes().any(|byte| byte.is_ascii_lowercase()));
        if is_lower_case || pattern.service.is_some_and(|named| named != name) {
            return reject(format!("matches no request to {name}: use a form such as POST, /cart or \"POST /cart\""));
        }
    } else if pattern.path.is_some() {
        return reject(format!("is a path, but {name} is not an HTTP service: use a method name such as Get"));
    } else if pattern.service.is_some_and(|named| !service.grpc_services.iter().any(|known| known == named)) {
        let known = service.grpc_services.join(", ");
        return reject(format!("names another service: use METHOD, or SERVICE/METHOD with one of {known}"));
    }
    Ok(())
}

/// Checks all sections of a policy against the other settings of its service.
pub(super) fn check(service: &ServiceRecord, policy: &Policy, now: Option<Millis>) -> Result<(), Error> {
    let rules = PolicyRules { service, policy };
    rules.check_scope()?;
    rules.check_ranges()?;
    rules.check_rate_limits(&policy.rate_limits)?;
    rules.check_split(&policy.split)?;
    rules.check_header_routes(&policy.header_routes)?;
    if let Some(retry) = &policy.retry {
        rules.check_retry(retry)?;
    }
    if let Some(durable) = &policy.durable {
        rules.check_durable(durable)?;
    }
    if let Some(mirror) = &policy.mirror {
        rules.check_subset("mirror.subset", &mirror.subset)?;
        rules.within("mirror.percent", mirror.percent, 1..=100)?;
        rules.require_idempotent("mirror")?;
    }
    policy.fault.as_ref().map_or(Ok(()), |fault| rules.check_fault(fault, now))
}

/// Returns the name of a field in error messages.
pub(super) fn field_name(policy: &Policy, field: &str) -> String {
    if policy.method.is_empty() { field.to_owned() } else { format!("{field} of {}", shown(&policy.method)) }
}

struct PolicyRules<'a> {
    service: &'a ServiceRecord,
    policy: &'a Policy,
}

impl PolicyRules<'_> {
    fn reject(&self, field: &str, problem: impl Display) -> Result<(), Error> {
        Err(invalid(format!("{}: {problem}", field_name(self.policy, field))))
    }

    fn within(&self, field: &str, value: u32, range: RangeInclusive<u32>) -> Result<(), Error> {
        if range.contains(&value) {
            return Ok(());
        }
        self.reject(field, format!("{value} is out of range: use {} to {}", range.start(), range.end()))
    }

    /// Checks that the sections suit the policy's method and the service's load-balancing policy.
    fn check_scope(&self) -> Result<(), Error> {
        let policy = self.policy;
        let first_set = |sections: &[(&'static str, bool)]| sections.iter().find(|it| it.1).map(|it| it.0);
        let of_service =
            [("outlier_detection", policy.outlier_detection.is_some()), ("ownership", policy.ownership.is_some())];
        if let Some(field) = first_set(&of_service).filter(|_| !policy.method.is_empty()) {
            return self.reject(field, "it applies only to a whole service: omit the method");
        }
        if policy.method.is_empty() && policy.timeout_ms > 0 {
            return self.reject("timeout_ms", "a policy without a method has none: set the service's own timeout");
        }
        if self.service.balance() != Balance::Owned {
            let problem = "it requires owned load balancing: set the balance to owned (--balance owned)";
            return policy.ownership.map_or(Ok(()), |_| self.reject("ownership", problem));
        }
        let choose_instances = [
            ("split", !policy.split.is_empty()),
            ("header_routes", !policy.header_routes.is_empty()),
            ("mirror", policy.mirror.is_some()),
            ("zone_preference", policy.zone_preference.is_some()),
            ("retry.hedge_after_ms", policy.retry.as_ref().is_some_and(|retry| retry.hedge_after_ms > 0)),
        ];
        let problem = "with owned load balancing, only the key selects the instance: remove this setting, or use keyed";
        first_set(&choose_instances).map_or(Ok(()), |field| self.reject(field, problem))
    }

    fn check_ranges(&self) -> Result<(), Error> {
        let policy = self.policy;
        let outliers = policy.outlier_detection.unwrap_or_default();
        self.within("outlier_detection.consecutive_failures", outliers.consecutive_failures, 0..=10_000)?;
        self.within("outlier_detection.ejection_ms_max", outliers.ejection_ms_max, 0..=24 * HOUR_MS)?;
        self.within("outlier_detection.ejected_percent_max", outliers.ejected_percent_max, 0..=100)?;
        let first_ms = if outliers.ejection_ms == 0 { 1_000 } else { outliers.ejection_ms };
        let longest_ms = if outliers.ejection_ms_max == 0 { 60_000 } else { outliers.ejection_ms_max };
        if first_ms > longest_ms {
            let problem = format!("{first_ms} exceeds ejection_ms_max, {longest_ms}: lower it, or raise the maximum");
            return self.reject("outlier_detection.ejection_ms", problem);
        }
        if let Some(concurrency) = policy.concurrency {
            self.within("concurrency.concurrent_max", concurrency.concurrent_max, 1..=1_000_000)?;
            self.within("concurrency.pending_max", concurrency.pending_max, 0..=100_000)?;
        }
        let breaker = policy.circuit_breaker.unwrap_or_default();
        self.within("circuit_breaker.failure_percent", breaker.failure_percent, 0..=100)?;
        self.within("circuit_breaker.open_ms", breaker.open_ms, 0..=HOUR_MS)?;
        let zone = policy.zone_preference.unwrap_or_default();
        self.within("zone_preference.available_percent_min", zone.available_percent_min, 0..=100)?;
        let ownership = policy.ownership.unwrap_or_default();
        self.within("ownership.drain_timeout_ms", ownership.drain_timeout_ms, 0..=HOUR_MS)?;
        self.within("ownership.slots", ownership.slots, 0..=SLOTS_MAX)
    }

    fn check_statuses(&self, field: &str, statuses: &[String]) -> Result<(), Error> {
        if let Err(error) = RetryStatuses::parse(statuses) {
            return self.reject(field, error);
        }
        let name = &self.service.name;
        let (fits, example): (fn(&str) -> bool, _) = match name {
            _ if name.starts_with(names::HTTP) => (|status| status.starts_with(char::is_numeric), "503 or 5xx"),
            _ if name.starts_with(names::THRIFT) => (|status| status == "INTERNAL_ERROR", "INTERNAL_ERROR"),
            _ => (|status| status != "INTERNAL_ERROR" && !status.starts_with(char::is_numeric), "UNAVAILABLE"),
        };
        if let Some(status) = statuses.iter().find(|status| !fits(&status.to_ascii_uppercase())) {
            let problem =
                format!("{} belongs to another protocol than {name}: use one such as {example}", shown(status));
            return self.reject(field, problem);
        }
        Ok(())
    }

    fn check_retry(&self, retry: &RetryPolicy) -> Result<(), Error> {
        self.within("retry.attempts_max", retry.attempts_max, 0..=10)?;
        self.within("retry.backoff_ms", retry.backoff_ms, 0..=60_000)?;
        self.check_statuses("retry.statuses", &retry.statuses)?;
        if retry.hedge_after_ms > 0 && retry.attempts_max == 1 {
            return self.reject("retry.hedge_after_ms", "a hedge is a second attempt: set attempts_max to 2 or more");
        }
        // A single attempt turns retries off, which is safe for any method.
        if *retry == (RetryPolicy { attempts_max: 1, ..RetryPolicy::default() }) {
            return Ok(());
        }
        self.require_idempotent(if retry.hedge_after_ms > 0 { "retry.hedge_after_ms" } else { "retry" })
    }

    /// Rejects a setting that repeats calls if none of the policy's calls may run twice.
    fn require_idempotent(&self, field: &str) -> Result<(), Error> {
        let service = self.service;
        let pattern = MethodPattern::new(&self.policy.method);
        let is_http = service.name.starts_with(names::HTTP);
        let mut names = service.grpc_services.iter().filter(|name| pattern.service.is_none_or(|named| named == *name));
        let example = names.clone().next().unwrap_or(&service.name);
        let is_marked = |name: &String| match pattern.method {
            Some(method) => (is_http && HTTP_IDEMPOTENT.contains(&method)) || is_idempotent(service, name, method),
            None => is_http || service.idempotent_methods.iter().any(|it| MethodPattern::new(it).service == Some(name)),
        };
        if names.any(is_marked) {
            return Ok(());
        }
        let (subject, method) = match pattern.method {
            Some(method) => (format!("{method} is not marked idempotent"), method),
            None => (format!("no method of {example} is marked idempotent"), "METHOD"),
        };
        let remedy = format!("add it to idempotent_methods (--add-idempotent {example}/{method})");
        self.reject(
            field,
            format!("{subject}: if a method can safely run twice, {remedy}; otherwise remove this setting"),
        )
    }

    fn check_durable(&self, durable: &DurableCalls) -> Result<(), Error> {
        if durable.idempotency_window_ms == 0 {
            let problem = "the other settings need it: set it (--idempotency-window 1h), or remove them";
            return self.reject("durable.idempotency_window_ms", problem);
        }
        let times = 1_000..=IDEMPOTENCY_WINDOW_MS_MAX;
        self.within("durable.idempotency_window_ms", durable.idempotency_window_ms, times.clone())?;
        if durable.queue_ttl_ms > 0 {
            self.within("durable.queue_ttl_ms", durable.queue_ttl_ms, times)?;
        }
        self.check_statuses("durable.not_run_statuses", &not_run_status_names(&durable.not_run_statuses))?;

        for (field, name) in
            [("durable.caller_cookie", &durable.caller_cookie), ("durable.caller_claim", &durable.caller_claim)]
        {
            if !name.bytes().all(|byte| byte.is_ascii_graphic() && !b"=;,".contains(&byte)) {
                return self
                    .reject(field, format!("{} is not a name: use one name, without spaces or = ; ,", shown(name)));
            }
        }
        let count = durable.caller_headers.len();
        if count > CALLER_HEADERS_MAX {
            return self
                .reject("durable.caller_headers", format!("there are {count}: use at most {CALLER_HEADERS_MAX}"));
        }
        durable.caller_headers.iter().try_for_each(|header| self.check_header_name("durable.caller_headers", header))
    }

    fn check_header_name(&self, field: &str, header: &str) -> Result<(), Error> {
        let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.');
        if !header.is_empty() && header.bytes().all(is_allowed) {
            return Ok(());
        }
        self.reject(field, format!("{} is not a header name: use lower-case letters, digits and - _ .", shown(header)))
    }

    fn check_rate_limits(&self, limits: &[RateLimit]) -> Result<(), Error> {
        for (index, limit) in limits.iter().enumerate() {
            self.within("rate_limits.calls_per_second", limit.calls_per_second, 1..=100_000_000)?;
            let caller = &limit.caller;
            let is_legible = caller.trim() == caller && !caller.contains(weft_common::text::is_control);
            if !is_legible || caller.chars().count() > PRINCIPAL_CHARS_MAX {
                let problem = format!("{} is not a principal: use its name, {ANONYMOUS}, or * for each", shown(caller));
                return self.reject("rate_limits.caller", problem);
            }
            if limits[..index].iter().any(|earlier| earlier.caller == *caller) {
                let whose = if caller.is_empty() { "all callers".to_owned() } else { shown(caller) };
                return self.reject("rate_limits", format!("there are two limits for {whose}: remove one"));
            }
        }
        Ok(())
    }

    fn check_subset(&self, field: &str, subset: &Option<Subset>) -> Result<(), Error> {
        if subset.as_ref().is_some_and(|subset| !subset.metadata.is_empty() && !subset.metadata.contains_key("")) {
            return Ok(());
        }
        self.reject(field, "the subset selects no metadata: give at least one entry, such as version=v2")
    }

    fn check_split(&self, split: &[SplitTarget]) -> Result<(), Error> {
        for (index, target) in split.iter().enumerate() {
            self.check_subset("split.subset", &target.subset)?;
            if split[..index].iter().any(|earlier| earlier.subset == target.subset) {
                let name = shown(&target.subset.as_ref().map(subset_name).unwrap_or_default());
                return self.reject("split", format!("subset {name} is listed twice: give it one percentage"));
            }
        }
        let total: u64 = split.iter().map(|target| u64::from(target.percent)).sum();
        if !split.is_empty() && total != 100 {
            return self.reject("split", format!("the percentages add up to {total}: change them to add up to 100"));
        }
        Ok(())
    }

    fn check_header_routes(&self, routes: &[HeaderRoute]) -> Result<(), Error> {
        for (index, HeaderRoute { header, value, subset }) in routes.iter().enumerate() {
            self.check_header_name("header_routes.header", header)?;
            if header.starts_with("weft-") {
                let problem =
                    format!("{} is reserved for Weft: use a header of your own, such as x-canary", shown(header));
                return self.reject("header_routes.header", problem);
            }
            if value.trim() != value || value.contains(char::is_control) {
                let problem = format!("{} cannot be sent: remove control characters and outer spaces", shown(value));
                return self.reject("header_routes.value", problem);
            }
            self.check_subset("header_routes.subset", subset)?;
            if routes[..index].iter().any(|it| it.header == *header && (it.value.is_empty() || it.value == *value)) {
                let problem = format!("an earlier route for {} takes all calls of route {}", shown(header), index + 1);
                return self.reject("header_routes", format!("{problem}: remove one, or put the exact value first"));
            }
        }
        Ok(())
    }

    fn check_fault(&self, fault: &FaultInjection, now: Option<Millis>) -> Result<(), Error> {
        self.within("fault.abort_percent", fault.abort_percent, 0..=100)?;
        if fault.delay_ms > 0 || fault.delay_percent > 0 {
            self.within("fault.delay_ms", fault.delay_ms, 1..=HOUR_MS)?;
            self.within("fault.delay_percent", fault.delay_percent, 1..=100)?;
        } else if fault.abort_percent == 0 {
            return self.reject("fault", "it affects no call: set abort_percent, or delay_ms and delay_percent");
        }
        let is_ahead =
            |now: Millis| (1..=FAULT_DAYS_MAX * 24 * i64::from(HOUR_MS)).contains(&(fault.expires_ms - now.0));
        if fault.expires_ms > 0 && now.is_none_or(is_ahead) {
            return Ok(());
        }
        let remedy =
            format!("use a Unix time in milliseconds within the next {FAULT_DAYS_MAX} days of the cluster's clock");
        self.reject("fault.expires_ms", format!("{} is out of range: {remedy}", fault.expires_ms))
    }
}
