//! Tests of denied calls and of bypasses.

use weft_cluster_base::caller::{Caller, Credential};
use weft_proto::v1::Bypass;

use super::*;

fn query() -> StatsQuery {
    StatsQuery { namespace: "*".into(), service: String::new(), window_ms: 60_000, details: true }
}

fn bypass(workload: &str, peer: &str, service: &str) -> Bypass {
    Bypass {
        namespace: "default".into(),
        workload: workload.into(),
        inbound: !service.is_empty(),
        peer: peer.into(),
        port: 80,
        service: service.into(),
        connections: 1,
        ..Bypass::default()
    }
}

#[test]
fn a_denial_fails_its_caller_and_is_a_warning() {
    let clock = WindowClock::default();
    let mut callers = CallerTable::default();
    callers.deny(&Caller::authenticated("web", Credential::Certificate));
    callers.drain(&clock, 0);
    assert_eq!(callers.activity()["web"].open, 0);
    let mut response = response(counts(5, 0), Vec::new());
    response.services[0].callers = callers.counts(clock.span(0, 60_000), true);

    let report = report(&registry(Vec::new()), &query(), "", merge(vec![response.clone(), response]));
    let stats = report.services[0].callers[0].stats.unwrap();
    assert_eq!((stats.failures, stats.denials, stats.success_rate), (2, 2, Some(0.0)));
    let findings = check_edges(&report);
    assert_eq!((findings.len(), findings[0].verdict), (1, Verdict::Warn));
    assert_eq!(findings[0].message, "shop.Cart: 2 of 2 calls from web were denied in the last 60 s");
    assert!(findings[0].remedy.contains("weft grant add ROLE web"));
}

#[test]
fn bypasses_are_merged_and_named_and_only_recent_ones_to_served_ports_are_warnings() {
    let mut table = BypassTable::default();
    table.record(0, bypass("cart", "::ffff:10.0.0.2", SERVICE));
    table.record(0, bypass("cart", "192.0.2.1", ""));
    let report_at = |times_ms: [u64; 2]| {
        let responses = times_ms.map(|ms| TrafficResponse { bypasses: table.list(ms, &query()), ..Default::default() });
        report(&registry(Vec::new()), &query(), "", merge(responses.into()))
    };

    let recent = report_at([400_000, 7]);
    let rows: Vec<_> = recent.bypasses.iter().map(|it| (format_peer(it), it.connections, it.idle_ms)).collect();
    assert_eq!(rows, [("10.0.0.2 (host of shop.Cart)".into(), 2, 7), ("192.0.2.1".into(), 2, 7)]);
    let messages: Vec<_> = check_edges(&recent).into_iter().map(|finding| finding.message).collect();
    assert_eq!(messages, ["shop.Cart: connections from 10.0.0.2 (host of shop.Cart) bypass the mesh and its roles"]);
    assert!(check_edges(&report_at([400_000; 2])).is_empty());
    assert_eq!(table.list(0, &StatsQuery { service: SERVICE.into(), ..query() }).len(), 1);
    assert_eq!(table.list(0, &StatsQuery { namespace: "other".into(), ..query() }), []);
}

#[test]
fn bypasses_are_bounded_and_expire() {
    let mut table = BypassTable::default();
    for number in 0..200 {
        assert!(table.record(0, bypass("scanner", &format!("10.1.0.{number}"), "")));
    }
    assert!(table.record(0, bypass("scanner", "10.2.0.1", SERVICE)));
    let listed = table.list(0, &query());
    let others = listed.iter().filter(|it| it.peer == OTHER_NAME).map(|it| (it.port, it.connections));
    assert_eq!((listed.len(), others.collect::<Vec<_>>()), (52, vec![(0, 150), (80, 1)]));

    let accepted = (0..3_000).filter(|number| table.record(1, bypass(&format!("w{number}"), "10.0.0.1", ""))).count();
    assert_eq!(accepted + listed.len(), 2_000);
    assert!(table.expire(3_600_000) && !table.contains("scanner") && table.contains("w0"));
    assert!(table.record(3_600_000, bypass("new", "10.0.0.1", "")));
}

#[test]
fn denials_and_bypasses_keep_their_bytes() {
    let bypasses = vec![Bypass { idle_ms: 9, ..bypass("cart", "10.0.0.2", SERVICE) }];
    let counts = CallCounts { failures: 3, denials: 2, ..CallCounts::default() };
    let response = TrafficResponse { bypasses, ..response(Some(counts), Vec::new()) };
    weft_fuzz::golden("control-traffic-edges", &response.encode_to_vec());
}
