//! A Spring listener that writes in transactions, through rollbacks and a node kill.

use anyhow::{Context, Result, ensure};
use weft_e2e::cluster::Cluster;
use weft_e2e::machine;

use super::super::Break;
use super::super::endpoint::{Endpoint, Record};
use super::super::jobs::{Job, eventually, script};
use super::super::node_kill::without_coordinator;
use super::read_committed;

/// Also the name of the listener's group.
const TRANSFERS: &str = "spring.transfers";
const ENTRIES: [&str; 2] = ["spring.transfers.debits", "spring.transfers.credits"];
const TRANSFERS_PER_PHASE: usize = 9;

pub(in crate::kafka) async fn check(kafka: &Endpoint<'_>, cluster: &mut Cluster, fault: Option<Break>) -> Result<()> {
    machine::run(script("prepare-application").arg("spring")).context("install Spring Kafka")?;
    for topic in [TRANSFERS, ENTRIES[0], ENTRIES[1]] {
        kafka.create_topic(topic, 3, &[]).await?;
    }
    let properties = [
        format!("-Dbootstrap={}", kafka.bootstrap),
        format!("-Dtopic={TRANSFERS}"),
        format!("-Dtransactional={}", fault != Some(Break::Rollback)),
    ];
    let application = kafka.jobs.spawn("spring", script("spring-transactions").args(properties))?;
    let mut written = Vec::new();
    transfer(kafka, &application, &mut written).await?;
    without_coordinator(cluster, TRANSFERS, async || transfer(kafka, &application, &mut written).await).await?;
    application.terminate().await
}

/// Writes more transfers. Every third one fails once, after its debit.
async fn transfer(kafka: &Endpoint<'_>, application: &Job, written: &mut Vec<String>) -> Result<()> {
    let name = |number: usize| format!("{}-{number}", if number.is_multiple_of(3) { "flaky" } else { "good" });
    let transfers = Vec::from_iter((written.len()..written.len() + TRANSFERS_PER_PHASE).map(name));
    kafka.write(TRANSFERS, &Vec::from_iter(transfers.iter().map(|name| Record::new(name, name)))).await?;
    written.extend(transfers);
    written.sort_unstable();

    for topic in ENTRIES {
        let mut entries = eventually(async || {
            application.check_running()?;
            let entries = read_committed(kafka, topic).await?;
            ensure!(written.iter().all(|name| entries.contains(name)), "{topic} has only {entries:?}");
            Ok(entries)
        })
        .await?;
        entries.sort_unstable();
        ensure!(entries == *written, "{topic} has an entry twice: {entries:?}");
    }
    Ok(())
}
