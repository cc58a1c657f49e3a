//! Tests of windows, sums, query plans, reports and taps.

mod callers;
mod edges;
mod routes;

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;
use prost::Message;
use weft_cluster_base::ids::{Generation, NodeId};
use weft_cluster_registry::operate::check::Verdict;
use weft_cluster_registry::registry::State;
use weft_cluster_registry::view::{ClusterView, Member, MemberState};
use weft_proto::internal::v1::traffic_request::Query;
use weft_proto::internal::v1::{
    CallCounts, InstanceCounts, InstanceRecord, InstanceSilence, NodeRecord, RegistryState, ServiceCounts,
    ServiceRecord, StatsQuery, TapPoll, TrafficRequest, TrafficResponse,
};
use weft_proto::v1::{CallResult, CallSummary, MissingNode, OpenCircuit, TapServiceRequest, TrafficReport};

use super::histogram::percentile_us;
use super::*;

const SERVICE: &str = "shop.Cart";

/// A service with two instances of version v1 and one of v2.
fn registry(nodes: Vec<NodeRecord>) -> State {
    let instance = |id: u64, version: &str| InstanceRecord {
        id,
        namespace: "default".into(),
        service: SERVICE.into(),
        address: format!("10.0.0.{id}:80"),
        metadata: [("version".into(), version.into()), ("rack".into(), "a".into())].into(),
        ..InstanceRecord::default()
    };
    let service = ServiceRecord {
        namespace: "default".into(),
        name: SERVICE.into(),
        grpc_services: vec![SERVICE.into()],
        ..ServiceRecord::default()
    };
    let state = RegistryState {
        cluster_id: 1,
        shards_total: 1,
        nodes,
        services: vec![service],
        instances: vec![instance(1, "v1"), instance(2, "v1"), instance(3, "v2")],
        next_instance_id: 4,
        ..RegistryState::default()
    };
    State::from_proto(state).expect("a valid state")
}

fn histogram(latencies_us: &[u64]) -> BTreeMap<u32, u64> {
    let mut histogram = BTreeMap::new();
    for latency_us in latencies_us {
        *histogram.entry(bucket_of(*latency_us) as u32).or_default() += 1;
    }
    histogram
}

fn counts(successes: u64, failures: u64) -> Option<CallCounts> {
    Some(CallCounts { successes, failures, ..CallCounts::default() })
}

/// The response of a node with these counts for the service and for its instances.
fn response(service: Option<CallCounts>, instances: Vec<(u64, Option<CallCounts>)>) -> TrafficResponse {
    let service =
        ServiceCounts { namespace: "default".into(), service: SERVICE.into(), counts: service, ..Default::default() };
    let instance = |(instance, counts)| InstanceCounts { instance, counts, ..InstanceCounts::default() };
    let instances = instances.into_iter().map(instance).collect();
    TrafficResponse { nodes: 1, services: vec![service], instances, ..TrafficResponse::default() }
}

fn report_of(responses: Vec<TrafficResponse>, details: bool, subset_key: &str) -> TrafficReport {
    let query = StatsQuery { namespace: "default".into(), service: String::new(), window_ms: 10_000, details };
    report(&registry(Vec::new()), &query, subset_key, merge(responses))
}

