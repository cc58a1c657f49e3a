//! Services with random policies, whose subsets have no instances.

use anyhow::Result;
use weft_sdk::{
    Balance, CircuitBreaker, Client, ConcurrencyLimit, ConfigureServiceRequest, FaultInjection, HeaderRoute,
    KeyOwnership, Mirror, OutlierDetection, Policy, RateLimit, RetryPolicy, SplitTarget, Subset, ZonePreference,
};

use super::{Dice, now_ms};

/// Creates an alias with every section of a policy, an owned Thrift service, and an HTTP service that has only routes.
pub(super) async fn create(client: &Client, dice: &mut Dice) -> Result<()> {
    let services = client.services();
    let create =
        |service: &str| ConfigureServiceRequest { service: service.into(), create: true, ..Default::default() };
    let alias = ConfigureServiceRequest {
        grpc_services: vec!["shop.Orders".into(), "shop.Returns".into()],
        idempotent_methods: vec!["shop.Orders/Get".into()],
        set_idempotent_methods: true,
        policies: vec![Policy { split_fallback: Some(dice.flip()), ..service_policy(dice) }, method_policy(dice)],
        set_policies: true,
        ..create("orders")
    };
    services.update(alias).await?;
    services.update(ConfigureServiceRequest { balance: Balance::Owned.into(), ..create("thrift:Counter") }).await?;
    let drain_timeout_ms = dice.within(1..90_000);
    let ownership = Some(KeyOwnership { serial: dice.flip(), slots: dice.within(1..64), drain_timeout_ms });
    services.set_policy("thrift:Counter", Policy { ownership, ..Policy::default() }, &["ownership"]).await?;
    let routes = vec!["http://planned.example".into()];
    services.update(ConfigureServiceRequest { routes, set_routes: true, ..create("http:planned") }).await?;
    services.set_policy("http:planned", Policy { public: true, ..Policy::default() }, &["public"]).await?;
    let policies = vec![Policy { aliases: vec!["db:5432".into()], external: dice.flip(), ..Policy::default() }];
    services.update(ConfigureServiceRequest { policies, set_policies: true, ..create("tcp:db") }).await?;
    Ok(())
}

fn version(value: &str) -> Option<Subset> {
    Some(Subset { metadata: [("version".to_owned(), value.to_owned())].into() })
}

fn service_policy(dice: &mut Dice) -> Policy {
    let canary = dice.within(0..100);
    let target = |name: &str, percent: u32| SplitTarget { subset: version(name), percent };
    Policy {
        outlier_detection: Some(OutlierDetection {
            disabled: dice.flip(),
            consecutive_failures: dice.within(1..9),
            ejection_ms: 500,
            ejection_ms_max: 9_000,
            ejected_percent_max: dice.within(0..100),
        }),
        concurrency: Some(ConcurrencyLimit { concurrent_max: dice.within(1..99), pending_max: dice.within(0..99) }),
        rate_limits: vec![RateLimit {
            calls_per_second: dice.within(1..999),
            caller: dice.pick(&["*", "alice"]).into(),
        }],
        split: vec![target("v1", 100 - canary), target("v2", canary)],
        header_routes: vec![HeaderRoute { header: "x-canary".into(), value: "yes".into(), subset: version("v2") }],
        zone_preference: Some(ZonePreference { available_percent_min: dice.maybe(1..100).unwrap_or(0) }),
        ..Policy::default()
    }
}

fn method_policy(dice: &mut Dice) -> Policy {
    let breaker = CircuitBreaker { failure_percent: 30, calls_min: 7, open_ms: 900 };
    Policy {
        method: "shop.Orders/Get".into(),
        retry: Some(RetryPolicy {
            attempts_max: dice.within(2..9),
            statuses: vec!["ABORTED".into()],
            attempt_timeout_ms: 300,
            backoff_ms: 10,
            hedge_after_ms: dice.within(0..99),
        }),
        timeout_ms: dice.within(1..9_000),
        circuit_breaker: Some(if dice.flip() { breaker } else { CircuitBreaker::default() }),
        mirror: Some(Mirror { subset: version("v3"), percent: dice.within(1..100) }),
        fault: Some(FaultInjection {
            delay_ms: 5,
            delay_percent: 6,
            abort_percent: 7,
            expires_ms: now_ms() + 86_400_000,
        }),
        ..Policy::default()
    }
}
