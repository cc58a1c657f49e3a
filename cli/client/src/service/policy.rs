//! Converts policy flags into a request, and prints policies.

use prost_reflect::{DescriptorPool, DynamicMessage, SerializeOptions};
use serde_json::Value;
use weft_cli_base::args::{PolicyFlags, PolicySection, Switch};
use weft_cli_base::failure::Failure;
use weft_cluster_routing::route::describe_policy;
use weft_sdk::{
    CircuitBreaker, ConcurrencyLimit, ConfigureServiceRequest, DurableCalls, KeyOwnership, OutlierDetection, Policy,
    RetryPolicy, ZonePreference,
};

/// Adds the changes that the flags ask for to a request. With `--method`, the request's timeout moves to that method.
pub(super) fn add_changes(request: &mut ConfigureServiceRequest, flags: PolicyFlags) -> Result<(), Failure> {
    let method = flags.method.clone().unwrap_or_default();
    let mut fields: Vec<&str> = Vec::new();
    for section in &flags.clear {
        if method.is_empty() && matches!(section, PolicySection::Timeout | PolicySection::All) {
            request.timeout_ms.get_or_insert(0);
            request.set_policies |= *section == PolicySection::All;
        } else {
            fields.push(section_field(*section));
        }
    }
    let timeout_ms = request.timeout_ms.take_if(|_| !method.is_empty());
    let given = [
        ("timeout_ms", timeout_ms.is_some()),
        ("retry.attempts_max", flags.attempts.is_some()),
        ("retry.statuses", !flags.retry_on.is_empty()),
        ("retry.attempt_timeout_ms", flags.attempt_timeout.is_some()),
        ("retry.backoff_ms", flags.retry_backoff.is_some()),
        ("retry.hedge_after_ms", flags.hedge_after.is_some()),
        ("outlier_detection.disabled", flags.ejection.is_some()),
        ("outlier_detection.consecutive_failures", flags.eject_after.is_some()),
        ("outlier_detection.ejection_ms", flags.ejection_time.is_some()),
        ("outlier_detection.ejection_ms_max", flags.ejection_time_max.is_some()),
        ("outlier_detection.ejected_percent_max", flags.ejected_percent_max.is_some()),
        ("concurrency.concurrent_max", flags.max_concurrent.is_some()),
        ("concurrency.pending_max", flags.max_pending.is_some()),
        ("circuit_breaker", flags.circuit_breaker),
        ("circuit_breaker.failure_percent", flags.breaker_failure_percent.is_some()),
        ("circuit_breaker.calls_min", flags.breaker_calls_min.is_some()),
        ("circuit_breaker.open_ms", flags.breaker_open.is_some()),
        ("rate_limits", !flags.rate_limits.is_empty()),
        ("zone_preference", flags.prefer_zone || flags.zone_available_percent.is_some()),
        ("aliases", !flags.aliases.is_empty()),
        ("public", flags.public.is_some()),
        ("external", flags.external.is_some()),
        ("ownership.serial", flags.serial.is_some()),
        ("ownership.slots", flags.slots.is_some()),
        ("ownership.drain_timeout_ms", flags.drain_timeout.is_some()),
        ("durable.idempotency_window_ms", flags.idempotency_window.is_some()),
        ("durable.keys_max", flags.idempotency_keys_max.is_some()),
        ("durable.caller_headers", !flags.caller_headers.is_empty()),
        ("durable.caller_cookie", flags.caller_cookie.is_some()),
        ("durable.caller_claim", flags.caller_claim.is_some()),
        ("durable.not_run_statuses", !flags.not_run_on.is_empty()),
        ("durable.queue_disabled", flags.queue.is_some()),
        ("durable.queue_ttl_ms", flags.queue_ttl.is_some()),
        // The other settings of the section cannot stay without a window.
        ("durable", flags.idempotency_window == Some(0)),
    ];
    let given: Vec<&str> = given.into_iter().filter(|(_, is_given)| *is_given).map(|(field, _)| field).collect();
    fields.extend(&given);
    if fields.is_empty() {
        let message =
            "--method has no effect alone: add a timeout, retry, overload, zone or idempotency flag, or --clear";
        return if method.is_empty() { Ok(()) } else { Err(Failure::invalid(message)) };
    }

    let mut policy = Policy { method, timeout_ms: timeout_ms.unwrap_or_default(), ..sections(flags) };
    // These two are enabled by their presence. The others mean nothing while they are empty.
    let is_given = |section: &str| given.iter().any(|field| field.starts_with(section));
    policy.circuit_breaker.take_if(|_| !is_given("circuit_breaker"));
    policy.zone_preference.take_if(|_| !is_given("zone_preference"));
    policy.durable.take_if(|_| !is_given("durable"));
    request.policy = Some(policy);
    request.policy_fields = fields.into_iter().map(str::to_owned).collect();
    Ok(())
}

