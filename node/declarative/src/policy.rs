//! The text form of call policies. Keys are the field names of `weft.v1.Policy`, without their units.

use weft_cluster_registry::policy::{parse_subset, subset_name};
use weft_proto::v1::{
    CircuitBreaker, ConcurrencyLimit, DurableCalls, HeaderRoute, KeyOwnership, Mirror, OutlierDetection, Policy,
    RateLimit, RetryPolicy, SplitTarget, Subset, ZonePreference,
};

use super::syntax::{Flag, List, Map, Milliseconds, Number, Optional, Syntax, Table, Text, expected, text_of};
use super::{Fields, Section, Setting, SettingError, Value};

/// `method` is the key of the policy's table. `fault` is temporary, so it has no text form.
impl Section for Policy {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        fields.field("timeout", &mut self.timeout_ms, &Milliseconds);
        fields.field("retry", &mut self.retry, &Optional(Table));
        fields.field("outlier_detection", &mut self.outlier_detection, &Optional(Table));
        fields.field("concurrency", &mut self.concurrency, &Optional(Table));
        fields.field("circuit_breaker", &mut self.circuit_breaker, &Switch);
        fields.field("rate_limits", &mut self.rate_limits, &List(Rate));
        fields.field("split", &mut self.split, &Split);
        fields.field("split_fallback", &mut self.split_fallback, &Optional(Flag));
        fields.field("header_routes", &mut self.header_routes, &List(Table));
        fields.field("mirror", &mut self.mirror, &Optional(Table));
        fields.field("zone_preference", &mut self.zone_preference, &Switch);
        fields.field("ownership", &mut self.ownership, &Optional(Table));
        fields.field("durable", &mut self.durable, &Optional(Table));
        fields.field("aliases", &mut self.aliases, &List(Text));
        fields.field("public", &mut self.public, &Flag);
        fields.field("external", &mut self.external, &Flag);
    }
}

impl Section for RetryPolicy {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        fields.field("attempts_max", &mut self.attempts_max, &Number);
        fields.field("statuses", &mut self.statuses, &List(Status));
        fields.field("attempt_timeout", &mut self.attempt_timeout_ms, &Milliseconds);
        fields.field("backoff", &mut self.backoff_ms, &Milliseconds);
        fields.field("hedge_after", &mut self.hedge_after_ms, &Milliseconds);
    }
}

impl Section for OutlierDetection {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        fields.field("disabled", &mut self.disabled, &Flag);
        fields.field("consecutive_failures", &mut self.consecutive_failures, &Number);
        fields.field("ejection", &mut self.ejection_ms, &Milliseconds);
        fields.field("ejection_max", &mut self.ejection_ms_max, &Milliseconds);
        fields.field("ejected_percent_max", &mut self.ejected_percent_max, &Number);
    }
}

impl Section for ConcurrencyLimit {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        fields.required("concurrent_max", &mut self.concurrent_max, &Number);
        fields.field("pending_max", &mut self.pending_max, &Number);
    }
}

impl Section for CircuitBreaker {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        fields.field("failure_percent", &mut self.failure_percent, &Number);
        fields.field("calls_min", &mut self.calls_min, &Number);
        fields.field("open", &mut self.open_ms, &Milliseconds);
    }
}

impl Section for RateLimit {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        fields.required("calls_per_second", &mut self.calls_per_second, &Number);
        fields.field("caller", &mut self.caller, &Text);
    }
}

impl Section for SplitTarget {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        fields.required("subset", &mut self.subset, &Optional(Selector));
        fields.required("percent", &mut self.percent, &Number);
    }
}

impl Section for HeaderRoute {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        fields.required("header", &mut self.header, &Text);
        fields.field("value", &mut self.value, &Text);
        fields.required("subset", &mut self.subset, &Optional(Selector));
        self.header.make_ascii_lowercase();
    }
}

impl Section for Mirror {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        fields.required("subset", &mut self.subset, &Optional(Selector));
        fields.required("percent", &mut self.percent, &Number);
    }
}

impl Section for ZonePreference {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        fields.field("available_percent_min", &mut self.available_percent_min, &Number);
    }
}

impl Section for KeyOwnership {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        fields.field("serial", &mut self.serial, &Flag);
        fields.field("slots", &mut self.slots, &Number);
        fields.field("drain_timeout", &mut self.drain_timeout_ms, &Milliseconds);
    }
}

