//! Tests of how the registry stores, merges and validates policies.

use proptest::prelude::*;
use prost::Message;
use weft_proto::v1::{
    CircuitBreaker, ConcurrencyLimit, ConfigureServiceRequest, FaultInjection, HeaderRoute, KeyOwnership, Mirror,
    OutlierDetection, Policy, RateLimit, RetryPolicy, SplitTarget, ZonePreference,
};

use super::*;
use crate::policy::parse_subset;

const CART: &str = "shop.Cart";

/// A registry with two versions of `shop.Cart`, whose method `Get` is idempotent, and an HTTP service.
fn cart() -> Log {
    let mut log = Log::bootstrapped_at(3);
    for (address, version) in [("a:1", "v1"), ("b:1", "v2")] {
        let Command::PutInstance(mut put) = put(CART, &[], address) else { unreachable!("it is a registration") };
        put.instance.get_or_insert_default().metadata.insert("version".into(), version.into());
        log.ok(Command::PutInstance(put));
    }
    log.put("http:shop", &[], "c:1");
    log.ok(idempotent(&["shop.Cart/Get"]));
    log
}

fn settings(service: &str) -> ConfigureService {
    ConfigureService { service: service.into(), ..ConfigureService::default() }
}

fn idempotent(methods: &[&str]) -> Command {
    let idempotent_methods = methods.iter().map(|method| (*method).to_owned()).collect();
    Command::ConfigureService(ConfigureService { idempotent_methods, set_idempotent_methods: true, ..settings(CART) })
}

fn replace(policies: Vec<Policy>) -> Command {
    Command::ConfigureService(ConfigureService { policies, set_policies: true, ..settings(CART) })
}

fn edit(service: &str, policy: Policy, fields: &[&str]) -> Command {
    let policy_fields = fields.iter().map(|field| (*field).to_owned()).collect();
    Command::ConfigureService(ConfigureService { policy: Some(policy), policy_fields, ..settings(service) })
}

fn on(method: &str) -> Policy {
    Policy { method: method.into(), ..Policy::default() }
}

fn split(targets: &[(&str, u32)]) -> Policy {
    let target = |(subset, percent): &(&str, u32)| SplitTarget { subset: parse_subset(subset).ok(), percent: *percent };
    Policy { split: targets.iter().map(target).collect(), ..on("") }
}

fn retry(method: &str, attempts_max: u32, hedge_after_ms: u32) -> Policy {
    Policy { retry: Some(RetryPolicy { attempts_max, hedge_after_ms, ..RetryPolicy::default() }), ..on(method) }
}

fn mirror(method: &str, subset: &str, percent: u32) -> Policy {
    Policy { mirror: Some(Mirror { subset: parse_subset(subset).ok(), percent }), ..on(method) }
}

fn routes(routes: &[(&str, &str)]) -> Policy {
    let route = |(header, value): &(&str, &str)| HeaderRoute {
        header: (*header).into(),
        value: (*value).into(),
        subset: parse_subset("version=v2").ok(),
    };
    Policy { header_routes: routes.iter().map(route).collect(), ..on("") }
}

fn abort(abort_percent: u32, expires_ms: i64) -> Policy {
    Policy { fault: Some(FaultInjection { abort_percent, expires_ms, ..FaultInjection::default() }), ..on("") }
}

fn stored(log: &Log) -> &[Policy] {
    &log.0.service("", CART).expect("the service exists").record().policies
}

#[test]
fn a_field_mask_changes_only_its_fields() {
    let mut log = cart();
    log.ok(edit(CART, retry("Get", 4, 9), &["retry.attempts_max"]));
    log.ok(edit(CART, retry("shop.Cart/Get", 7, 20), &["retry.hedge_after_ms", "circuit_breaker.open_ms"]));
    log.ok(edit(CART, split(&[("version=v1", 100)]), &["split"]));
    assert_eq!(stored(&log), [split(&[("version=v1", 100)]), retry("Get", 4, 20)]);

    log.ok(edit(CART, on("Get"), &["retry.attempts_max", "retry.hedge_after_ms"]));
    log.ok(edit(CART, on(""), &["*"]));
    assert_eq!(stored(&log), []);
    log.refused(edit(CART, on(""), &["retry.max"]), ErrorCode::InvalidArgument, "\"retry.max\" is not a field");
}