/// Returns a policy with every section that has flags, and 0 for the flags that are not given.
fn sections(flags: PolicyFlags) -> Policy {
    Policy {
        retry: Some(RetryPolicy {
            attempts_max: flags.attempts.unwrap_or_default(),
            statuses: flags.retry_on.into_iter().filter(|status| !status.is_empty()).collect(),
            attempt_timeout_ms: flags.attempt_timeout.unwrap_or_default(),
            backoff_ms: flags.retry_backoff.unwrap_or_default(),
            hedge_after_ms: flags.hedge_after.unwrap_or_default(),
        }),
        outlier_detection: Some(OutlierDetection {
            disabled: flags.ejection == Some(Switch::Off),
            consecutive_failures: flags.eject_after.unwrap_or_default(),
            ejection_ms: flags.ejection_time.unwrap_or_default(),
            ejection_ms_max: flags.ejection_time_max.unwrap_or_default(),
            ejected_percent_max: flags.ejected_percent_max.unwrap_or_default(),
        }),
        concurrency: Some(ConcurrencyLimit {
            concurrent_max: flags.max_concurrent.unwrap_or_default(),
            pending_max: flags.max_pending.unwrap_or_default(),
        }),
        circuit_breaker: Some(CircuitBreaker {
            failure_percent: flags.breaker_failure_percent.unwrap_or_default(),
            calls_min: flags.breaker_calls_min.unwrap_or_default(),
            open_ms: flags.breaker_open.unwrap_or_default(),
        }),
        rate_limits: flags.rate_limits,
        aliases: flags
            .aliases
            .iter()
            .filter(|alias| !alias.is_empty())
            .map(|alias| alias.trim().to_lowercase())
            .collect(),
        public: flags.public == Some(Switch::On),
        external: flags.external == Some(Switch::On),
        zone_preference: Some(ZonePreference {
            available_percent_min: flags.zone_available_percent.unwrap_or_default(),
        }),
        ownership: Some(KeyOwnership {
            serial: flags.serial.unwrap_or_default(),
            slots: flags.slots.unwrap_or_default(),
            drain_timeout_ms: flags.drain_timeout.unwrap_or_default(),
        }),
        durable: Some(DurableCalls {
            idempotency_window_ms: flags.idempotency_window.unwrap_or_default(),
            queue_ttl_ms: flags.queue_ttl.unwrap_or_default(),
            queue_disabled: flags.queue == Some(Switch::Off),
            keys_max: flags.idempotency_keys_max.unwrap_or_default(),
            caller_cookie: flags.caller_cookie.unwrap_or_default(),
            caller_claim: flags.caller_claim.unwrap_or_default(),
            not_run_statuses: flags.not_run_on.into_iter().filter(|status| !status.is_empty()).collect(),
            caller_headers: flags
                .caller_headers
                .iter()
                .filter(|it| !it.is_empty())
                .map(|it| it.to_lowercase())
                .collect(),
        }),
        ..Policy::default()
    }
}

fn section_field(section: PolicySection) -> &'static str {
    match section {
        PolicySection::Retry => "retry",
        PolicySection::Ejection => "outlier_detection",
        PolicySection::Timeout => "timeout_ms",
        PolicySection::Concurrency => "concurrency",
        PolicySection::CircuitBreaker => "circuit_breaker",
        PolicySection::RateLimits => "rate_limits",
        PolicySection::Split => "split",
        PolicySection::HeaderRoutes => "header_routes",
        PolicySection::Mirror => "mirror",
        PolicySection::Fault => "fault",
        PolicySection::Zone => "zone_preference",
        PolicySection::Ownership => "ownership",
        PolicySection::Durable => "durable",
        PolicySection::All => "*",
    }
}

/// Returns one line for each section of each policy.
pub(super) fn lines(policies: &[Policy]) -> Vec<String> {
    let now_ms = jiff::Timestamp::now().as_millisecond();
    let mut lines = Vec::new();
    for policy in policies {
        let scope = if policy.method.is_empty() { String::new() } else { format!(" for {}", policy.method) };
        lines
            .extend(describe_policy(policy, now_ms).into_iter().map(|(label, text)| format!("{label}{scope}: {text}")));
    }
    lines
}