#[test]
fn buckets_cover_all_latencies_without_gaps() {
    let mut next_us = 0;
    for bucket in 0..BUCKETS {
        let bounds = bucket_bounds(bucket);
        assert_eq!((bounds.start, bucket_of(bounds.start), bucket_of(bounds.end - 1)), (next_us, bucket, bucket));
        next_us = bounds.end;
    }
    assert_eq!(bucket_of(u64::MAX), BUCKETS - 1);
    assert_eq!(bucket_bounds(usize::MAX), bucket_bounds(BUCKETS - 1));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn merged_percentiles_are_those_of_all_calls(
        nodes in prop::collection::vec(prop::collection::vec((0..24u32, 8..64u64), 1..40), 1..5),
    ) {
        let latencies = |calls: &Vec<(u32, u64)>| calls.iter().map(|(shift, base)| base << shift).collect::<Vec<_>>();
        let of_node = |calls| {
            let counts = CallCounts { latency: histogram(&latencies(calls)), ..CallCounts::default() };
            response(Some(counts), Vec::new())
        };
        let responses: Vec<TrafficResponse> = nodes.iter().map(of_node).collect();
        let merged = merge(responses.clone());
        let forwarded = merge(responses[1..].to_vec());
        prop_assert_eq!(&merge(vec![forwarded, responses[0].clone()]), &merged);

        let mut all: Vec<u64> = nodes.iter().flat_map(latencies).collect();
        all.sort_unstable();
        let sum = merged.services[0].counts.clone().unwrap_or_default();
        for share in [0.5, 0.99] {
            let exact = all[(share * all.len() as f64).ceil() as usize - 1];
            prop_assert!(percentile_us(&sum.latency, share).abs_diff(exact) <= exact / 8);
        }
    }

    #[test]
    fn a_window_counts_exactly_the_calls_in_its_span(
        steps in prop::collection::vec((1..3_000u64, 0..5u32), 1..120),
        window_ms in 1_000..=WINDOW_MS_MAX,
    ) {
        let mut clock = WindowClock::default();
        let mut window = CallWindow::default();
        let mut now_ms = 1_000;
        let mut model = Vec::new();
        for (pause_ms, successes) in steps {
            now_ms += pause_ms;
            window.add(&clock, CallSample { successes, latency: vec![(9, successes)], ..CallSample::default() });
            model.push((now_ms, u64::from(successes)));
            clock.advance(now_ms);
            window.expire(&clock);
        }
        let counts = window.counts(clock.span(now_ms, window_ms), true).unwrap_or_default();
        prop_assume!(counts.successes > 0);
        let span_ms = (counts.successes as f64 * 1_000.0 / counts.calls_per_second).round() as u64;
        // A slot lasts 5 seconds and at most one step more.
        prop_assert!((u64::from(window_ms).min(now_ms)..u64::from(window_ms) + 8_000).contains(&span_ms));
        let expected: u64 = model.iter().filter(|(at_ms, _)| *at_ms > now_ms - span_ms).map(|(_, calls)| calls).sum();
        prop_assert_eq!((counts.successes, counts.latency[&9]), (expected, expected));
    }
}

#[test]
fn an_idle_window_frees_its_memory() {
    let mut clock = WindowClock::default();
    let mut window = CallWindow::default();
    window.add(&clock, CallSample { successes: 1, latency: vec![(9, 1)], ..CallSample::default() });
    for second in 1..=65 {
        assert!(window.bytes() > 0, "at {second} s");
        clock.advance(second * 1_000);
        window.expire(&clock);
    }
    assert_eq!((window.bytes(), window.counts(clock.span(65_000, WINDOW_MS_MAX), true)), (0, None));
}

#[test]
fn a_report_sums_services_subsets_and_instances() {
    let first = response(counts(90, 0), vec![(1, counts(50, 0)), (2, counts(40, 0)), (3, counts(0, 4))]);
    let rejected = CallCounts { successes: 6, rejections: 4, cancellations: 20, ..CallCounts::default() };
    let second = response(Some(rejected), vec![(1, counts(6, 0)), (3, counts(0, 2)), (99, counts(1, 0))]);
    let responses = vec![first, second];

    let detailed = report_of(responses.clone(), true, "");
    let service = &detailed.services[0];
    let stats = service.stats.unwrap_or_default();
    assert_eq!((detailed.nodes, stats.calls, stats.success_rate, service.failing), (2, 120, Some(0.96), false));
    let subsets = |report: &TrafficReport| {
        let subsets = report.services[0].subsets.iter();
        subsets
            .map(|it| format!("{} {} {}", it.subset, it.instances, it.stats.unwrap_or_default().calls))
            .collect::<Vec<_>>()
    };
    assert_eq!(subsets(&detailed), ["version=v1 2 96", "version=v2 1 6"]);
    assert_eq!(subsets(&report_of(responses.clone(), true, "rack")), ["rack=a 3 102"]);
    assert_eq!(service.instances.len(), 3);

    let brief = report_of(responses, false, "");
    let states: Vec<_> = brief.services[0].instances.iter().map(|it| (it.id, instance_state(it))).collect();
    assert_eq!(states, [(3, Some("failing: 100% of calls fail".to_owned()))], "only the sum shows five failures");
}

