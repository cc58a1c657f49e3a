//! The CLI against real nodes, and the signal handling of the processes that it starts.

mod apply;
mod bench;
mod connection_limit;
mod discards;
mod files;
mod lock;
mod manual;
mod offsets;
mod options;
mod text;
mod version;

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};
use weft_e2e::cluster::{Cluster, command, free_ports, weft};
use weft_e2e::ports::adjacent_ports;

use crate::report::Report;

/// The longest wait for any condition.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The CLI retries transient failures for 10 s. A permanent rejection must be reported sooner than that.
const REFUSED_MAX: Duration = Duration::from_secs(8);
/// `weft dev` reserves this many consecutive ports for each node.
const DEV_PORTS: u16 = 10;

/// Runs the checks sequentially, and continues after a failure.
pub(crate) async fn run() -> Report {
    let mut report = Report::new("command-line");
    if let Some(prefixes) = manual::selection() {
        note(&mut report, &format!("the commands of the manual's pages {prefixes}"), manual::manual());
        return report;
    }
    match Cluster::start(1).await {
        Ok(mut cluster) => {
            note(&mut report, "events as they were published", events(&cluster.addresses()[0]));
            note(&mut report, "control characters", text::control_characters(&cluster.addresses()[0]));
            note(&mut report, "spreadsheet exports", text::spreadsheet_exports(&cluster.addresses()[0]));
            note(&mut report, "an event ID", text::event_id(&cluster.addresses()[0]));
            note(&mut report, "discarded events", discards::need_consent(&cluster.addresses()[0]));
            note(&mut report, "Kafka offsets", offsets::kafka_offsets(&cluster.addresses()[0]));
            note(&mut report, "byte order marks", text::byte_order_marks(&cluster.addresses()[0]));
            note(&mut report, "a service that is deleted", delete_service(&cluster.addresses()[0]));
            note(&mut report, "files over connections that break", files::files(&cluster.addresses()[0]));
            note(&mut report, "the routes of an HTTP service", routes(&cluster.addresses()[0]));
            note(&mut report, "a call that is given up", options::call_timeout(&cluster.addresses()[0]).await);
            note(&mut report, "the members of a group", options::members(&cluster.addresses()[0]).await);
            note(&mut report, "the quickstart, twice", options::quickstart(&cluster.addresses()[0]));
            note(&mut report, "the processes of a lock", lock::nothing_outlives_it(&cluster.addresses()[0]));
            note(&mut report, "benchmarks", bench::cleans_up(&cluster.addresses()[0]));
            note(&mut report, "the version", version::is_reported(&cluster.addresses()[0]));
            note(&mut report, "a node that gets a SIGHUP", hang_up(&mut cluster).await);
        }
        Err(error) => report.fail(format!("{error:#}")),
    }
    note(&mut report, "apply and export", apply::round_trip().await);
    note(&mut report, "the home directory", text::home_directory());
    note(&mut report, "the connection limit", connection_limit::is_named().await);
    note(&mut report, "servers that are not there", without_server());
    note(&mut report, "a certificate for some days", options::certificate_days());
    note(&mut report, "weft dev with TLS", dev_with_tls());
    note(&mut report, "the commands of the manual", manual::manual());
    // Under `nohup`, children would inherit the ignored SIGHUP. A signal that has a handler is reset to its default.
    if let Err(error) = signal(SignalKind::hangup()) {
        report.fail(format!("install a handler for SIGHUP: {error}"));
    }
    for signal in [Signal::TERM, Signal::HUP, Signal::USR1] {
        note(&mut report, &format!("weft dev that gets {signal:?}"), dev_ends_by(signal));
    }
    report
}

fn note(report: &mut Report, what: &str, checked: Result<()>) {
    report.figure(what, checked.is_ok());
    if let Err(error) = checked {
        report.fail(format!("{what}: {error:#}"));
    }
}

