//! Tests of the settings that Thrift sessions and the zlib transport exclude.

use weft_proto::v1::{DurableCalls, Policy, RateLimit, RetryPolicy, ThriftTransport};

use super::*;
use crate::registry::{command, thrift_threads};

const STORE: &str = "thrift:Store";

fn register(mode: &str) -> Command {
    let metadata = [("thrift-connections".into(), mode.into())].into();
    put_with(STORE, &[], InstanceRecord { home: 1, address: "h:1".into(), metadata, ..Default::default() })
}

fn configure(balance: Balance, policies: Vec<Policy>) -> Command {
    Command::ConfigureService(ConfigureService {
        service: STORE.into(),
        balance: balance.into(),
        idempotent_methods: vec![format!("{STORE}/get")],
        set_idempotent_methods: true,
        policies,
        set_policies: true,
        ..ConfigureService::default()
    })
}

#[test]
fn sessions_and_settings_that_need_pooling_are_rejected_in_either_order() {
    let retry = Policy { retry: Some(RetryPolicy { attempts_max: 3, ..Default::default() }), ..Policy::default() };
    let durable = DurableCalls { idempotency_window_ms: 60_000, ..DurableCalls::default() };
    for (settings, reason) in [
        (configure(Balance::Keyed, Vec::new()), "for each call's key"),
        (configure(Balance::Unspecified, vec![retry]), "a retry"),
        (configure(Balance::Unspecified, vec![Policy { durable: Some(durable), ..Policy::default() }]), "idempotency"),
    ] {
        let mut log = Log::bootstrapped_at(6);
        log.ok(register("session"));
        log.refused(settings.clone(), ErrorCode::FailedPrecondition, reason);
        log.ok(register("pooled"));
        log.ok(settings);
        log.refused(register("session"), ErrorCode::FailedPrecondition, reason);
    }
}

fn has_sessions(log: &Log) -> bool {
    log.0.uses_thrift_sessions(log.0.service("", STORE).expect("it is registered"))
}

#[test]
fn a_new_service_has_sessions_until_balancing_per_call_is_declared() {
    for declaration in [register("pooled"), register("shared"), configure(Balance::Keyed, Vec::new())] {
        let mut log = Log::bootstrapped_at(7);
        log.put(STORE, &[], "h:2");
        assert!(has_sessions(&log));
        log.ok(declaration);
        log.put(STORE, &[], "h:1");
        assert!(!has_sessions(&log), "a registration without a mode changes nothing");
    }
}

#[test]
fn a_setting_does_not_end_the_sessions_of_running_servers() {
    let retry = Policy { retry: Some(RetryPolicy { attempts_max: 3, ..Default::default() }), ..Policy::default() };
    for settings in [configure(Balance::Unspecified, Vec::new()), configure(Balance::RoundRobin, vec![retry])] {
        let mut log = Log::bootstrapped_at(7);
        log.put(STORE, &[], "h:2");
        log.refused(settings.clone(), ErrorCode::FailedPrecondition, "thrift-connections=pooled");
        assert!(has_sessions(&log));
        log.ok(register("pooled"));
        log.ok(settings);
    }
}

#[test]
fn a_stored_service_keeps_its_mode_and_sessions_outlast_the_instance_that_declared_them() {
    let mut log = Log::bootstrapped_at(6);
    log.put(STORE, &[], "h:2");
    log.0.level = 7;
    log.put(STORE, &[], "h:3");
    assert!(!has_sessions(&log));

    log.ok(register("session"));
    let declaring = log.ids(STORE)[0];
    log.ok(remove(declaring, 0));
    assert!(has_sessions(&log));
}

#[test]
fn balancing_per_call_outlasts_the_last_instance_until_the_service_is_reset() {
    let mut log = Log::bootstrapped_at(6);
    let remove_last = |log: &mut Log| {
        let last = log.ids(STORE)[0];
        log.ok(remove(last, 0));
    };
    log.put(STORE, &[], "h:1");
    remove_last(&mut log);
    assert!(log.0.service("", STORE).is_none(), "nodes of level 6 remove it");

    log.put(STORE, &[], "h:1");
    log.0.level = 7;
    remove_last(&mut log);
    log.put(STORE, &[], "h:2");
    assert!(!has_sessions(&log));

    remove_last(&mut log);
    log.ok(Command::ConfigureService(ConfigureService { service: STORE.into(), ..ConfigureService::default() }));
    log.put(STORE, &[], "h:3");
    assert!(has_sessions(&log));
    remove_last(&mut log);
    assert!(log.0.service("", STORE).is_none(), "the default mode keeps no service");
}

#[test]
fn the_number_of_threads_is_positive() {
    for (text, expected) in [("1", Some(1)), ("64", Some(64)), ("0", None), ("-1", None), ("many", None), ("", None)] {
        let instance =
            InstanceRecord { metadata: [("thrift-threads".into(), text.into())].into(), ..Default::default() };
        assert_eq!(thrift_threads(&instance).ok(), expected.map(Some), "{text}");
    }
    assert_eq!(thrift_threads(&InstanceRecord::default()), Ok(None));
}

#[test]
fn sessions_accept_limits() {
    let mut log = Log::bootstrapped_at(6);
    log.ok(register("session"));
    let rate_limits = vec![RateLimit { calls_per_second: 5, ..RateLimit::default() }];
    log.ok(configure(Balance::RoundRobin, vec![Policy { rate_limits, ..Policy::default() }]));
}

#[test]
fn sessions_and_zlib_wait_until_no_older_node_is_left() {
    assert_eq!(command(register("shared")).level, 2);
    assert_eq!(command(register("session")).level, 6);
    let thrift = Some(ThriftInstance { transport: ThriftTransport::FramedZlib.into(), ..ThriftInstance::default() });
    assert_eq!(command(put_with(STORE, &[], InstanceRecord { thrift, ..Default::default() })).level, 6);
}