#[test]
fn check_reports_an_instance_that_responds_to_no_node() {
    let silent = InstanceSilence { is_responding: false, unanswered: 2, silent_ms: 12_000 };
    let responding = InstanceSilence { is_responding: true, ..InstanceSilence::default() };
    let cases: [(&[_], u64, Verdict); 5] = [
        (&[(1, silent)], 2, Verdict::Ok),
        (&[(1, silent), (1, silent)], 0, Verdict::Warn),
        (&[(1, silent), (1, silent)], 2, Verdict::Bad),
        (&[(1, silent), (1, silent), (2, responding)], 2, Verdict::Warn),
        (&[(1, silent), (1, silent), (1, responding)], 2, Verdict::Ok),
    ];
    for (nodes, cancellations, verdict) in cases {
        let of_node = |&(instance, silence): &(u64, InstanceSilence)| TrafficResponse {
            instances: vec![InstanceCounts { instance, silence: Some(silence), ..InstanceCounts::default() }],
            ..response(Some(CallCounts { cancellations, ..CallCounts::default() }), Vec::new())
        };
        let finding = check_traffic(&report_of(nodes.iter().map(of_node).collect(), false, "")).remove(0);
        assert_eq!(finding.verdict, verdict, "{nodes:?}");
        assert_eq!(finding.message == "shop.Cart: 1 instance is not responding to calls", verdict != Verdict::Ok);
    }
}

#[test]
fn check_rates_services_by_their_failures() {
    let finding = |response| {
        let finding = check_traffic(&report_of(vec![response], false, "")).remove(0);
        (finding.verdict, finding.message)
    };
    for (successes, failures, verdict) in [
        (0, 4, Verdict::Ok),
        (96, 5, Verdict::Ok),
        (95, 5, Verdict::Warn),
        (57, 43, Verdict::Warn),
        (50, 50, Verdict::Bad),
    ] {
        assert_eq!(finding(response(counts(successes, failures), vec![])).0, verdict, "{successes} and {failures}");
    }

    let throttled = CallCounts { failures: 10, rejections: 990, ..CallCounts::default() };
    assert_eq!(finding(response(Some(throttled), vec![])), (Verdict::Bad, "shop.Cart: 100% of calls fail".to_owned()));

    let mut ejected = response(None, vec![(2, None)]);
    ejected.services.clear();
    ejected.instances[0].ejected_by = vec!["n1".into()];
    assert_eq!(finding(ejected), (Verdict::Warn, "shop.Cart: 1 instance is ejected".to_owned()));
    let mut open = response(None, vec![]);
    open.services[0].open_circuits = vec![OpenCircuit { method: "Get".into(), nodes: vec!["n2".into()] }];
    assert_eq!(finding(open), (Verdict::Bad, "shop.Cart: the circuit for Get is open on n2".to_owned()));
}

#[test]
fn a_truncated_response_reports_its_omissions() {
    let mut stats = response(counts(1, 0), (1..100).map(|id| (id, counts(1, 0))).collect());
    truncate(&mut stats, 100);
    assert!(stats.truncated && stats.services.len() == 1 && stats.instances.len() < 20, "{stats:?}");

    let call = CallSummary { method: "x".repeat(38), ..CallSummary::default() };
    let mut tapped = TrafficResponse { calls: vec![call; 5], dropped: 1, ..TrafficResponse::default() };
    truncate(&mut tapped, 100);
    assert_eq!((tapped.calls.len(), tapped.dropped), (2, 4));
}

