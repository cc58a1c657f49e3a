//! `weft cluster upgrade check` of this build against nodes of the last release.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_e2e::cluster::{command, weft};
use weft_sdk::Client;

/// The configuration file of the last release's package.
const RELEASED_CONFIG: &str = include_str!("../../../compat/interfaces/weft.toml");

/// Checks the report for an empty cluster, and for one with affected objects, which are deleted again.
pub(super) async fn check(client: &Client, node: &str, directory: &Path) -> Result<()> {
    let file = directory.join("released.toml");
    std::fs::write(&file, RELEASED_CONFIG)?;
    let config = ["--config", file.to_str().context("a path in UTF-8")?, "--set", "api.insecure=true"];
    expect(node, &config[2..], 0, &[])?;
    expect(node, &[], 3, &[])?;

    let run = |line: &str| weft(&[&["--server", node][..], &line.split(' ').collect::<Vec<_>>()].concat());
    run("topic create affected --compacted --partitioner murmur2")?;
    run("service configure http:affected --create")?;
    run("handler bind affected mail http:affected/jobs")?;
    let expected = [
        ("changed defaults", "released.toml:"),
        ("deleted keys", "group mail of topic default/affected"),
        ("compacted topics", "topic default/affected"),
        ("handler paths", "/jobs of http:affected"),
    ];
    expect(node, &config, 1, &expected)?;

    client.topics().delete("affected").await?;
    Ok(client.services().delete("http:affected").await?)
}

/// Checks the exit status, and that exactly the `expected` subjects are found, each with an object that contains the text.
fn expect(node: &str, flags: &[&str], status: i32, expected: &[(&str, &str)]) -> Result<()> {
    let output = command()?.args(["--server", node, "--json", "cluster", "upgrade", "check"]).args(flags).output()?;
    let printed = String::from_utf8([output.stdout.as_slice(), &output.stderr].concat())?;
    ensure!(output.status.code() == Some(status), "with {flags:?}, the status is not {status}: {printed}");

    let items: Vec<Value> = serde_json::from_slice(&output.stdout).with_context(|| format!("read {printed}"))?;
    let found: Vec<&Value> = items.iter().filter(|item| item["verdict"] == "found").collect();
    let matches = |(item, (about, object)): (&&Value, &(&str, &str))| {
        item["about"] == *about && item["objects"].to_string().contains(object)
    };
    ensure!(
        found.len() == expected.len() && found.iter().zip(expected).all(matches),
        "expected {expected:?}: {printed}"
    );
    ensure!(status == 3 || items.iter().all(|item| item["verdict"] != "skipped"), "a step was skipped: {printed}");
    Ok(())
}
