//! A rate limit holds for the cluster, whether calls enter at one node or at all three.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::Break;
use super::client::Protocol;
use super::load::{CallOutcome, Load, errors};
use super::services::{Backends, TestService};
use crate::report::Report;

/// Calls per second. A machine that is too busy to exceed it is tested with a lower limit.
const LIMIT: f64 = 1_000.0;
const LIMIT_MIN: f64 = 50.0;
const TOLERANCE: f64 = 0.1;
const CLIENTS: usize = 96;
/// The load that the clients try to offer, and the load below which a measurement proves nothing, as multiples of the limit.
const OVERLOAD: f64 = 1.5;
const OVERLOAD_MIN: f64 = 1.2;
/// Calls are counted in slots of a fifth of a second.
const SLOTS_PER_SECOND: usize = 5;
const SETTLE_SECONDS: usize = 2;
const MEASURE_SECONDS: usize = 2;
/// A measurement that misses the target is repeated only if the machine was too busy to offer the load.
const ATTEMPTS_MAX: usize = 6;

/// Checks what a client sees of a rejection.
pub(super) async fn check_rejection(backends: &Backends<'_>) -> Result<()> {
    let service = backends.service("Scarce", &["v1-a"]).await?;
    service.change("configure", &["--rate-limit", "*=5"]).await?;
    let began = Instant::now();
    let outcomes = Load::run(&service.call, &service.nodes[1..2], 4, 100).await?;
    let admitted_max = 5.0 + 5.0 * began.elapsed().as_secs_f64();
    let rejections = errors(&outcomes);
    let admitted = outcomes.len() - rejections.len();
    ensure!(admitted >= 5 && admitted as f64 <= admitted_max, "{admitted} calls passed a limit of 5 per second");

    let status = match backends.protocol {
        Protocol::Grpc => "status 8: ",
        Protocol::Http => "status 429, retry after \"1\": ",
        Protocol::Thrift => "exception: OVERLOADED",
    };
    for rejection in rejections {
        let explains =
            rejection.contains("rate limit of 5 calls per second for caller ") && rejection.contains("; retry in ");
        ensure!(rejection.starts_with(status) && explains, "unexpected rejection: {rejection}");
    }
    Ok(())
}

/// Checks the admitted rate from two seconds after the load starts or moves.
pub(super) async fn check_rates(backends: &Backends<'_>, fault: Option<Break>, report: &mut Report) -> Result<()> {
    let service = backends.service("Limited", &["v1-a", "v1-b", "v1-c"]).await?;
    let mut limit = LIMIT;
    for (name, nodes) in [("one_node", &service.nodes[1..2]), ("three_nodes", &service.nodes[..])] {
        let mut measured = Measurement::take(&service, nodes, limit, fault).await?;
        for _ in 1..ATTEMPTS_MAX {
            if measured.is_on_target() || !measured.was_starved {
                break;
            }
            limit = (measured.offered.min(limit) / 2.0).round().max(LIMIT_MIN);
            measured = Measurement::take(&service, nodes, limit, fault).await?;
        }
        report.figure(&format!("rate_limit_{name}"), limit);
        report.figure(&format!("rate_offered_{name}"), measured.offered);
        report.figure(&format!("rate_admitted_{name}"), measured.admitted);
        report.check(measured.is_on_target(), || format!("the rate limit does not hold at {name}: {measured:?}"));
    }
    Ok(())
}

/// Rates in calls per second.
#[derive(Debug)]
struct Measurement {
    limit: f64,
    offered: f64,
    admitted: f64,
    /// Whether the clients offered too little load in some slot.
    was_starved: bool,
}

impl Measurement {
    async fn take(
        service: &TestService<'_>,
        nodes: &[String],
        limit: f64,
        fault: Option<Break>,
    ) -> Result<Measurement> {
        let configured = if fault == Some(Break::Limit) { (limit * 0.7).round() } else { limit };
        service.change("configure", &["--rate-limit", &configured.to_string()]).await?;

        let began = tokio::time::Instant::now();
        let interval = Duration::from_secs_f64(CLIENTS as f64 / (limit * OVERLOAD));
        let load = Load::start(&service.call, nodes, CLIENTS, interval);
        tokio::time::sleep(Duration::from_secs((SETTLE_SECONDS + MEASURE_SECONDS) as u64)).await;
        let outcomes = load.stop_after(0).await?;
        let unexpected = errors(&outcomes).into_iter().find(|error| !error.starts_with("status 429"));
        ensure!(unexpected.is_none(), "a call failed: {unexpected:?}");

        let slot_of =
            |outcome: &CallOutcome| ((outcome.began - began).as_secs_f64() * SLOTS_PER_SECOND as f64) as usize;
        let seconds = MEASURE_SECONDS as f64;
        let mut measured = Measurement { limit, offered: 0.0, admitted: 0.0, was_starved: false };
        for slot in 0..(SETTLE_SECONDS + MEASURE_SECONDS) * SLOTS_PER_SECOND {
            let in_slot = outcomes.iter().filter(|outcome| slot_of(outcome) == slot);
            let offered = in_slot.clone().count() as f64;
            measured.was_starved |= offered * (SLOTS_PER_SECOND as f64) < limit * OVERLOAD_MIN;
            if slot >= SETTLE_SECONDS * SLOTS_PER_SECOND {
                measured.offered += offered / seconds;
                measured.admitted += in_slot.filter(|outcome| outcome.result.is_ok()).count() as f64 / seconds;
            }
        }
        Ok(measured)
    }

    fn is_on_target(&self) -> bool {
        self.offered >= self.limit * OVERLOAD_MIN && (self.admitted - self.limit).abs() <= self.limit * TOLERANCE
    }
}
