//! The S3 client of `weft backup` against a mock store: outages, stalled responses, full buckets, proxies and prefixes.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use weft_e2e::cluster::{Cluster, binary};
use weft_sdk::Client;

use super::dataset;
use super::store::{Stall, Store};
use crate::harness;
use crate::report::Report;

/// A command that runs for longer than this hangs.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);
const LOCATION: &str = "s3://bucket/weft";
const PRUNE: [&str; 5] = ["prune", "--from", LOCATION, "--keep-last", "1"];

type Variables<'a> = &'a [(&'a str, &'a str)];

/// Runs the check.
pub(crate) async fn run() -> Report {
    let mut report = harness::report("backup-s3", None::<Infallible>);
    match Cluster::start(1).await {
        Ok(cluster) => harness::run_on(cluster, false, &mut report, check).await,
        Err(error) => report.fail(format!("{error:#}")),
    }
    report
}

async fn check(cluster: &mut Cluster, report: &mut Report) -> Result<()> {
    let client = Client::connect(cluster.addresses()).await?;
    client.topics().create("notes", 1).await?;
    dataset::publish(&client, "notes", 0..10).await?;
    let setup =
        async || Ok::<_, anyhow::Error>(Setup { store: Store::start().await?, server: cluster.addresses().join(",") });
    let results = [
        ("a stall", retries_after_a_stall(&setup().await?).await),
        ("constant stalls", fails_if_every_response_stalls(&setup().await?).await),
        ("an outage", retries_errors_and_truncated_listings(&setup().await?).await),
        ("a full bucket", prunes_a_full_bucket_unless_a_backup_runs(&setup().await?).await),
        ("no deletions", a_lock_that_cannot_be_deleted_is_released(&setup().await?).await),
        ("proxies", uses_proxies(&setup().await?).await),
        ("prefixes", keeps_prefixes_and_reads_encoded_ones(&setup().await?).await),
        ("no CA certificates", works_without_ca_certificates(&setup().await?).await),
    ];
    for (name, result) in results {
        if let Err(error) = result {
            report.fail(format!("{name}: {error:#}"));
        }
    }
    Ok(())
}

struct Setup {
    store: Store,
    server: String,
}

impl Setup {
    /// Runs `weft backup` with only the store's variables and `variables`. The inner error is the command's own.
    async fn try_backup(&self, arguments: &[&str], variables: Variables<'_>) -> Result<Result<Value, String>> {
        let endpoint = &self.store.endpoint;
        let mut command = tokio::process::Command::new(binary()?);
        command.args(["--json", "--server", &self.server, "backup"]).args(arguments).kill_on_drop(true);
        command.env_clear().env("AWS_ENDPOINT_URL", &endpoint.url).env("AWS_REGION", "eu-central-1");
        command.env("AWS_ACCESS_KEY_ID", &endpoint.key).env("AWS_SECRET_ACCESS_KEY", &endpoint.secret);
        let output = tokio::time::timeout(HANG_TIMEOUT, command.envs(variables.iter().copied()).output()).await;
        let output = output.with_context(|| format!("backup {} hangs", arguments.join(" ")))??;
        if !output.status.success() {
            return Ok(Err(String::from_utf8_lossy(&output.stderr).into_owned()));
        }
        Ok(Ok(serde_json::from_slice(&output.stdout).context("weft prints JSON")?))
    }

    async fn backup(&self, arguments: &[&str], variables: Variables<'_>) -> Result<Value> {
        match self.try_backup(arguments, variables).await? {
            Ok(result) => Ok(result),
            Err(error) => bail!("backup {}: {error}", arguments.join(" ")),
        }
    }
}

async fn retries_after_a_stall(setup: &Setup) -> Result<()> {
    setup.backup(&["create", "--to", LOCATION], &[]).await?;
    setup.store.stall(Stall::Objects(1));
    let verified = setup.backup(&["verify", "--from", LOCATION], &[("AWS_READ_TIMEOUT", "1s")]).await?;
    ensure!(verified["objects"] == 1, "verified {verified}");
    Ok(())
}

async fn fails_if_every_response_stalls(setup: &Setup) -> Result<()> {
    setup.backup(&["create", "--to", LOCATION], &[]).await?;
    let variables = [("AWS_TIMEOUT", "500ms"), ("AWS_MAX_ATTEMPTS", "1")];
    for (stall, command) in [
        (Stall::Listings, &["create", "--to", LOCATION][..]),
        (Stall::Listings, &["list", "--from", LOCATION]),
        (Stall::Objects(usize::MAX), &["list", "--from", LOCATION]),
        (Stall::Objects(usize::MAX), &["verify", "--from", LOCATION]),
        (Stall::Objects(usize::MAX), &["restore", "--from", LOCATION, "--takeover"]),
    ] {
        setup.store.stall(stall);
        let error = setup.try_backup(command, &variables).await?.err().context("a stalled response is accepted")?;
        ensure!(error.contains("timed out"), "{command:?} does not report the timeout: {error}");
    }
    Ok(())
}

