//! `weft apply` and `weft export` against an empty cluster.

use std::io::{Read, Write};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tempfile::TempDir;
use weft_e2e::cluster::{Cluster, command, repository_file, weft};
use weft_sdk::Client;

const CART_PROTO: &str =
    "syntax = 'proto3'; package shop; message Item {} service Cart { rpc Get(Item) returns (Item); }";
const WITH_FILES: &str = "namespace = 'files'
topics = [{ name = 'items', partitions = 1 }]
schemas = [{ topic = 'items', type = 'protobuf', message = 'shop.Item', file = 'cart.proto' }]
services = [{ name = 'shop.Cart', descriptors_file = 'cart.proto' }]";

/// Applies `text` from stdin, and returns the JSON report or the JSON error.
fn apply(node: &str, text: &str, flags: &[&str]) -> Result<Value> {
    let mut apply = command()?;
    apply.args(["--server", node, "--json", "apply", "-f", "-"]).args(flags);
    apply.env("WEBHOOK_DEFAULT_ORDERS_MAIL", "/mail?key=5ec2e7");
    let mut child = apply.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    child.stdin.take().context("stdin")?.write_all(text.as_bytes())?;
    let output = child.wait_with_output()?;
    Ok(serde_json::from_slice(if output.status.success() { &output.stdout } else { &output.stderr })?)
}

fn change_count(report: &Value) -> Result<usize> {
    Ok(report["changes"].as_array().with_context(|| format!("apply failed: {report}"))?.len())
}

pub(super) async fn round_trip() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let node = &cluster.addresses()[0];
    let run = |words: &[&str]| weft(&[&["--server", node], words].concat());
    let mut file = String::new();
    repository_file("cli/client/src/apply/all_kinds.toml")?.read_to_string(&mut file)?;
    let objects = file.lines().filter(|line| line.starts_with("[[")).count();

    ensure!(change_count(&apply(node, &file, &["--dry-run"])?)? == objects, "a dry run does not list every object");
    // Only the node knows the shortest interval.
    let rejected = apply(node, &format!("{file}[[schedules]]\nname = 'x'\ntopic = 'prices'\nevery = '1s'"), &[])?;
    ensure!(rejected["code"] == "INVALID_ARGUMENT", "an interval of 1 s is not rejected: {rejected}");
    ensure!(run(&["export"])?.is_empty(), "a dry run or a rejected file has changed the cluster");

    // The fixture is an export, so these are the round trips of new and of changed objects.
    let edits = [
        ("\"7d\"", "\"8d\""),
        ("\"full\"", "\"none\""),
        ("max_deliveries = 5\n", ""),
        ("v1:90\", \"version=v2:10", "v1:50\", \"version=v2:50"),
        ("Billing/Handle", "Billing/HandleBatch"),
        ("0 3 * * *", "0 4 * * *"),
        ("\"publish\", \"call\"", "\"call\""),
    ];
    let edited = edits.iter().fold(file.clone(), |text, (old, new)| text.replace(old, new));
    for (text, changes) in [(&file, objects), (&edited, edits.len())] {
        let report = apply(node, text, &[])?;
        ensure!(change_count(&report)? == changes, "expected {changes} changes: {report}");
        let exported = run(&["export"])?;
        ensure!(exported.trim_end() == text.trim_end(), "the export differs from the file:\n{exported}");
        ensure!(change_count(&apply(node, text, &[])?)? == 0, "a second apply changes something");
    }
    ensure!(run(&["--json", "handler", "list"])?.contains("/mail?key=5ec2e7"), "the webhook lacks its query");

    run(&["service", "register", "shop.Stock", "--address", "127.0.0.1:9"])?;
    let split = "[[services]]\nname = 'shop.Stock'\nsplit = 'version=v3:100'";
    let rejected = apply(node, split, &[])?;
    let message = rejected["message"].as_str().unwrap_or_default();
    ensure!(message.starts_with("stdin:3:") && message.contains("version=v3"), "an empty subset: {rejected}");
    ensure!(change_count(&apply(node, split, &["--force"])?)? == 1, "--force does not accept an empty subset");

    let directory = TempDir::with_prefix("weft-e2e-apply-")?;
    let path = directory.path().join("shop.toml");
    std::fs::write(directory.path().join("cart.proto"), CART_PROTO)?;
    std::fs::write(&path, WITH_FILES)?;
    for expected in ["3 created", "3 unchanged"] {
        let printed = run(&["apply", "-f", path.to_str().context("a UTF-8 path")?])?;
        ensure!(printed.contains(expected), "expected {expected}: {printed}");
    }
    let everything = run(&["export", "--all-namespaces"])?;
    ensure!(everything.contains("descriptors = "), "descriptors are not exported: {everything}");
    ensure!(change_count(&apply(node, &everything, &[])?)? == 0, "the export of all namespaces changes something");
    prune(node).await
}

/// Prunes the objects of `round_trip`.
async fn prune(node: &str) -> Result<()> {
    let run = |words: &[&str]| weft(&[&["--server", node], words].concat());
    let before = run(&["export", "--all-namespaces"])?;
    for (text, flags) in [("", &["--prune"][..]), (WITH_FILES, &["--namespace", "default"])] {
        let rejected = apply(node, text, flags)?;
        ensure!(rejected["code"] == "INVALID_ARGUMENT", "{flags:?} is not rejected: {rejected}");
    }
    let kept = "quotas = []\nroles = []\n[[topics]]\nname = 'orders'";
    ensure!(
        change_count(&apply(node, kept, &["--prune", "--delete-topics", "--dry-run"])?)? > 10,
        "the plan is too short"
    );
    ensure!(run(&["export", "--all-namespaces"])? == before, "a dry run or a rejected file has changed the cluster");

    let client = Client::connect([node]).await?;
    let consumer = client.subscriber("orders").group("busy").await?;
    let began = Instant::now();
    while client.groups().describe("orders", "busy").await?.members.is_empty() {
        ensure!(began.elapsed() < Duration::from_secs(60), "the consumer is not listed");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let exported_names = || -> Result<Vec<String>> {
        let exported = run(&["export"])?;
        ensure!(!exported.contains("[[quotas]]") && !exported.contains("[[schemas]]"), "not pruned: {exported}");
        Ok(exported.lines().filter_map(|line| Some(line.strip_prefix("name = ")?.replace('"', ""))).collect())
    };
    for (flags, expected) in
        [(&["--prune"][..], "orders prices busy admin"), (&["--prune", "--delete-topics"], "orders busy admin")]
    {
        change_count(&apply(node, kept, flags)?)?;
        let names = exported_names()?.join(" ");
        ensure!(names == expected, "{flags:?} leaves {names}");
        ensure!(change_count(&apply(node, kept, flags)?)? == 0, "a second run with {flags:?} changes something");
    }
    drop(consumer);
    ensure!(client.services().describe("shop.Stock").await?.instances.len() == 1, "an instance was deregistered");
    ensure!(run(&["export", "--namespace", "files"])?.contains("[[schemas]]"), "another namespace was pruned");
    Ok(())
}