/// The view of node 1. Node 3 is down and node 4 has left. Nodes 5 to 8 are edge nodes that follow 1, 2, 3 and no node.
fn view() -> ClusterView {
    let node = |(id, follows): (u64, Option<u64>)| NodeRecord {
        id,
        name: format!("n{id}"),
        edge: follows.is_some(),
        follows: follows.unwrap_or(0),
        ..NodeRecord::default()
    };
    let nodes = (1..).zip([None, None, None, None, Some(1), Some(2), Some(3), Some(0)]).map(node).collect();
    let member = |id: u64| Member {
        id: NodeId(id),
        name: format!("n{id}"),
        zone: String::new(),
        generation: Generation(1),
        client_address: String::new(),
        peer_address: String::new(),
        version: String::new(),
        disk_full: false,
        replicas_fenced: 0,
        state: match id {
            3 => MemberState::Down,
            4 => MemberState::Left,
            _ => MemberState::Alive,
        },
    };
    let members = (1..=8).map(|id| (NodeId(id), member(id))).collect();
    ClusterView { registry: Arc::new(registry(nodes)), members, ..ClusterView::empty(NodeId(1)) }
}

#[test]
fn edge_nodes_are_queried_through_the_node_that_they_follow() {
    let plan = QueryPlan::new(&view());
    let targets = [(NodeId(2), vec![NodeId(6)]), (NodeId(5), vec![]), (NodeId(7), vec![])];
    assert_eq!(plan.targets, targets.into());
    assert_eq!(format_missing(&plan.missing), ["calls through n3, n8 are not included: unreachable"]);
}

#[test]
fn taps_filter_calls_count_drops_and_expire() {
    let everything = TapServiceRequest::default();
    let failed_puts = TapServiceRequest { method: "Put".into(), errors_only: true, ..TapServiceRequest::default() };
    let mut taps = Taps::default();
    taps.poll(0, 1, &everything);
    taps.poll(0, 2, &failed_puts);
    for _ in 0..TAP_CALLS_MAX {
        taps.record("a.B/Put", CallResult::Success, &CallSummary::default);
    }
    assert_eq!(taps.record("a.B/Get", CallResult::Failure, &CallSummary::default), 1);
    assert_eq!(taps.record("a.B/Put", CallResult::Rejected, &CallSummary::default), 1);

    let sizes = |(calls, dropped): (Vec<CallSummary>, u64)| (calls.len(), dropped);
    assert_eq!(sizes(taps.poll(0, 1, &everything)), (TAP_CALLS_MAX, 2));
    assert_eq!(sizes(taps.poll(0, 1, &everything)), (0, 0));
    assert_eq!(sizes(taps.poll(1, 2, &failed_puts)), (1, 0));
    taps.expire(TAP_LEASE_MS);
    assert_eq!((taps.contains(1), taps.contains(2)), (false, true));
}

#[test]
fn a_tap_tells_client_errors_and_denials_from_successes() {
    use CallResult::{ClientError, Denied, Failure, Rejected, Success};
    use weft_proto::v1::ErrorCode;
    let errors_only = TapServiceRequest { errors_only: true, ..TapServiceRequest::default() };
    let mut taps = Taps::default();
    taps.poll(0, 1, &errors_only);
    for (counted, code, error, expected) in [
        (Success, "OK", None, Success),
        (Success, "HTTP_4XX", None, ClientError),
        (Success, "PERMISSION_DENIED", None, ClientError),
        (Failure, "HTTP_5XX", None, Failure),
        (Rejected, "PERMISSION_DENIED", Some(ErrorCode::PermissionDenied), Denied),
        (Rejected, "UNAUTHENTICATED", Some(ErrorCode::Unauthenticated), Denied),
        (Rejected, "OVERLOADED", Some(ErrorCode::Overloaded), Rejected),
    ] {
        assert_eq!(tapped_result(counted, code, error), expected, "{code}");
        taps.record("GET /", expected, &CallSummary::default);
        assert_eq!(taps.poll(0, 1, &errors_only).0.len(), usize::from(expected != Success), "{code}");
    }
}

