//! The incident in the fake cluster: a canary of `shop.Cart` fails, and the group `search` has lost its consumers.

use std::sync::Arc;

use futures::{StreamExt, stream};
use tokio::time::Instant;
use weft_proto::v1;

use crate::{
    Console, DeadLetterSample, GroupProgress, GroupSample, KafkaGroupSample, SAMPLE_INTERVAL, Sample, TapStream,
};

/// Number of samples in the history, and the one at which the incident begins.
const SAMPLES: u32 = 360;
const BEGINS: u32 = 290;

fn stats(calls_per_second: f64, error_share: f64, p99_us: u64) -> Option<v1::TrafficStats> {
    let calls = calls_per_second * 30.0;
    Some(v1::TrafficStats {
        calls: calls as u64,
        failures: (calls * error_share) as u64,
        calls_per_second,
        success_rate: Some(1.0 - error_share),
        p50_us: p99_us / 6,
        p99_us,
        ..v1::TrafficStats::default()
    })
}

fn report(cart: v1::ServiceTraffic) -> v1::TrafficReport {
    let services = vec![v1::ServiceTraffic { namespace: "default".into(), service: "shop.Cart".into(), ..cart }];
    v1::TrafficReport { services, nodes: 2, ..v1::TrafficReport::default() }
}

/// The calls during the incident.
pub(super) fn traffic() -> v1::TrafficReport {
    let subset = |subset: &str, stats| v1::SubsetTraffic { subset: subset.into(), instances: 1, stats };
    let canary = v1::InstanceTraffic {
        id: 1,
        address: "10.0.1.1:50051".into(),
        stats: stats(200.0, 0.86, 48_000),
        failing: true,
        ejected_by: vec!["weft-1".into(), "weft-2".into()],
        ejection_reason: "5 consecutive failures".into(),
        unresponsive_ms: 0,
    };
    let named = |name: &str, stats| v1::NamedTraffic { name: name.into(), stats, ..Default::default() };
    let cart = v1::ServiceTraffic {
        routes: vec![
            named("shop.Cart/Get", stats(300.0, 0.0, 9_000)),
            named(super::HOSTILE, stats(100.0, 0.86, 48_000)),
        ],
        callers: vec![named("shop.Audit", stats(399.0, 0.43, 42_000)), named(super::HOSTILE, stats(1.0, 0.0, 9_000))],
        stats: stats(400.0, 0.43, 42_000),
        failing: true,
        subsets: vec![subset("version=v1", stats(200.0, 0.0, 9_000)), subset("version=v2", canary.stats)],
        instances: vec![canary],
        ..v1::ServiceTraffic::default()
    };
    let missing = v1::MissingNode { name: "weft-3".into(), reason: "it did not respond".into() };
    let mut report = report(v1::ServiceTraffic { served_by: vec!["cart".into(), "cart-canary".into()], ..cart });
    let connected = |name: &str, encryption: v1::Encryption| v1::NamedTraffic {
        encryption: encryption.into(),
        open: 2,
        ..named(name, None)
    };
    let database = |name: &str, callers| v1::ServiceTraffic {
        namespace: "storage".into(),
        service: name.into(),
        callers,
        ..Default::default()
    };
    let stats = Some(v1::TrafficStats { calls: 1, failures: 1, denials: 1, ..Default::default() });
    let denied = v1::NamedTraffic { stats, ..connected("cart", v1::Encryption::Full) };
    let cart = connected("cart", v1::Encryption::Full);
    report.services.extend([
        database("tcp:postgres", vec![cart.clone(), connected("stranger", v1::Encryption::Full)]),
        database("tcp:vault", vec![denied]),
        database("tcp:redis", vec![cart, connected("cart-canary", v1::Encryption::PlaintextCaller)]),
    ]);
    let bypass = v1::Bypass {
        namespace: "default".into(),
        workload: "cart".into(),
        peer: "192.0.2.1".into(),
        port: 443,
        ..Default::default()
    };
    v1::TrafficReport { missing_nodes: vec![missing], bypasses: vec![bypass], ..report }
}