/// Polls until a condition holds.
fn until(what: &str, holds: impl Fn() -> Result<bool>) -> Result<()> {
    let began = Instant::now();
    while !holds()? {
        ensure!(began.elapsed() < TIMEOUT, "timed out after {TIMEOUT:?} waiting until {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}

/// Data from a JSON Lines file is printed byte for byte, for each way to choose the start position.
fn events(node: &str) -> Result<()> {
    const DATA: [&str; 3] = [r#"{"b":1e400,"a":12345678901234567890123}"#, "[ 2,  1 ]", r#"{"bell":"\u0007"}"#];
    let directory = TempDir::with_prefix("weft-e2e-events-").context("create a directory")?;
    let file = directory.path().join("events.json");
    let lines: String = DATA.iter().map(|data| format!("{{\"key\": \"k\", \"data\": {data}}}\n")).collect();
    std::fs::write(&file, lines)?;
    let run = |words: &[&str]| weft(&[&["--server", node], words].concat());
    run(&["topic", "create", "printed", "--partitions", "1"])?;
    run(&["publish", "printed", "--json-lines", file.to_str().context("the path is not UTF-8")?])?;
    let cases: [(&[&str], &[&str]); 4] = [
        (&["--from", "earliest", "--raw"], &DATA),
        (&["--since", "1h", "--raw"], &DATA),
        (&["--last", "1", "--raw"], &DATA[2..]),
        (&["--from", "1", "--format", "{data}"], &DATA[1..]),
    ];
    for (flags, expected) in cases {
        let printed = run(&[&["subscribe", "printed", "--until-end"], flags].concat())?;
        ensure!(printed.lines().eq(expected.iter().copied()), "{flags:?} prints {printed:?}");
    }
    Ok(())
}

/// Deleting a service that has instances requires `--force`, and removes them too.
fn delete_service(node: &str) -> Result<()> {
    let service = |more: &[&str]| weft(&[&["--server", node, "service"], more].concat());
    service(&["register", "shop.Cart", "--address", "127.0.0.1:9"])?;
    let refused = service(&["delete", "shop.Cart"]).err().context("a service with an instance was deleted")?;
    ensure!(refused.to_string().contains("--force"), "the error suggests no remedy: {refused:#}");
    ensure!(service(&["list"])?.contains("shop.Cart"), "it is gone although that was refused");
    service(&["delete", "shop.Cart", "--force"])?;
    ensure!(!service(&["list"])?.contains("shop.Cart"), "it is still there");
    service(&["describe", "shop.Cart"]).err().context("it is still described")?;
    Ok(())
}

/// An HTTP service's routes are printed, do not accumulate, and can be replaced. `weft call` on such a service shows
/// the right way to call it.
fn routes(node: &str) -> Result<()> {
    let run = |words: &[&str]| weft(&[&["--server", node], words].concat());
    let register = |address: &str, more: &[&str]| {
        run(&[&["service", "register", "http:site", "--address", address], more].concat())
    };
    register("127.0.0.1:9", &["--host", "site.example", "--check", "http:/healthz"])?;
    let second = register("127.0.0.2:9", &[])?;
    ensure!(second.contains("routes: http://site.example;"), "it took another route: {second}");
    let again = register("127.0.0.1:9", &[])?;
    ensure!(again.contains("health check changed from http:/healthz to tcp"), "the check went silently: {again}");
    run(&["service", "configure", "http:site", "--host", "new.example", "--path", "/x"])?;
    let described = run(&["service", "describe", "http:site"])?;
    ensure!(described.contains("http://new.example/x") && !described.contains("http://site.example"), "{described}");
    let called = run(&["call", "http:site"]).err().context("it was called")?.to_string();
    ensure!(called.contains("/x -H 'host: new.example'"), "the error does not show how to call it: {called}");
    run(&["service", "delete", "http:site", "--force"]).map(drop)
}

/// A node reloads its configuration on SIGHUP and keeps running.
async fn hang_up(cluster: &mut Cluster) -> Result<()> {
    for count in 1..=2 {
        cluster.signal(0, Signal::HUP)?;
        until("the node logs the reload", || {
            Ok(cluster.log(0)?.matches("reloading certificate files").count() == count)
        })?;
    }
    cluster.check_alive()?;
    weft(&["--server", &cluster.addresses()[0], "topic", "list"]).map(drop)
}

/// A refused connection is reported promptly, and an empty `WEFT_SERVER` counts as unset.
fn without_server() -> Result<()> {
    let unused_address = format!("127.0.0.1:{}", free_ports(1)?[0]);
    let began = Instant::now();
    let refused =
        weft(&["--server", &unused_address, "topic", "list"]).err().context("a command without a server succeeded")?;
    let took = began.elapsed();
    ensure!(refused.to_string().matches("nothing listens on").count() == 1, "the error lacks the reason: {refused:#}");
    ensure!(took < REFUSED_MAX, "it took {took:?} to report the refused connection");
    // On a developer's machine, a node may be listening at the default address.
    let output = command()?.args(["topic", "list"]).env("WEFT_SERVER", "").output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success() || stderr.contains("127.0.0.1:7400"), "the default does not hold: {stderr}");
    Ok(())
}

/// With `--tls`, the ports of `weft dev` accept only TLS, and a misconfigured client gets the remedy. Health probes
/// need no TLS flags.
fn dev_with_tls() -> Result<()> {
    let directory = TempDir::with_prefix("weft-e2e-dev-").context("create a directory")?;
    let kept = directory.path().join("data");
    let kept = kept.to_str().context("the path is not UTF-8")?;
    let dev = Dev::start(directory.path(), &["--tls", "--dir", kept])?;
    let node = format!("127.0.0.1:{}", dev.port);
    let ca = format!("{kept}/clients/ca.pem");
    weft(&["--server", &node, "--tls-ca", &ca, "topic", "create", "orders"])?;
    let greeted = weft(&["--server", &node, "--tls-ca", &ca, "call", "weft.demo.v1.Greeter"])?;
    ensure!(greeted.contains("Greet"), "the demo service is not described: {greeted}");
    options::unknown_method(&["--server", &node, "--tls-ca", &ca]).context("a method that is not there")?;
    for (server, expected) in [(node.clone(), "put https://"), (format!("https://{node}"), "--tls-ca")] {
        let began = Instant::now();
        let refused = weft(&["--server", &server, "topic", "list"]).err().context("it is served")?.to_string();
        ensure!(refused.contains(expected), "{server}: the error lacks {expected:?}: {refused}");
        ensure!(began.elapsed() < REFUSED_MAX, "it took {:?} to fail", began.elapsed());
    }
    let admin = format!("127.0.0.1:{}", dev.port + 3);
    // The machine need not pass the check, but it must be examined.
    let checked = command()?.args(["--server", &node, "--tls-ca", &ca, "check", "--admin-listen", &admin]).output()?;
    let found = String::from_utf8_lossy(&checked.stdout);
    let stderr = String::from_utf8_lossy(&checked.stderr);
    ensure!(found.contains(": certificates"), "weft check has not looked at the machine: {found}{stderr}");
    weft(&["health", "--admin-listen", &admin]).map(drop)
}

/// `weft dev` removes its temporary directory when it exits.
fn dev_ends_by(signal: Signal) -> Result<()> {
    let directory = TempDir::with_prefix("weft-e2e-dev-").context("create a directory")?;
    let mut dev = Dev::start(directory.path(), &[])?;
    ensure!(is_empty(directory.path())? == Some(false), "it has no temporary directory: look elsewhere");
    let pid = i32::try_from(dev.process.id()).ok().and_then(Pid::from_raw).context("its id")?;
    kill_process(pid, signal).context("send the signal")?;
    let began = Instant::now();
    while dev.process.try_wait()?.is_none() {
        ensure!(began.elapsed() < TIMEOUT, "it still runs after {TIMEOUT:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
    ensure!(is_empty(directory.path())? == Some(true), "it leaves its temporary directory behind");
    Ok(())
}

fn is_empty(directory: &Path) -> Result<Option<bool>> {
    Ok(directory
        .exists()
        .then(|| std::fs::read_dir(directory))
        .transpose()?
        .map(|mut entries| entries.next().is_none()))
}

/// A running single-node `weft dev`. Dropping it kills the process.
struct Dev {
    process: Child,
    port: u16,
}

impl Dev {
    fn start(temporary: &Path, more: &[&str]) -> Result<Dev> {
        let port = adjacent_ports(DEV_PORTS)?;
        let mut command = command()?;
        command.args(["dev", "--nodes", "1", "--port", &port.to_string()]).args(more).env("TMPDIR", temporary);
        let process = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().context("start weft dev")?;
        let mut dev = Dev { process, port };
        let stdout = BufReader::new(dev.process.stdout.take().context("stdout is piped")?);
        for line in stdout.lines() {
            if line?.contains("Ctrl-C stops it") {
                return Ok(dev);
            }
        }
        bail!("it ended before it was up")
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