#[test]
fn bad_policies_are_rejected_with_the_field_and_the_remedy() {
    let statuses = |status: &str| Policy {
        retry: Some(RetryPolicy { statuses: vec![status.into()], ..RetryPolicy::default() }),
        ..on("")
    };
    let outliers = Some(OutlierDetection { ejection_ms: 70_000, ..OutlierDetection::default() });
    let limit = RateLimit { calls_per_second: 5, caller: "*".into() };
    let breaker = CircuitBreaker { failure_percent: 101, ..CircuitBreaker::default() };
    let mut log = cart();
    let before = log.0.service("", CART).cloned();
    for (service, policy, message) in [
        (CART, split(&[("version=v1", 80), ("version=v2", 10)]), "split: the percentages add up to 90: change"),
        (CART, split(&[("version=v1", u32::MAX), ("version=v2", 101)]), "add up to 4294967396"),
        (CART, split(&[("version=v1", 50), ("version=v1", 50)]), "listed twice"),
        (CART, split(&[("", 100)]), "split.subset: the subset selects no metadata"),
        (CART, retry("Add", 3, 0), "retry of \"Add\": Add is not marked idempotent"),
        (CART, retry("Add", 0, 5), "retry.hedge_after_ms of \"Add\""),
        (CART, retry("Get", 1, 5), "set attempts_max to 2 or more"),
        (CART, retry("Get", 11, 0), "11 is out of range: use 0 to 10"),
        ("http:shop", retry("POST /cart", 3, 0), "--add-idempotent http:shop/POST"),
        (CART, statuses("BROKEN"), "retry.statuses: "),
        (CART, statuses("503"), "another protocol"),
        (CART, mirror("Add", "version=v2", 10), "--add-idempotent shop.Cart/Add"),
        (CART, mirror("", "version=v2", 0), "mirror.percent: 0 is out of range"),
        (CART, routes(&[("X-Canary", "")]), "lower-case"),
        (CART, routes(&[("weft-principal", "")]), "reserved"),
        (CART, routes(&[("x", "a\n")]), "control characters"),
        (CART, routes(&[("x", ""), ("x", "a")]), "put the exact value first"),
        (CART, abort(0, 9_000), "affects no call"),
        (CART, abort(5, 0), "fault.expires_ms"),
        (CART, abort(5, 4_000), "fault.expires_ms"),
        (CART, abort(5, i64::MAX), "within the next 7 days"),
        (CART, on("/cart"), "not an HTTP service"),
        (CART, on("shop.Order/Get"), "names another service"),
        ("http:shop", on("cart"), "matches no request"),
        (CART, Policy { timeout_ms: 5, ..on("") }, "the service's own timeout"),
        (CART, Policy { outlier_detection: outliers, ..on("Get") }, "omit the method"),
        (CART, Policy { outlier_detection: outliers, ..on("") }, "exceeds ejection_ms_max"),
        (CART, Policy { rate_limits: vec![limit.clone(), limit], ..on("") }, "two limits"),
        (CART, Policy { circuit_breaker: Some(breaker), ..on("") }, "circuit_breaker.failure_percent"),
        (CART, Policy { concurrency: Some(ConcurrencyLimit { concurrent_max: 0, pending_max: 1 }), ..on("") }, "use 1"),
        (
            CART,
            Policy { ownership: Some(KeyOwnership { serial: true, ..KeyOwnership::default() }), ..on("") },
            "--balance owned",
        ),
    ] {
        log.refused(edit(service, policy, &["*"]), ErrorCode::InvalidArgument, message);
    }
    assert_eq!(log.0.service("", CART).cloned(), before);
}

