//! The command line against real nodes, and what signals do to the processes that it starts.

mod apply;
mod connection_limit;
mod files;
mod manual;
mod options;
mod text;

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

/// How long a process may take for what it is told to do.
const TIMEOUT: Duration = Duration::from_secs(120);
/// A question that nobody can answer is tried for 10 s; a refusal must not wait for that.
const REFUSED_MAX: Duration = Duration::from_secs(8);
/// `weft dev` reserves this many consecutive ports for each node.
const DEV_PORTS: u16 = 10;

/// Runs the checks one after another; one that fails does not hold up the rest.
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
            note(&mut report, "byte order marks", text::byte_order_marks(&cluster.addresses()[0]));
            note(&mut report, "a service that is deleted", delete_service(&cluster.addresses()[0]));
            note(&mut report, "files over connections that break", files::files(&cluster.addresses()[0]));
            note(&mut report, "the routes of an HTTP service", routes(&cluster.addresses()[0]));
            note(&mut report, "a call that is given up", options::call_timeout(&cluster.addresses()[0]).await);
            note(&mut report, "the members of a group", options::members(&cluster.addresses()[0]).await);
            note(&mut report, "the quickstart, twice", options::quickstart(&cluster.addresses()[0]));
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

/// Waits for what will be.
fn until(what: &str, holds: impl Fn() -> Result<bool>) -> Result<()> {
    let began = Instant::now();
    while !holds()? {
        ensure!(began.elapsed() < TIMEOUT, "after {TIMEOUT:?} it is not so that {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}

/// Data comes out byte for byte as it stood in a line of JSON, from wherever a person asks.
fn events(node: &str) -> Result<()> {
    const DATA: [&str; 3] = [r#"{"b":1e400,"a":12345678901234567890123}"#, "[ 2,  1 ]", r#"{"bell":"\u0007"}"#];
    let folder = TempDir::with_prefix("weft-e2e-events-").context("make a folder")?;
    let file = folder.path().join("events.json");
    let lines: String = DATA.iter().map(|data| format!("{{\"key\": \"k\", \"data\": {data}}}\n")).collect();
    std::fs::write(&file, lines)?;
    let run = |words: &[&str]| weft(&[&["--server", node], words].concat());
    run(&["topic", "create", "printed", "--partitions", "1"])?;
    run(&["publish", "printed", "--json-lines", file.to_str().context("a folder with a plain name")?])?;
    let cases: [(&[&str], &[&str]); 4] = [
        (&["--from", "earliest", "--raw"], &DATA),
        (&["--since", "1h", "--raw"], &DATA),
        (&["--last", "1", "--raw"], &DATA[2..]),
        (&["--from", "1", "--format", "{data}"], &DATA[1..]),
    ];
    for (asked, wanted) in cases {
        let printed = run(&[&["subscribe", "printed", "--until-end"], asked].concat())?;
        ensure!(printed.lines().eq(wanted.iter().copied()), "{asked:?} prints {printed:?}");
    }
    Ok(())
}

/// A service with instances goes only with `--force`, and they with it.
fn delete_service(node: &str) -> Result<()> {
    let service = |more: &[&str]| weft(&[&["--server", node, "service"], more].concat());
    service(&["register", "shop.Cart", "--address", "127.0.0.1:9"])?;
    let refused = service(&["delete", "shop.Cart"]).err().context("a service with an instance was deleted")?;
    ensure!(refused.to_string().contains("--force"), "the refusal does not say what would help: {refused:#}");
    ensure!(service(&["list"])?.contains("shop.Cart"), "it is gone although that was refused");
    service(&["delete", "shop.Cart", "--force"])?;
    ensure!(!service(&["list"])?.contains("shop.Cart"), "it is still there");
    service(&["describe", "shop.Cart"]).err().context("it is still described")?;
    Ok(())
}

/// They are told, do not pile up, and are replaced. Who takes the service for a gRPC service is told how it is called.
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
    ensure!(called.contains("/x -H 'host: new.example'"), "it does not say how: {called}");
    run(&["service", "delete", "http:site", "--force"]).map(drop)
}

/// It reads its configuration again and goes on.
async fn hang_up(cluster: &mut Cluster) -> Result<()> {
    for count in 1..=2 {
        cluster.signal(0, Signal::HUP)?;
        until("the node says so", || Ok(cluster.log(0)?.matches("reloading certificate files").count() == count))?;
    }
    cluster.check_alive()?;
    weft(&["--server", &cluster.addresses()[0], "topic", "list"]).map(drop)
}

/// A variable that is set to nothing is none, and a refused connection is said at once.
fn without_server() -> Result<()> {
    let nobody = format!("127.0.0.1:{}", free_ports(1)?[0]);
    let began = Instant::now();
    let refused = weft(&["--server", &nobody, "topic", "list"]).err().context("nobody listens there")?;
    let took = began.elapsed();
    ensure!(refused.to_string().matches("nothing listens on").count() == 1, "it does not say why: {refused:#}");
    ensure!(took < REFUSED_MAX, "it took {took:?} to say that nobody listens");
    // On the machine of a person who tries Weft, a node may listen where the default leads.
    let output = command()?.args(["topic", "list"]).env("WEFT_SERVER", "").output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success() || said.contains("127.0.0.1:7400"), "the default does not hold: {said}");
    Ok(())
}

/// Its ports speak TLS alone, commands within it do, and others are told what would be right. Probes need none.
fn dev_with_tls() -> Result<()> {
    let folder = TempDir::with_prefix("weft-e2e-dev-").context("make a folder")?;
    let kept = folder.path().join("data");
    let kept = kept.to_str().context("a folder with a plain name")?;
    let dev = Dev::start(folder.path(), &["--tls", "--dir", kept])?;
    let node = format!("127.0.0.1:{}", dev.port);
    let ca = format!("{kept}/clients/ca.pem");
    weft(&["--server", &node, "--tls-ca", &ca, "topic", "create", "orders"])?;
    let greeted = weft(&["--server", &node, "--tls-ca", &ca, "call", "weft.demo.v1.Greeter"])?;
    ensure!(greeted.contains("Greet"), "the demo service is not described: {greeted}");
    options::unknown_method(&["--server", &node, "--tls-ca", &ca]).context("a method that is not there")?;
    for (server, told) in [(node.clone(), "put https://"), (format!("https://{node}"), "--tls-ca")] {
        let began = Instant::now();
        let refused = weft(&["--server", &server, "topic", "list"]).err().context("it is served")?.to_string();
        ensure!(refused.contains(told), "{server}: it is not told {told:?}: {refused}");
        ensure!(began.elapsed() < REFUSED_MAX, "it took {:?} to say so", began.elapsed());
    }
    let admin = format!("127.0.0.1:{}", dev.port + 3);
    // Whether this machine is well does not matter, but that it is looked at.
    let checked = command()?.args(["--server", &node, "--tls-ca", &ca, "check", "--admin-listen", &admin]).output()?;
    let found = String::from_utf8_lossy(&checked.stdout);
    let told = String::from_utf8_lossy(&checked.stderr);
    ensure!(found.contains(": certificates"), "weft check has not looked at the machine: {found}{told}");
    weft(&["health", "--admin-listen", &admin]).map(drop)
}

/// Its temporary folder goes with it.
fn dev_ends_by(signal: Signal) -> Result<()> {
    let folder = TempDir::with_prefix("weft-e2e-dev-").context("make a folder")?;
    let mut dev = Dev::start(folder.path(), &[])?;
    ensure!(is_empty(folder.path())? == Some(false), "it has no temporary folder: look elsewhere");
    let pid = i32::try_from(dev.process.id()).ok().and_then(Pid::from_raw).context("its id")?;
    kill_process(pid, signal).context("send the signal")?;
    let began = Instant::now();
    while dev.process.try_wait()?.is_none() {
        ensure!(began.elapsed() < TIMEOUT, "it still runs after {TIMEOUT:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
    ensure!(is_empty(folder.path())? == Some(true), "it leaves its temporary folder behind");
    Ok(())
}

fn is_empty(folder: &Path) -> Result<Option<bool>> {
    Ok(folder.exists().then(|| std::fs::read_dir(folder)).transpose()?.map(|mut entries| entries.next().is_none()))
}

/// A `weft dev` of one node that is up; dropped, it is killed.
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
        let said = BufReader::new(dev.process.stdout.take().context("its stdout")?);
        for line in said.lines() {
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
