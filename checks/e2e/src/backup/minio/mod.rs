//! Backups to a real S3 server: signatures, an outage, credentials that cannot delete, and a full bucket.

pub(crate) mod server;

use std::convert::Infallible;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_e2e::cluster::Cluster;
use weft_sdk::Client;

use self::server::{BUCKET, Minio};
use super::dataset::{self, EVENTS, ORDERS};
use super::{BackupCommand, Endpoint, TIMEOUT};
use crate::harness;
use crate::report::Report;

const LOCATION: &str = "s3://backups/weft";
const CREATE: [&str; 4] = ["backup", "create", "--to", LOCATION];
const VERIFY: [&str; 4] = ["backup", "verify", "--from", LOCATION];
const PRUNE: [&str; 6] = ["backup", "prune", "--from", LOCATION, "--keep-last", "1"];
const OUTAGE: Duration = Duration::from_secs(60);

/// Runs the check.
pub(crate) async fn run() -> Report {
    let mut report = harness::report("backup-minio", None::<Infallible>);
    if let Err(error) = start(&mut report).await {
        report.fail(format!("{error:#}"));
    }
    report
}

async fn start(report: &mut Report) -> Result<()> {
    let Some(programs) = server::install()? else {
        report.skip("there is no MinIO: install micromamba, which gets it from conda-forge");
        return Ok(());
    };
    let minio = Minio::create(&programs).await?;
    let check = async |cluster: &mut Cluster, _: &mut Report| {
        let nodes = cluster.addresses();
        let mut setup = Setup { minio, client: Client::connect(nodes.clone()).await?, nodes };
        setup.survives_an_outage().await.context("an outage")?;
        setup.rejects_a_wrong_key().context("a wrong key")?;
        setup.prunes_after_an_append_only_backup().await.context("credentials that cannot delete")?;
        setup.prunes_a_full_bucket().await.context("a full bucket")
    };
    harness::run_on(Cluster::start(1).await?, false, report, check).await;
    Ok(())
}

struct Setup {
    minio: Minio,
    client: Client,
    nodes: Vec<String>,
}

impl Setup {
    fn run_as(&self, user: &Endpoint, arguments: &[&str]) -> Result<Value> {
        BackupCommand::start_with(&self.nodes, arguments, Some(user))?.json()
    }

    fn run(&self, arguments: &[&str]) -> Result<Value> {
        self.run_as(&self.minio.root, arguments)
    }

    /// Replaces the topic, so that earlier backups hold objects that later ones do not need.
    async fn refill(&self) -> Result<()> {
        self.client.topics().delete(ORDERS).await?;
        self.client.topics().create(ORDERS, 40).await?;
        dataset::publish(&self.client, ORDERS, 0..500).await
    }

    /// MinIO is killed while one backup uploads, and another begins while it is down.
    async fn survives_an_outage(&mut self) -> Result<()> {
        self.client.topics().create(ORDERS, 64).await?;
        dataset::publish(&self.client, ORDERS, 0..2 * EVENTS).await?;
        let mut interrupted = BackupCommand::start_with(&self.nodes, &CREATE, Some(&self.minio.root))?;
        interrupted.until("an object is stored", async || Ok(self.minio.holds("weft/events"))).await?;
        self.minio.kill();
        ensure!(!self.minio.holds("weft/backups"), "the backup ended before the outage");
        let late = BackupCommand::start_with(&self.nodes, &CREATE, Some(&self.minio.root))?;
        tokio::time::sleep(OUTAGE).await;
        self.minio.start().await?;

        for backup in [interrupted, late] {
            let created = backup.json()?;
            ensure!(
                created["events"] == 2 * EVENTS && created["warnings"] == serde_json::json!([]),
                "created {created}"
            );
        }
        let again = self.run(&CREATE)?;
        ensure!(again["written"] == 0, "existing objects were uploaded again: {again}");
        self.run(&VERIFY)?;
        self.run(&["backup", "restore", "--from", LOCATION, "--prefix", "copy."])?;
        let copy = format!("copy.{ORDERS}");
        let original = dataset::digests(&self.client, ORDERS).await?;
        ensure!(dataset::digests(&self.client, &copy).await? == original, "the restored topic has other events");
        Ok(self.client.topics().delete(&copy).await?)
    }

    fn rejects_a_wrong_key(&self) -> Result<()> {
        let wrong = Endpoint { secret: "wrong".into(), ..self.minio.root.clone() };
        let refused = self.run_as(&wrong, &CREATE).err().context("it is accepted")?;
        ensure!(
            refused.to_string().contains("SignatureDoesNotMatch"),
            "the store's error is not reported: {refused:#}"
        );
        Ok(())
    }

    async fn prunes_after_an_append_only_backup(&self) -> Result<()> {
        self.refill().await?;
        self.run_as(&self.minio.append_only, &CREATE)?;
        ensure!(self.minio.holds("weft/locks"), "the backup has deleted its lock");
        self.prune()
    }

    async fn prunes_a_full_bucket(&self) -> Result<()> {
        self.refill().await?;
        self.run(&CREATE)?;
        // Each backup has 4 MiB, so one fits.
        self.minio.client(&["quota", "set", BUCKET, "--size", "6MiB"])?;
        let has_no_lock = |outcome: Result<Value>| {
            outcome
                .is_err_and(|error| ["write locks/", "QuotaExceeded"].iter().all(|it| error.to_string().contains(it)))
        };
        self.until_backups("cannot write their lock", has_no_lock).await?;
        self.prune()?;
        self.until_backups("succeed", |outcome| outcome.is_ok()).await
    }

    /// Checks that a prune frees space, and leaves the newest backup whole.
    fn prune(&self) -> Result<()> {
        let pruned = self.run(&PRUNE)?;
        ensure!(pruned["deferred"] == false && pruned["objects"].as_u64() >= Some(40), "pruned {pruned}");
        self.run(&VERIFY).map(drop)
    }

    /// MinIO notices a change of a bucket's size only after some seconds.
    async fn until_backups(&self, what: &str, holds: fn(Result<Value>) -> bool) -> Result<()> {
        let began = Instant::now();
        while !holds(self.run(&CREATE)) {
            ensure!(began.elapsed() < TIMEOUT, "timed out after {TIMEOUT:?} waiting until backups {what}");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        Ok(())
    }
}