#[test]
fn a_method_stays_idempotent_while_a_policy_repeats_its_calls() {
    let mut log = cart();
    log.ok(edit(CART, retry("Add", 1, 0), &["retry"]));
    log.ok(edit("http:shop", retry("/cart", 3, 5), &["retry"]));
    log.ok(edit(CART, retry("", 3, 0), &["retry"]));
    log.refused(idempotent(&[]), ErrorCode::InvalidArgument, "no method of shop.Cart is marked idempotent");
}

#[test]
fn only_changed_settings_need_instances_in_their_subsets() {
    let mut log = cart();
    let typo = split(&[("version=v1", 90), ("version=v3", 10)]);
    let hint = "split: subset \"version=v3\" has no instances (instances have \"version=v1\", \"version=v2\")";
    log.refused(edit(CART, typo.clone(), &["split"]), ErrorCode::FailedPrecondition, hint);
    log.ok(edit(CART, split(&[("version=v1", 100), ("version=v3", 0)]), &["split"]));

    let replace = ConfigureService { policies: vec![typo], set_policies: true, create: true, ..settings(CART) };
    log.refused(Command::ConfigureService(replace.clone()), ErrorCode::FailedPrecondition, "no instances");
    log.ok(Command::ConfigureService(ConfigureService { allow_empty_subsets: true, ..replace }));
    log.ok(edit(CART, routes(&[("x-canary", "")]), &["header_routes"]));

    let first = log.ids(CART)[0];
    log.ok(Command::RemoveInstance(RemoveInstance { id: first, ..RemoveInstance::default() }));
    log.refused(edit(CART, mirror("", "version=v2", 5), &["mirror"]), ErrorCode::FailedPrecondition, "all instances");
}

#[test]
fn a_former_mirror_gets_real_calls_only_if_a_split_names_it() {
    let mut log = cart();
    log.0.level = 7;
    let shadowing = edit(CART, mirror("", "version=v2", 5), &["mirror"]);
    log.ok(shadowing.clone());
    log.refused(replace(Vec::new()), ErrorCode::FailedPrecondition, "would receive real calls");
    let for_one_method = Policy { method: "Get".into(), ..split(&[("version=v1", 100)]) };
    log.refused(replace(vec![for_one_method]), ErrorCode::FailedPrecondition, "would receive real calls");

    let forced = ConfigureService { set_policies: true, allow_empty_subsets: true, ..settings(CART) };
    for change in [
        replace(vec![split(&[("version=v1", 100)])]),
        replace(vec![split(&[("version=v1", 90), ("version=v2", 10)])]),
        Command::ConfigureService(forced),
    ] {
        log.ok(change);
        log.ok(shadowing.clone());
    }
}

#[test]
fn a_service_can_be_configured_before_its_first_instance() {
    let mut log = cart();
    let create = |service: &str, grpc_services: &[&str]| {
        Command::ConfigureService(ConfigureService {
            grpc_services: grpc_services.iter().map(|name| (*name).to_owned()).collect(),
            policies: vec![split(&[("version=v9", 100)])],
            set_policies: true,
            create: true,
            ..settings(service)
        })
    };
    for (service, names, called_as) in [
        ("orders", &["shop.Orders"][..], "shop.Orders"),
        ("thrift:Cart", &[], "thrift:Cart"),
        ("http:a", &[], "http://*/a"),
    ] {
        log.ok(create(service, names));
        assert_eq!(log.0.service_of_grpc("", called_as).map(|it| it.record().name.as_str()), Some(service));
        log.ok(Command::ConfigureService(ConfigureService { set_policies: true, create: true, ..settings(service) }));
        assert!(log.0.service_of_grpc("", called_as).is_some(), "it is retained without settings");
        log.ok(Command::ConfigureService(settings(service)));
        assert!(log.0.service_of_grpc("", called_as).is_none());
    }
    log.refused(create("alias", &[CART]), ErrorCode::FailedPrecondition, "belongs to service");
    log.refused(create("thrift:Cart", &["shop.Other"]), ErrorCode::InvalidArgument, "grpc_services");
    log.refused(create("thrift:Weft", &[]), ErrorCode::InvalidArgument, "reserved");
}