async fn retries_errors_and_truncated_listings(setup: &Setup) -> Result<()> {
    // More failures than `object_store` retries.
    setup.store.fail_requests(6);
    setup.backup(&["create", "--to", LOCATION], &[]).await?;
    setup.store.truncate_listings(2);
    let listed = setup.backup(&["list", "--from", LOCATION], &[]).await?;
    ensure!(listed.as_array().is_some_and(|backups| backups.len() == 1), "listed {listed}");
    Ok(())
}

/// Adds objects that no backup needs.
fn add_unused_objects(store: &Store, count: u64) {
    for first in 0..count {
        store.insert(format!("bucket/weft/events/c0ffee-1/0/{first:020}-{:020}-1-1-1-{:064}", first + 1, 0), "x");
    }
}

fn begin_backup(store: &Store) {
    store.insert("bucket/weft/locks/1.backup".to_owned(), "");
}

async fn prunes_a_full_bucket_unless_a_backup_runs(setup: &Setup) -> Result<()> {
    for _ in 0..2 {
        setup.backup(&["create", "--to", LOCATION], &[]).await?;
    }
    add_unused_objects(&setup.store, 100);
    setup.store.limit(0);

    begin_backup(&setup.store);
    let pruned = setup.backup(&PRUNE, &[]).await?;
    ensure!(pruned["deferred"] == true && pruned["objects"] == 0 && pruned["kept"] == 1, "during a backup: {pruned}");
    setup.store.rename("bucket/weft/locks/", "elsewhere/");
    let pruned = setup.backup(&PRUNE, &[]).await?;
    ensure!(pruned["deferred"] == false && pruned["objects"] == 100, "pruned {pruned}");

    add_unused_objects(&setup.store, 100);
    setup.store.after_deletion(begin_backup);
    let error = setup.try_backup(&PRUNE, &[]).await?.err().context("a backup began unnoticed")?;
    ensure!(error.contains("weft backup verify"), "the error has no remedy: {error}");
    setup.store.rename("bucket/weft/locks/", "elsewhere/");

    // The first round makes space for a lock, under which the prune continues.
    setup.store.after_deletion(|store| store.limit(usize::MAX));
    let pruned = setup.backup(&PRUNE, &[]).await?;
    ensure!(pruned["objects"] == 68 && pruned["kept"] == 1, "pruned {pruned}");
    setup.backup(&["verify", "--from", LOCATION], &[]).await.map(drop)
}

async fn a_lock_that_cannot_be_deleted_is_released(setup: &Setup) -> Result<()> {
    setup.store.allow_deletions(false);
    setup.backup(&["create", "--to", LOCATION], &[]).await?;
    setup.store.allow_deletions(true);
    add_unused_objects(&setup.store, 1);
    let pruned = setup.backup(&PRUNE, &[]).await?;
    ensure!(pruned["objects"] == 1 && setup.store.count("bucket/weft/locks/") == 0, "pruned {pruned}");
    Ok(())
}

/// The mock also serves requests that are meant for a proxy, so the objects show which of two stores was used.
async fn uses_proxies(setup: &Setup) -> Result<()> {
    let proxy = Store::start().await?;
    let url = proxy.endpoint.url.as_str();
    for (name, variables, used, unused) in [
        ("upper", &[("HTTP_PROXY", url)][..], &proxy, &setup.store),
        ("lower", &[("http_proxy", url)], &proxy, &setup.store),
        ("aws", &[("AWS_PROXY_URL", url)], &proxy, &setup.store),
        ("exempt", &[("HTTP_PROXY", url), ("NO_PROXY", "127.0.0.1")], &setup.store, &proxy),
    ] {
        setup.backup(&["create", "--to", &format!("s3://bucket/{name}")], variables).await?;
        let prefix = format!("bucket/{name}/");
        ensure!(used.count(&prefix) > 0 && unused.count(&prefix) == 0, "{variables:?} is ignored");
    }
    Ok(())
}

async fn keeps_prefixes_and_reads_encoded_ones(setup: &Setup) -> Result<()> {
    let location = "s3://bucket/büro ~50%/weft";
    let literal = "bucket/büro ~50%/weft/";
    let first = setup.backup(&["create", "--to", location], &[]).await?;
    ensure!(setup.store.count(literal) == 2, "the objects are not under the prefix as it was written");

    // Release 2 stored them here.
    setup.store.rename(literal, "bucket/b%C3%BCro %7E50%25/weft/");
    let id = first["id"].as_str().context("a backup has an ID")?;
    let restored = setup.backup(&["restore", "--from", location, "--prefix", "old."], &[]).await?;
    ensure!(restored["backup"] == id && restored["events"] == 10, "restored {restored}");

    let second = setup.backup(&["create", "--to", location], &[]).await?;
    ensure!(second["written"] == second["bytes"], "a new backup depends on the encoded prefix: {second}");
    let verified = setup.backup(&["verify", "--from", location], &[]).await?;
    ensure!(verified["backups"] == 2, "verified {verified}");
    Ok(())
}

async fn works_without_ca_certificates(setup: &Setup) -> Result<()> {
    let empty = tempfile::tempdir().context("create a directory")?;
    let path = empty.path().to_str().context("a directory with a plain name")?;
    setup.backup(&["create", "--to", LOCATION], &[("SSL_CERT_DIR", path)]).await.map(drop)
}