#[test]
fn routes_and_callers_are_summed_over_nodes_and_keep_their_encoding() {
    let node = |route: &str| {
        let mut response = response(counts(3, 1), Vec::new());
        response.services[0].routes = [(route.to_owned(), counts(3, 1).unwrap_or_default())].into();
        response.services[0].callers = [("web".to_owned(), counts(2, 0).unwrap_or_default())].into();
        response
    };
    let query = StatsQuery { namespace: "default".into(), service: SERVICE.into(), ..StatsQuery::default() };
    let report = report(&registry(Vec::new()), &query, "", merge(vec![node("Get"), node("Put"), node("Get")]));
    let calls = |named: &[weft_proto::v1::NamedTraffic]| -> Vec<String> {
        named.iter().map(|it| format!("{} {}", it.name, it.stats.unwrap_or_default().calls)).collect()
    };
    assert_eq!(calls(&report.services[0].routes), ["Get 8", "Put 4"]);
    assert_eq!(calls(&report.services[0].callers), ["web 6"]);

    let mut response = node("Get");
    response.calls =
        vec![CallSummary { result: CallResult::ClientError.into(), http_status: 404, ..Default::default() }];
    weft_fuzz::golden("control-traffic-breakdown", &response.encode_to_vec());
}

#[test]
fn a_tapped_method_has_no_secrets() {
    let token = weft_cluster_registry::access::Token::write(7, &[0xab; 32]);
    for (service, method, path, expected) in [
        ("shop.Cart", "Get", "", "shop.Cart/Get"),
        ("thrift:Cart", "get", "", "thrift:Cart/get"),
        ("http:shop", "GET", "/cart?password=1", "GET /cart"),
        ("http:shop", "GET", "/cart;jsessionid=1", "GET /cart"),
        ("http:shop", "GET", &format!("/{token}/x"), "GET /0000000000000007/x"),
    ] {
        assert_eq!(tapped_method(service, method, path), expected);
    }
    assert_eq!(tapped_method("http:shop", "GET", &format!("/{}", "é".repeat(1_000))).len(), 255);
}

#[test]
fn rounding_hides_neither_failures_nor_calls() {
    assert_eq!([None, Some(1.0), Some(0.99999), Some(0.57)].map(format_success), ["-", "100%", "99.9%", "57.0%"]);
    assert_eq!([0.0, 0.01, 12.34].map(format_rate), ["0.0/s", "<0.1/s", "12.3/s"]);
    assert_eq!([0, 250, 1_500, 42_000, 2_500_000].map(format_latency), ["-", "0.25 ms", "1.5 ms", "42 ms", "2.5 s"]);
}

#[test]
fn peer_messages_do_not_change() {
    let stats = StatsQuery { namespace: "default".into(), service: SERVICE.into(), window_ms: 10_000, details: true };
    let filter = TapServiceRequest {
        namespace: "default".into(),
        service: SERVICE.into(),
        method: "Get".into(),
        errors_only: true,
    };
    let queries = [Query::Stats(stats), Query::Tap(TapPoll { id: 7, filter: Some(filter), close: true })];
    let requests = queries.map(|query| TrafficRequest { query: Some(query), forward_to: vec![9] }.encode_to_vec());

    let latency = histogram(&[0, 700, 1_000_000, u64::MAX]);
    let counts = CallCounts {
        successes: 1,
        failures: 2,
        rejections: 3,
        cancellations: 4,
        calls_per_second: 0.5,
        latency,
        denials: 0,
    };
    let mut response = response(Some(counts.clone()), vec![(5, Some(counts))]);
    response.services[0].open_circuits = vec![OpenCircuit { method: "Get".into(), nodes: vec!["n1".into()] }];
    response.instances[0].ejected_by = vec!["n1".into()];
    response.instances[0].ejection_reason = "failures".into();
    response.missing_nodes = vec![MissingNode { name: "n2".into(), reason: "no response".into() }];
    response.calls = vec![CallSummary { at_ms: 6, method: "GET /".into(), attempts: 2, ..CallSummary::default() }];
    response.dropped = 8;
    response.truncated = true;
    weft_fuzz::golden("control-traffic", &[requests.concat(), response.encode_to_vec()].concat());
}
