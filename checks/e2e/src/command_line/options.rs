//! Individual options and output lines of the CLI, and the quickstart example.

use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tempfile::TempDir;
use weft_e2e::cluster::weft;
use weft_sdk::Client;

use super::until;
use crate::faults::http2::{SERVICE, instance, register};

/// A call that times out while its method runs is reported as possibly having taken effect.
pub(super) async fn call_timeout(node: &str) -> Result<()> {
    let _registration = register(&[node.to_owned()], &instance(h2::server::Builder::new()).await?).await?;
    let directory = TempDir::with_prefix("weft-e2e-call-").context("create a directory")?;
    let file = directory.path().join("rude.proto");
    let proto = "syntax = 'proto3'; package faults; message Empty {} service Rude { rpc Deaf(Empty) returns (Empty); }";
    std::fs::write(&file, proto)?;
    let method = format!("{SERVICE}/Deaf");
    let file = file.to_str().context("the path is not UTF-8")?;
    let called = weft(&["--server", node, "call", &method, "--proto", file, "--timeout", "500ms", "--json", "{}"]);
    let error = called.err().context("a method that never responds returned a result")?.to_string();
    ensure!(error.contains(r#""code":"DEADLINE""#) && error.contains(r#""retry":"IF_IDEMPOTENT""#), "{error}");
    Ok(())
}

/// A method that the service's reflection does not list is accepted only with `--force`. `target` has the flags that
/// select a `weft dev`.
pub(super) fn unknown_method(target: &[&str]) -> Result<()> {
    const GREETER: &str = "weft.demo.v1.Greeter";
    let service = |words: &[&str]| weft(&[target, &["service"], words].concat());
    let known = format!("{GREETER}/Greet");
    let unknown = format!("{GREETER}/Wave");
    service(&["configure", GREETER, "--add-idempotent", &known])?;
    let refused = service(&["configure", GREETER, "--add-idempotent", &unknown]).err().context("it is accepted")?;
    ensure!(refused.to_string().contains("use --force to add it anyway"), "the error suggests no remedy: {refused}");
    ensure!(!service(&["describe", GREETER])?.contains("Wave"), "it is there although it was refused");
    service(&["configure", GREETER, "--add-idempotent", &unknown, "--force"])?;
    ensure!(service(&["describe", GREETER])?.contains("Wave"), "it is not there with --force");
    Ok(())
}

/// A group's description lists the connected consumer, and none after it has closed.
pub(super) async fn members(node: &str) -> Result<()> {
    let client = Client::connect([node]).await?;
    client.topics().create("watched", 1).await?;
    let consumer = client.subscriber("watched").group("watchers").await?;
    let describe =
        |more: &[&str]| weft(&[&["--server", node, "group", "describe", "watched", "watchers"], more].concat());
    let members = || anyhow::Ok(serde_json::from_str::<Value>(&describe(&["--json"])?)?["members"].take());
    until("the consumer is listed", || Ok(members()?[0]["node"] == "n1"))?;
    let member = members()?[0].take();
    let text = describe(&[])?;
    for part in ["id", "address"] {
        let value = member[part].as_str().filter(|value| !value.is_empty());
        ensure!(value.is_some_and(|value| text.contains(value)), "the {part} of {member} is not in {text}");
    }
    consumer.close().await?;
    until("no consumer is listed", || Ok(describe(&[])?.contains("no consumer is connected")))
}

/// A certificate expires after the requested number of days.
pub(super) fn certificate_days() -> Result<()> {
    const DAYS: u64 = 30;
    let directory = TempDir::with_prefix("weft-e2e-ca-").context("create a directory")?;
    let dir = directory.path().to_str().context("the path is not UTF-8")?;
    let end_s = || anyhow::Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() + DAYS * 86_400);
    weft(&["ca", "init", "--dir", dir])?;
    let earliest = end_s()?;
    weft(&["ca", "issue", "n1", "--dir", dir, "--out", &format!("{dir}/new"), "--days", &DAYS.to_string()])?;
    let latest = end_s()?;
    let [ca, cert, key, data] = ["ca.pem", "new/n1.pem", "new/n1.key", "data"].map(|name| format!("{dir}/{name}"));
    let node = ["--name", "n1", "--dir", &data, "--listen", "127.0.0.1:7400", "--peer-listen", "127.0.0.1:7401"];
    let files = ["--ca-cert", &ca, "--cert", &cert, "--key", &key];
    let checked: Value = serde_json::from_str(&weft(&[&["config", "check", "--json"][..], &node, &files].concat())?)?;
    let until_s = checked["certificate_until_ms"].as_u64().context("the certificate's end")? / 1_000;
    ensure!((earliest..=latest).contains(&until_s), "it ends at {until_s}, not within {earliest} to {latest}");
    Ok(())
}

/// The quickstart can be run twice, and each run handles the events that it published.
pub(super) fn quickstart(node: &str) -> Result<()> {
    let program = std::env::current_exe()?.with_file_name("quickstart");
    for run in ["first", "second"] {
        let output = Command::new(&program).env("WEFT_SERVER", node).output().context("start quickstart")?;
        ensure!(output.status.success(), "the {run} run: {}", String::from_utf8_lossy(&output.stderr));
        let printed = String::from_utf8_lossy(&output.stdout);
        let missing = (0..10).find(|order| !printed.contains(&format!("handled order {order}\n")));
        ensure!(missing.is_none(), "the {run} run does not handle order {missing:?}: {printed}");
        let described = weft(&["--server", node, "group", "describe", "quickstart", "billing"])?;
        ensure!(described.contains(": 0 unacked events"), "after the {run} run: {described}");
    }
    Ok(())
}