#[test]
fn ownership_excludes_other_ways_to_select_an_instance() {
    let mut log = cart();
    let balance =
        |balance: Balance| Command::ConfigureService(ConfigureService { balance: balance.into(), ..settings(CART) });
    log.ok(edit(CART, Policy { zone_preference: Some(ZonePreference::default()), ..on("") }, &["zone_preference"]));
    log.refused(balance(Balance::Owned), ErrorCode::InvalidArgument, "zone_preference: with owned");
    log.ok(edit(CART, on(""), &["*"]));
    log.ok(balance(Balance::Owned));
    log.ok(edit(
        CART,
        Policy { ownership: Some(KeyOwnership { serial: true, slots: 8, drain_timeout_ms: 0 }), ..on("") },
        &["ownership"],
    ));
    log.ok(balance(Balance::Keyed));
    assert_eq!(stored(&log), []);
}

#[test]
fn an_expired_fault_is_dropped_by_the_next_change() {
    let mut log = cart();
    log.ok(edit(CART, abort(5, 6_000), &["fault"]));
    log.2 = 6_000;
    log.ok(idempotent(&[]));
    assert_eq!(stored(&log), []);
}

#[test]
fn policies_are_limited_and_need_feature_level_3() {
    let timeout = |method: &str| Policy { timeout_ms: 1, ..on(method) };
    let mut log = cart();
    let many = (0..65).map(|number| timeout(&format!("M{number}"))).collect();
    log.refused(replace(many), ErrorCode::TooLarge, "65 policies: use at most 64");
    log.refused(replace(vec![routes(&[("x", &"v".repeat(40_000))])]), ErrorCode::TooLarge, "bytes of policies");
    log.refused(replace(vec![timeout("Get"), timeout("shop.Cart/Get")]), ErrorCode::InvalidArgument, "two policies");

    let mut old = Log::bootstrapped_at(2);
    old.put(CART, &[], "a:1");
    let owned = ConfigureService { balance: Balance::Owned.into(), ..settings(CART) };
    let create = ConfigureService { create: true, ..settings(CART) };
    let named = ConfigureService { grpc_services: vec!["shop.Orders".into()], ..settings(CART) };
    let commands = [owned, create, named].map(Command::ConfigureService);
    for command in commands.into_iter().chain([replace(Vec::new()), edit(CART, on(""), &["split"])]) {
        old.refused(command, ErrorCode::FeatureLevel, "needs feature level 3");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// The client-side check and the registry agree on any sequence of changes.
    #[test]
    fn the_check_without_a_cluster_predicts_the_registry(
        changes in prop::collection::vec((0..4_usize, 0..4_usize, 0..3_u32, 0..2_u32), 1..6),
    ) {
        let mut log = cart();
        for (method, field, attempts_max, hedge_after_ms) in changes {
            let request = ConfigureServiceRequest {
                service: CART.into(),
                policy: Some(retry(["", "Get", "shop.Cart/Get", "Add"][method], attempts_max, hedge_after_ms)),
                policy_fields: vec![["*", "retry.attempts_max", "retry.hedge_after_ms", "split"][field].into()],
                ..ConfigureServiceRequest::default()
            };
            let current = weft_proto::v1::Service {
                name: CART.into(),
                grpc_services: vec![CART.into()],
                idempotent_methods: vec!["shop.Cart/Get".into()],
                policies: stored(&log).to_vec(),
                ..Default::default()
            };
            let predicted = check_service_settings(&request, Some(&current));
            let outcome = match log.run(Command::ConfigureService(configure_command(request))) {
                Outcome::Error(error) => Err(error),
                _ => Ok(stored(&log).to_vec()),
            };
            prop_assert_eq!(outcome, predicted);
        }
    }
}

#[test]
fn only_new_and_changed_splits_get_the_fallback() {
    let mut log = cart();
    let canary = |percent| split(&[("version=v1", 100 - percent), ("version=v2", percent)]);
    let strict = Policy { split_fallback: Some(false), ..canary(30) };
    let drain = Policy { ownership: Some(KeyOwnership { drain_timeout_ms: 1, ..KeyOwnership::default() }), ..on("") };
    log.ok(edit(CART, canary(10), &["split"]));
    for command in [replace(vec![strict.clone()]), replace(vec![drain]), edit(CART, on(""), &["split_fallback"])] {
        log.refused(command, ErrorCode::FeatureLevel, "needs feature level 4");
    }

    log.0.level = 4;
    for (command, expected) in [
        (idempotent(&["shop.Cart/*"]), None),
        (replace(vec![canary(10)]), None),
        (edit(CART, canary(20), &["split"]), Some(true)),
        (edit(CART, strict, &["split", "split_fallback"]), Some(false)),
        (edit(CART, canary(40), &["split"]), Some(false)),
        (replace(vec![canary(40)]), Some(true)),
    ] {
        log.ok(command);
        assert_eq!(stored(&log)[0].split_fallback, expected);
    }
    log.ok(edit(CART, on(""), &["split"]));
    assert_eq!(stored(&log), []);
}

#[test]
fn the_topics_of_durable_calls_follow_the_longest_window() {
    let window = |method: &str, idempotency_window_ms| Policy {
        durable: Some(weft_proto::v1::DurableCalls { idempotency_window_ms, ..Default::default() }),
        ..on(method)
    };
    let age_ms = |log: &Log, topic| log.0.topic("", topic).map(|topic| topic.retention.unwrap_or_default().age_ms());
    let keys = "_weft.calls.grpc.shop.Cart";
    let delete =
        || Command::DeleteTopic(weft_proto::internal::v1::DeleteTopic { name: keys.into(), ..Default::default() });
    let mut log = cart();
    log.refused(replace(vec![window("", 60_000)]), ErrorCode::FeatureLevel, "needs feature level 4");
    log.0.level = 4;
    log.refused(replace(vec![window("", 999)]), ErrorCode::InvalidArgument, "durable.idempotency_window_ms");
    assert_eq!(age_ms(&log, keys), None);

    log.ok(replace(vec![window("", 60_000)]));
    assert_eq!([keys, "_weft.queue.grpc.shop.Cart"].map(|topic| age_ms(&log, topic)), [Some(120_000); 2]);
    assert_eq!(log.0.call_queues().map(|(_, service)| &*service.record().name).collect::<Vec<_>>(), [CART]);
    log.ok(edit(CART, window("Get", 90_000), &["durable"]));
    assert_eq!(age_ms(&log, keys), Some(180_000));
    log.refused(delete(), ErrorCode::FailedPrecondition, "stores the durable calls");
    log.ok(replace(Vec::new()));
    log.ok(delete());
    assert_eq!(window("", 7).encode_to_vec(), [0x7a, 2, 8, 7]);
}

#[test]
fn only_new_windows_keep_queued_calls_for_a_week() {
    let window = |method: &str, idempotency_window_ms| {
        let durable = weft_proto::v1::DurableCalls { idempotency_window_ms, ..Default::default() };
        Policy { durable: Some(durable), ..on(method) }
    };
    let mut log = cart();
    log.0.level = 6;
    log.ok(replace(vec![window("", 60_000)]));

    log.0.level = 7;
    log.ok(replace(vec![window("", 9_000), window("Get", 9_000)]));
    let policies = stored(&log);
    let ttls: Vec<u32> = policies.iter().flat_map(|it| &it.durable).map(crate::registry::queue_ttl_ms).collect();
    assert_eq!(ttls, [9_000, 604_800_000]);
    log.ok(edit(CART, window("Get", 0), &["durable.idempotency_window_ms"]));
    assert_eq!(stored(&log).len(), 1);
}

#[test]
fn only_new_windows_get_the_default_statuses_of_calls_that_did_not_run() {
    let window = |method: &str, idempotency_window_ms, statuses: &[&str]| {
        let not_run_statuses = statuses.iter().map(|status| (*status).to_owned()).collect();
        let durable = weft_proto::v1::DurableCalls { idempotency_window_ms, not_run_statuses, ..Default::default() };
        Policy { durable: Some(durable), ..on(method) }
    };
    let mut log = cart();
    log.0.level = 4;
    log.ok(replace(vec![window("", 60_000, &[])]));
    log.refused(replace(vec![window("", 60_000, &["none"])]), ErrorCode::FeatureLevel, "needs feature level 5");

    log.0.level = 5;
    log.ok(replace(vec![window("", 9_000, &[]), window("Get", 9_000, &[])]));
    let default = ["UNAUTHENTICATED", "RESOURCE_EXHAUSTED+retry-after", "UNAVAILABLE+retry-after"];
    assert_eq!(stored(&log), [window("", 9_000, &[]), window("Get", 9_000, &default)]);
    log.ok(edit(CART, window("Get", 0, &[]), &["durable.idempotency_window_ms"]));
    assert_eq!(stored(&log), [window("", 9_000, &[])]);
    for wrong in [&["503"][..], &["OK"], &["none", "ABORTED"], &["ABORTED+soon"]] {
        log.refused(replace(vec![window("", 9_000, wrong)]), ErrorCode::InvalidArgument, "durable.not_run_statuses");
    }
}

#[test]
fn fallback_and_drain_timeout_keep_their_bytes() {
    let ownership = Some(KeyOwnership { drain_timeout_ms: 7, ..KeyOwnership::default() });
    let policy = Policy { split_fallback: Some(false), ownership, ..Policy::default() };
    weft_fuzz::golden("registry-policies-level-4", &policy.encode_to_vec());
}

#[test]
fn policies_keep_their_bytes() {
    let policy = Policy {
        aliases: Vec::new(),
        public: false,
        external: false,
        method: "Get".into(),
        outlier_detection: Some(OutlierDetection {
            disabled: true,
            consecutive_failures: 1,
            ejection_ms: 2,
            ejection_ms_max: 3,
            ejected_percent_max: 4,
        }),
        retry: Some(RetryPolicy {
            attempts_max: 5,
            statuses: vec!["503".into()],
            attempt_timeout_ms: 6,
            backoff_ms: 7,
            hedge_after_ms: 8,
        }),
        timeout_ms: 9,
        concurrency: Some(ConcurrencyLimit { concurrent_max: 10, pending_max: 11 }),
        circuit_breaker: Some(CircuitBreaker { failure_percent: 12, calls_min: 13, open_ms: 14 }),
        rate_limits: vec![RateLimit { calls_per_second: 15, caller: "*".into() }],
        split: split(&[("a=b", 16)]).split,
        header_routes: routes(&[("x", "y")]).header_routes,
        mirror: mirror("", "c=d", 17).mirror,
        fault: Some(FaultInjection { delay_ms: 18, delay_percent: 19, abort_percent: 20, expires_ms: 21 }),
        zone_preference: Some(ZonePreference { available_percent_min: 22 }),
        ownership: Some(KeyOwnership { serial: true, slots: 23, drain_timeout_ms: 0 }),
        split_fallback: None,
        durable: None,
    };
    let command = ConfigureService {
        balance: Balance::Owned.into(),
        policies: vec![on("A")],
        set_policies: true,
        policy: Some(on("B")),
        policy_fields: vec!["split".into()],
        create: true,
        allow_empty_subsets: true,
        grpc_services: vec![CART.into()],
        ..ConfigureService::default()
    };
    let record = ServiceRecord { policies: vec![policy], retained: true, ..ServiceRecord::default() };
    weft_fuzz::golden("registry-policies", &[command.encode_to_vec(), record.encode_to_vec()].concat());
}