/// A tap with one batch of 60 calls, which holds `open` until it is dropped.
pub(super) fn tap(open: Arc<()>) -> TapStream {
    let call = |number: i64| v1::CallSummary {
        at_ms: number,
        method: format!("GET /{number}/{}", super::HOSTILE),
        result: v1::CallResult::ClientError.into(),
        http_status: 404,
        ..v1::CallSummary::default()
    };
    let batch = v1::TapBatch { calls: (0..60).map(call).collect(), dropped: 3, missing_nodes: Vec::new() };
    let batches = stream::iter([Ok(batch)]).chain(stream::pending());
    batches.inspect(move |_| drop(open.clone())).boxed()
}

pub(super) fn policies() -> Vec<v1::Policy> {
    let target = |version: &str| {
        let subset = v1::Subset { metadata: [("version".to_owned(), version.to_owned())].into() };
        v1::SplitTarget { subset: Some(subset), percent: 50 }
    };
    let limit = v1::RateLimit { calls_per_second: 1_000, caller: super::HOSTILE.into() };
    let durable = Some(v1::DurableCalls { idempotency_window_ms: 60_000, ..v1::DurableCalls::default() });
    vec![
        v1::Policy { split: vec![target("v1"), target("v2")], ..v1::Policy::default() },
        v1::Policy { method: "Get".into(), rate_limits: vec![limit], durable, ..v1::Policy::default() },
    ]
}

/// Eight slots at two owners, of which one slot is moving.
pub(super) fn slots() -> v1::DescribeSlotsResponse {
    let slot = |slot: u32| v1::SlotOwner {
        slot,
        state: if slot == 0 { v1::SlotState::Releasing } else { v1::SlotState::Active }.into(),
        instance: u64::from(slot % 2 + 1),
        address: format!("10.0.1.{}:50051", slot % 2 + 1),
        epoch: 17,
    };
    v1::DescribeSlotsResponse { slots_total: 8, serial: true, slots: (0..8).map(slot).collect() }
}

/// The sample at one tick of the hour.
pub(super) fn sample(tick: u32) -> Sample {
    let wave = 1.0 + (f64::from(tick) / 20.0).sin() / 5.0 + f64::from(tick * 7 % 5) / 50.0;
    let (error_share, p99_us) = if tick < BEGINS { (0.001, 9_000.0) } else { (0.43, 42_000.0) };
    let cart =
        v1::ServiceTraffic { stats: stats(400.0 * wave, error_share, (p99_us * wave) as u64), ..Default::default() };
    let stored = |tick: u32| u64::from(tick) * 14 + u64::from(tick * 7 % 5);
    let handled = stored(tick.min(SAMPLES - 8));
    let progress =
        GroupProgress { lag: stored(tick) - handled, handled, has_consumers: tick < SAMPLES - 8, failing: None };
    let search = GroupSample {
        id: 3,
        namespace: "default".into(),
        topic: "orders".into(),
        name: "search".into(),
        progress: Some(progress),
        dead_letters: Some(DeadLetterSample { topic: 9, unresolved: 1 }),
        ..GroupSample::default()
    };
    let kafka = super::kafka::summary();
    let progress = Some(GroupProgress { lag: 977, handled: 300, has_consumers: true, failing: None });
    let kafka = KafkaGroupSample { namespace: kafka.namespace, name: kafka.name, topics: kafka.topics, progress };
    let topics = [(1, Some(stored(tick))), (9, Some(u64::from(tick)))].into();
    Sample {
        traffic: Some(report(cart)),
        topics,
        groups: vec![search],
        kafka_groups: Some(vec![kafka]),
        omits_groups: false,
    }
}

/// Fills a console's history with the hour that ends in the incident.
pub(crate) fn record(console: &Console) {
    let start = Instant::now();
    for tick in 0..SAMPLES {
        console.add_sample(start + SAMPLE_INTERVAL * tick, sample(tick));
    }
}
