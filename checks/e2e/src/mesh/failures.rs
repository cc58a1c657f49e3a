//! One of three instances fails, and passes its health check.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::Break;
use super::load::{Load, errors, percent};
use super::services::{Backends, TestService};
use crate::report::Report;

const CALLS: usize = 5_000;
const CLIENTS: usize = 8;
const FAILED_PERCENT_MAX: f64 = 1.0;
const EJECTION_TIME_MAX: Duration = Duration::from_secs(10);
/// With [`CLIENTS`], 200 calls per second.
const FLAKY_CALL_INTERVAL: Duration = Duration::from_millis(40);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

async fn service_with<'a>(
    backends: &'a Backends<'_>,
    name: &'static str,
    failing: &str,
    fault: Option<Break>,
) -> Result<TestService<'a>> {
    let service = backends.service(name, &["v1-a", "v1-b", failing]).await?;
    if fault == Some(Break::Ejection) {
        service.change("configure", &["--ejection", "off", "--balance", "round-robin"]).await?;
    }
    Ok(service)
}

/// An instance fails every call at once. Under 1 % of the calls may fail, and none that is idempotent.
pub(super) async fn check_broken(backends: &Backends<'_>, fault: Option<Break>, report: &mut Report) -> Result<()> {
    let protocol = backends.protocol;
    let service = service_with(backends, "Broken", "broken", fault).await?;
    let outcomes = Load::run(&service.call, &service.nodes[..1], CLIENTS, CALLS).await?;
    let failed = errors(&outcomes);
    let failed_percent = percent(failed.len(), CALLS);
    report.figure(&format!("{protocol}_failed_percent"), failed_percent);
    report.check(failed_percent < FAILED_PERCENT_MAX, || {
        format!("{protocol}: {failed_percent} % of the calls failed with a broken instance: {}", failed[0])
    });

    // Through another node, which has not ejected the instance yet.
    service.mark_idempotent().await?;
    let outcomes = Load::run(&service.call, &service.nodes[1..2], CLIENTS, CALLS).await?;
    let failed = errors(&outcomes);
    report.figure(&format!("{protocol}_idempotent_failed"), failed.len());
    report.check(failed.is_empty(), || format!("{protocol}: {} idempotent calls failed: {}", failed.len(), failed[0]));
    Ok(())
}

/// An instance fails every other call, so never five in a row. `weft service describe` must show it as ejected.
pub(super) async fn check_flaky(backends: &Backends<'_>, fault: Option<Break>, report: &mut Report) -> Result<()> {
    let protocol = backends.protocol;
    let service = service_with(backends, "Flaky", "flaky", fault).await?;
    let load = Load::start(&service.call, &service.nodes[..1], CLIENTS, FLAKY_CALL_INTERVAL);
    let began = Instant::now();
    loop {
        let is_last_poll = began.elapsed() > EJECTION_TIME_MAX;
        if is_ejected(&service, backends.address("flaky"))? {
            report
                .figure(&format!("{protocol}_ejected_after_s"), (began.elapsed().as_secs_f64() * 10.0).round() / 10.0);
            break;
        }
        if is_last_poll {
            report.fail(format!("{protocol}: the flaky instance was not ejected within {EJECTION_TIME_MAX:?}"));
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    load.stop_after(0).await.map(drop)
}

fn is_ejected(service: &TestService<'_>, address: &str) -> Result<bool> {
    let description = service.describe()?;
    let instances = description["traffic"]["instances"].as_array().context("the description has no traffic")?;
    let instance = instances.iter().find(|instance| instance["address"] == address);
    Ok(instance.and_then(|instance| instance["ejected_by"].as_array()).is_some_and(|nodes| !nodes.is_empty()))
}