impl Section for DurableCalls {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        fields.required("idempotency_window", &mut self.idempotency_window_ms, &Milliseconds);
        fields.field("queue_ttl", &mut self.queue_ttl_ms, &Milliseconds);
        fields.field("queue_disabled", &mut self.queue_disabled, &Flag);
        fields.field("keys_max", &mut self.keys_max, &Number);
        fields.field("caller_headers", &mut self.caller_headers, &List(Text));
        fields.field("caller_cookie", &mut self.caller_cookie, &Text);
        fields.field("caller_claim", &mut self.caller_claim, &Text);
        fields.field("not_run_statuses", &mut self.not_run_statuses, &List(Status));
        self.caller_headers.iter_mut().for_each(|header| header.make_ascii_lowercase());
    }
}

/// A feature that is off by default: `false`, `true` for its default settings, or a table.
struct Switch;

impl<T: Section> Syntax<Option<T>> for Switch {
    fn read(&self, setting: &Setting) -> Result<Option<T>, SettingError> {
        match Flag.read(setting) {
            Ok(is_enabled) => Ok(is_enabled.then(T::default)),
            Err(_) => Table.read(setting).map(Some),
        }
    }

    fn write(&self, value: &Option<T>) -> Value {
        match value {
            Some(section) if *section != T::default() => Table.write(section),
            _ => Value::Bool(value.is_some()),
        }
    }
}

/// A status name, or an HTTP status with or without quotes.
struct Status;

impl Syntax<String> for Status {
    fn read(&self, setting: &Setting) -> Result<String, SettingError> {
        match setting.value {
            Value::Integer(status) => Ok(status.to_string()),
            _ => Text.read(setting),
        }
    }

    fn write(&self, status: &String) -> Value {
        Text.write(status)
    }
}

/// A rate limit: a table, or only the calls per second that all callers share.
struct Rate;

impl Syntax<RateLimit> for Rate {
    fn read(&self, setting: &Setting) -> Result<RateLimit, SettingError> {
        match Number.read(setting) {
            Ok(calls_per_second) => Ok(RateLimit { calls_per_second, caller: String::new() }),
            Err(_) => Table.read(setting),
        }
    }

    fn write(&self, limit: &RateLimit) -> Value {
        Table.write(limit)
    }
}

/// A subset: "version=v2,track=beta", or a table of metadata.
struct Selector;

impl Syntax<Subset> for Selector {
    fn read(&self, setting: &Setting) -> Result<Subset, SettingError> {
        match text_of(setting) {
            Some(text) => parse_subset(text).map_err(|problem| SettingError::new(setting, problem.to_string())),
            None => Ok(Subset { metadata: Map(Text).read(setting)? }),
        }
    }

    fn write(&self, subset: &Subset) -> Value {
        let name = subset_name(subset);
        let is_faithful = parse_subset(&name).is_ok_and(|parsed| parsed == *subset);
        if is_faithful { Value::Text(name) } else { Map(Text).write(&subset.metadata) }
    }
}

/// A traffic split: "version=v1:90 version=v2:10" as on the command line, or a list of such targets or of tables.
struct Split;

impl Syntax<Vec<SplitTarget>> for Split {
    fn read(&self, setting: &Setting) -> Result<Vec<SplitTarget>, SettingError> {
        let Some(text) = text_of(setting) else { return List(Share).read(setting) };
        let target =
            |word: &str| Setting { offset: setting.offset, value: Value::Text(word.trim_end_matches(',').into()) };
        text.split_whitespace().map(|word| Share.read(&target(word))).collect()
    }

    fn write(&self, targets: &Vec<SplitTarget>) -> Value {
        List(Share).write(targets)
    }
}

/// One target of a split.
struct Share;

impl Syntax<SplitTarget> for Share {
    fn read(&self, setting: &Setting) -> Result<SplitTarget, SettingError> {
        let Some(text) = text_of(setting) else { return Table.read(setting) };
        let malformed = || expected(setting, "KEY=VALUE:PERCENT, such as \"version=v2:10\"");
        let (subset, percent) = text.rsplit_once(':').ok_or_else(malformed)?;
        let percent = percent.trim().trim_end_matches('%').parse().map_err(|_| malformed())?;
        let subset = Selector.read(&Setting { offset: setting.offset, value: Value::Text(subset.to_owned()) })?;
        Ok(SplitTarget { subset: Some(subset), percent })
    }

    fn write(&self, target: &SplitTarget) -> Value {
        match Optional(Selector).write(&target.subset) {
            Value::Text(subset) => Value::Text(format!("{subset}:{}", target.percent)),
            _ => Table.write(target),
        }
    }
}
