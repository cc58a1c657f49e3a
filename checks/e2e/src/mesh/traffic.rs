//! Traffic management: a canary, header routes, mirroring, fault injection and hedging.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};

use super::Break;
use super::client::{Connection, TestCall};
use super::load::{CallOutcome, Load, errors, percent};
use super::services::{Backends, TestService};
use crate::report::Report;

const CLIENTS: usize = 6;
/// The calls that each measurement of the canary makes after its change.
const CANARY_CALLS: usize = 600;
const CANARY_CALL_INTERVAL: Duration = Duration::from_millis(2);
const FEW_CALLS: usize = 30;
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A canary must get 9 to 11 % of the calls while instances of both versions join, leave and are killed.
pub(super) async fn check_canary(backends: &Backends<'_>, fault: Option<Break>, report: &mut Report) -> Result<()> {
    let protocol = backends.protocol;
    let doomed = backends.start_separate("v2-b")?;
    let mut service = backends.service("Canary", &["v1-a", "v2-a"]).await?;
    let split = match fault {
        Some(Break::Split) => ["version=v1:87", "version=v2:13"],
        _ => ["version=v1:90", "version=v2:10"],
    };
    service.change("split", &split).await?;
    // Calls in flight at the killed instance must be retried.
    service.mark_idempotent().await?;

    let start = |service: &TestService<'_>| Load::start(&service.call, &service.nodes, CLIENTS, CANARY_CALL_INTERVAL);
    let load = start(&service);
    service.register("v1-b", backends.address("v1-b"))?;
    service.register("v1-c", backends.address("v1-c"))?;
    service.register("v2-b", doomed.address("v2-b"))?;
    service.wait_for_nodes().await?;
    let joined = canary_percent(load).await?;

    let load = start(&service);
    service.deregister(backends.address("v1-a"))?;
    let left = canary_percent(load).await?;

    let load = start(&service);
    service.deregister(backends.address("v1-b"))?;
    drop(doomed);
    let killed = canary_percent(load).await?;

    let shares = [joined, left, killed];
    report.figure(&format!("{protocol}_canary_percent"), shares.to_vec());
    let is_on_target = shares.iter().all(|share| (9.0..=11.0).contains(share));
    report.check(is_on_target, || format!("{protocol}: the canary got {shares:?} % of the calls"));
    Ok(())
}

async fn canary_percent(load: Load) -> Result<f64> {
    let outcomes = load.stop_after(CANARY_CALLS).await?;
    let failed = errors(&outcomes);
    ensure!(failed.is_empty(), "{} idempotent calls failed: {}", failed.len(), failed[0]);
    Ok(percent(outcomes.iter().filter(|outcome| outcome.is_from("v2")).count(), outcomes.len()))
}

async fn call_few(service: &TestService<'_>, call: &TestCall) -> Result<Vec<CallOutcome>> {
    Load::run(call, &service.nodes, FEW_CALLS, FEW_CALLS).await
}

async fn expect_version(service: &TestService<'_>, call: &TestCall, version: &str) -> Result<()> {
    match call_few(service, call).await?.iter().find(|outcome| !outcome.is_from(version)) {
        Some(other) => Err(anyhow!("a call was not served by version {version}: {:?}", other.result)),
        None => Ok(()),
    }
}

/// Checks header routes, mirroring and fault injection.
pub(super) async fn check_routing(backends: &Backends<'_>) -> Result<()> {
    let service = backends.service("Routed", &["v1-a", "v2-a", "shadow"]).await?;
    service.change("split", &["version=v1:100"]).await?;
    service.change("route", &["--header", "x-canary=yes", "version=v2"]).await?;
    for (value, version) in [("yes", "v2"), ("no", "v1")] {
        let call = TestCall { header: Some(("x-canary", value)), ..service.call.clone() };
        expect_version(&service, &call, version).await?;
    }

    service.mark_idempotent().await?;
    service.change("mirror", &["version=shadow"]).await?;
    expect_version(&service, &service.call, "v1").await?;
    wait_for_copies(&service.call, backends.address("shadow")).await?;

    check_fault_injection(&service).await
}

/// Calls the mirror directly until it has counted a copy of each call.
async fn wait_for_copies(call: &TestCall, address: &str) -> Result<()> {
    let mut connection = Connection::open(call.protocol, address).await?;
    let began = Instant::now();
    let mut polls = 0;
    loop {
        polls += 1;
        let copies = connection.call(call).await?.map_err(anyhow::Error::msg)?.calls - polls;
        if copies == FEW_CALLS {
            return Ok(());
        }
        ensure!(copies < FEW_CALLS && began.elapsed() < TIMEOUT, "the mirror got {copies} of {FEW_CALLS} calls");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn check_fault_injection(service: &TestService<'_>) -> Result<()> {
    service.change("fault", &["--delay", "300ms"]).await?;
    let began = Instant::now();
    expect_version(service, &service.call, "v1").await?;
    ensure!(began.elapsed() >= Duration::from_millis(300), "delayed calls took only {:?}", began.elapsed());

    service.change("fault", &["--abort-percent", "100"]).await?;
    let aborted = errors(&call_few(service, &service.call).await?).len();
    ensure!(aborted == FEW_CALLS, "only {aborted} of {FEW_CALLS} calls were aborted");

    service.change("fault", &["--abort-percent", "100", "--for", "1s"]).await?;
    let began = Instant::now();
    while let Err(error) = expect_version(service, &service.call, "v1").await {
        ensure!(began.elapsed() < TIMEOUT, "the fault did not expire: {error}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Half of the calls go to a slow instance first. Their hedges must win.
pub(super) async fn check_hedging(backends: &Backends<'_>, fault: Option<Break>) -> Result<()> {
    let service = backends.service("Hedged", &["v1-a", "slow"]).await?;
    service.mark_idempotent().await?;
    let hedge: &[&str] = if fault == Some(Break::Hedge) { &[] } else { &["--hedge-after", "50ms"] };
    service.change("configure", &[&["--balance", "round-robin"], hedge].concat()).await?;
    // Few enough for the retry budget, even if every call is hedged.
    let outcomes = Load::run(&service.call, &service.nodes, service.nodes.len(), 12).await?;
    let slow = outcomes.iter().filter(|outcome| !outcome.is_from("v1")).count();
    ensure!(slow == 0, "{slow} calls waited for the slow instance");
    Ok(())
}