/// Returns policies as JSON, with the field names of policies.proto. Fields that have their defaults are omitted.
pub(super) fn to_json(policies: &[Policy]) -> Value {
    static POOL: std::sync::LazyLock<DescriptorPool> = std::sync::LazyLock::new(|| {
        DescriptorPool::decode(weft_proto::v1::DESCRIPTORS).expect("the built-in descriptors are valid")
    });
    let options = SerializeOptions::new().use_proto_field_name(true).stringify_64_bit_integers(false);
    let to_json = |policy: &Policy| {
        let mut message = DynamicMessage::new(POOL.get_message_by_name("weft.v1.Policy").expect("the API defines it"));
        message.transcode_from(policy).expect("the descriptor matches the type");
        message.serialize_with_options(serde_json::value::Serializer, &options).expect("a policy has a JSON form")
    };
    policies.iter().map(to_json).collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::json;
    use weft_cluster_registry::registry::check_service_settings;
    use weft_sdk::Balance;
    use weft_sdk::Service;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: PolicyFlags,
    }

    /// Applies each line of flags to a service whose methods are idempotent, and returns its policies.
    fn policies(balance: Balance, lines: &[&str]) -> Value {
        let mut service = Service {
            name: "a.B".into(),
            grpc_services: vec!["a.B".into()],
            idempotent_methods: vec!["a.B/*".into()],
            balance: balance.into(),
            ..Service::default()
        };
        for line in lines {
            let flags = Line::parse_from(std::iter::once("weft").chain(line.split(' '))).flags;
            let mut request = ConfigureServiceRequest::default();
            add_changes(&mut request, flags).expect("valid flags");
            service.policies = check_service_settings(&request, Some(&service)).expect("valid settings");
        }
        to_json(&service.policies)
    }

    #[test]
    fn every_flag_sets_its_field_and_keeps_the_others() {
        let lines = [
            "--attempts 4 --retry-on ABORTED,INTERNAL --attempt-timeout 1s --retry-backoff 5ms",
            "--hedge-after 9ms --ejection off --eject-after 2 --ejection-time 3s --ejection-time-max 4s",
            "--ejected-percent-max 30% --max-concurrent 7 --breaker-failure-percent 60 --zone-available-percent 40",
            "--max-pending 8 --breaker-calls-min 11 --breaker-open 2s --rate-limit 100/s --rate-limit *=5",
            "--method Get --circuit-breaker --prefer-zone",
        ];
        let service = json!({
            "retry": {
                "attempts_max": 4, "statuses": ["ABORTED", "INTERNAL"], "attempt_timeout_ms": 1_000, "backoff_ms": 5,
                "hedge_after_ms": 9,
            },
            "outlier_detection": {
                "disabled": true, "consecutive_failures": 2, "ejection_ms": 3_000, "ejection_ms_max": 4_000,
                "ejected_percent_max": 30,
            },
            "concurrency": {"concurrent_max": 7, "pending_max": 8},
            "circuit_breaker": {"failure_percent": 60, "calls_min": 11, "open_ms": 2_000},
            "rate_limits": [{"calls_per_second": 100}, {"calls_per_second": 5, "caller": "*"}],
            "zone_preference": {"available_percent_min": 40},
        });
        let method = json!({"method": "Get", "circuit_breaker": {}, "zone_preference": {}});
        assert_eq!(policies(Balance::Random, &lines), json!([service, method]));

        let clear = "--clear retry,ejection,concurrency,circuit-breaker,rate-limits,zone";
        assert_eq!(policies(Balance::Random, &[&lines[..], &[clear]].concat()), json!([method]));
        assert_eq!(policies(Balance::Random, &[&lines[..], &["--method Get --clear all"]].concat()), json!([service]));
        assert_eq!(policies(Balance::Random, &[&lines[..], &["--clear all"]].concat()), json!([]));
        let owned = policies(Balance::Owned, &["--serial --slots 8", "--serial=false --drain-timeout 1m"]);
        assert_eq!(owned, json!([{"ownership": {"slots": 8, "drain_timeout_ms": 60_000}}]));

        let lines =
            ["--idempotency-window 1m --queue off", "--idempotency-keys-max 9 --caller-header X-User --queue-ttl 2s"];
        let durable = json!({
            "idempotency_window_ms": 60_000, "queue_ttl_ms": 2_000, "queue_disabled": true, "keys_max": 9,
            "caller_headers": ["x-user"],
        });
        assert_eq!(policies(Balance::Random, &lines), json!([{"durable": durable}]));
        for off in ["--idempotency-window 0s", "--clear durable"] {
            assert_eq!(policies(Balance::Random, &[&lines[..], &[off]].concat()), json!([]));
        }
    }
}
