//! Tests of callers' names, limits and encryption.

use weft_cluster_base::caller::Caller;
use weft_proto::internal::v1::CallerActivity;
use weft_proto::v1::Encryption;

use super::*;

fn call(table: &mut CallerTable, name: &str) -> bool {
    let ticket = table.begin(&Caller::anonymous().over(false), Some(name));
    let is_listed = !ticket.is_omitted;
    table.finish(ticket, CallResult::Success, 700);
    is_listed
}

#[test]
fn callers_are_bounded_and_an_open_connection_stays_listed() {
    let mut clock = WindowClock::default();
    let mut table = CallerTable::default();
    let connection = table.begin(&Caller::anonymous().over(true), Some("a-pool"));
    assert!(!call(&mut table, &"x".repeat(256)));
    assert_eq!((0..NAMES_MAX).filter(|number| !call(&mut table, &format!("c{number}"))).count(), 2);
    table.drain(&clock, 0);
    assert_eq!(table.counts(clock.span(0, WINDOW_MS_MAX), true)[OTHER_NAME].successes, 3);

    for now_ms in (0..80_000).step_by(1_000) {
        clock.advance(now_ms);
        table.drain(&clock, now_ms);
    }
    assert!(call(&mut table, "new"));
    assert_eq!(table.activity().len(), NAMES_MAX);
    table.drain(&clock, 3_600_000);
    assert_eq!(Vec::from_iter(table.activity().keys()), ["a-pool", "new"]);
    assert_eq!(table.activity()["a-pool"], CallerActivity { open: 1, tls_idle_ms: Some(0), ..Default::default() });
    table.finish(connection, CallResult::Success, 700);
    assert_eq!(table.activity()["a-pool"].open, 0);
}

#[test]
fn an_anonymous_caller_is_named_after_the_instance_at_its_address() {
    let mut table = CallerTable::default();
    table.set_hosts(Arc::new(HostNames::new(&registry(Vec::new()))));
    for address in ["10.0.0.1:5000", "[::ffff:10.0.0.2]:5000", "10.0.0.9:5000"] {
        table.begin(&Caller::anonymous().at(address.parse().unwrap()), None);
    }
    let open: Vec<_> = table.activity().into_iter().map(|(name, it)| format!("{name} {}", it.open)).collect();
    assert_eq!(open, ["(anonymous) 1", "(host of shop.Cart) 2"]);
}

#[test]
fn an_edge_is_encrypted_only_if_all_its_latest_connections_are() {
    let node = |activity: CallerActivity| {
        let mut response = response(None, Vec::new());
        response.services[0].callers = [("web".to_owned(), CallCounts::default())].into();
        response.services[0].activity = [("web".to_owned(), activity)].into();
        response.services[0].served_by = vec!["cart".into()];
        response
    };
    let tls = |ms| CallerActivity { tls_idle_ms: Some(ms), ..Default::default() };
    let plain = |ms| CallerActivity { plaintext_idle_ms: Some(ms), ..Default::default() };
    let queued = CallerActivity { unknown_idle_ms: Some(0), ..Default::default() };
    for (nodes, tls_instances, expected) in [
        ([tls(0), tls(900_000)], 3, Encryption::Full),
        ([tls(0), plain(9_000)], 3, Encryption::PlaintextCaller),
        ([tls(0), plain(11_000)], 3, Encryption::Full),
        ([tls(900_000), plain(800_000)], 3, Encryption::PlaintextCaller),
        ([tls(0), tls(0)], 2, Encryption::PlaintextInstance),
        ([plain(0), plain(0)], 0, Encryption::Plaintext),
        ([tls(0), queued], 3, Encryption::Unspecified),
    ] {
        let mut state = registry(Vec::new()).to_proto();
        state.instances.iter_mut().take(tls_instances).for_each(|instance| instance.tls = true);
        let query = StatsQuery { window_ms: 10_000, details: true, ..StatsQuery::default() };
        let report = report(&State::from_proto(state).unwrap(), &query, "", merge(nodes.map(node).into()));
        assert_eq!(report.services[0].callers[0].encryption(), expected, "{nodes:?}");
        assert_eq!(report.services[0].served_by, ["cart"]);
    }

    let all = CallerActivity { open: 1, plaintext_idle_ms: Some(0), tls_idle_ms: Some(2), unknown_idle_ms: Some(3) };
    weft_fuzz::golden("control-traffic-activity", &node(all).encode_to_vec());
}
