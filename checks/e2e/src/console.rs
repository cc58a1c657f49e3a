//! The console of real nodes in headless Chromium: every page in wide and narrow, light and dark, and the user actions.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use weft_e2e::cluster::{Cluster, binary, weft};
use weft_e2e::machine::in_ci;
use weft_sdk::{Client, event};

use crate::python::Python;
use crate::python_harness;
use crate::report::Report;

/// The npm packages that the program needs in addition to the common ones.
pub(crate) const PACKAGES: [&str; 2] = ["playwright-core@1.66.1", "axe-core@4.14.2"];
/// The number of cases that must run: twenty pages in four views, seven user actions, and two ways for a page to
/// receive events.
const CASES: usize = 20 * 4 + 7 + 2;
/// Cases of `console_incident.js`: fifteen pages with long names, and nine tasks.
const INCIDENT_CASES: usize = 15 + 9;
/// Cases of `console_jobs.js`.
const JOB_CASES: usize = 8;
const EVENTS: usize = 60;
const TIMEOUT: Duration = Duration::from_secs(120);

/// Faults to inject; each must make the check fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// No event occurs that an open page could show.
    Live,
    /// The cross-site form is sent from the console's own origin.
    Foreign,
    /// A page does not declare its language.
    Label,
}

/// The command-line arguments of the check.
pub(crate) type Args = crate::harness::Args<Break>;

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    python_harness::python("console", args.how, args.keep, async |python, directory, cluster, report| {
        check(python, directory, cluster, report, args.how).await
    })
    .await
}

async fn check(
    python: &Python,
    directory: &Path,
    cluster: &mut Cluster,
    report: &mut Report,
    how: Option<Break>,
) -> Result<()> {
    let Some(chromium) = chromium(report)? else { return Ok(()) };
    let server = python.server("a", directory, "")?;
    let client = Client::connect(cluster.addresses()).await.context("connect")?;
    fill(&client, &cluster.addresses()[0], &server.address).await?;
    // Keep an observer connected while the pages are visited.
    let _observer = client.subscriber("orders").name("dashboard").observe().await.context("observe")?;

    let pictures = pictures()?;
    let chromium = text(&chromium)?;
    let pictures = text(&pictures)?;
    let broken = how.map(|how| format!("{how:?}").to_lowercase()).unwrap_or_default();
    let admin = &cluster.admin_addresses()[0];
    let node = &cluster.addresses()[1];
    let program = python.node_with(&PACKAGES, "console.js", &[chromium, admin, node, pictures, &broken])?;
    report.figure("pictures", pictures);
    report.cases(program.lines()?, CASES);
    // Every deliberate fault is in the first program.
    if how.is_none() {
        let binary = binary()?;
        let arguments = [chromium, text(&binary)?, admin, node, pictures];
        report.cases(python.node_with(&PACKAGES, "console_incident.js", &arguments)?.lines()?, INCIDENT_CASES);
        report.cases(python.node_with(&PACKAGES, "console_jobs.js", &arguments)?.lines()?, JOB_CASES);
    }
    Ok(())
}

/// Returns the directory for screenshots.
pub(crate) fn pictures() -> Result<PathBuf> {
    Ok(std::env::current_exe().context("find this executable")?.with_file_name("../console-pages"))
}

pub(crate) fn text(path: &Path) -> Result<&str> {
    path.to_str().context("the path is not UTF-8")
}

/// Creates some of every kind of object that the console shows.
async fn fill(client: &Client, node: &str, server: &str) -> Result<()> {
    let run = |arguments: &[&str]| weft(&[&["--server", node], arguments].concat()).map(drop);
    run(&["topic", "create", "orders", "--partitions", "4"])?;
    run(&["topic", "create", "payments"])?;
    run(&["service", "register", "shop.Cart", "--address", server])?;
    run(&["service", "register", "shop.Cart", "--address", "127.0.0.1:9"])?;
    run(&["service", "register", "e2e.Echo", "--address", server])?;
    run(&["handler", "bind", "payments", "ledger", "shop.Cart/Handle"])?;
    run(&["schedule", "create", "wake", "--topic", "orders", "--cron", "0 8 * * *", "--data", "good morning"])?;

    let mut consumer = client.subscriber("orders").group("billing").await?;
    let producer = client.producer("orders").open().await?;
    for number in 0..EVENTS {
        let data = format!(r#"{{"order":{number},"note":"<b>espresso</b>","paid":{}}}"#, number % 2 == 0);
        producer.send(event(format!("customer-{number}"), data)).await?;
    }
    producer.close().await.context("publish")?;
    run(&["group", "kafka", "seek", "warehouse", "--topic", "orders", "--to-start"])?;
    for number in 0..EVENTS {
        let delivery = tokio::time::timeout(TIMEOUT, consumer.next()).await.context("the events come")??;
        match number {
            0..3 => delivery.handle.park("no such customer"),
            _ => delivery.handle.ack(),
        }
    }
    consumer.close().await?;
    let parked = || weft(&["--server", node, "group", "parked", "list", "orders", "billing"]);
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while parked()?.matches("no such customer").count() < 3 {
        ensure!(tokio::time::Instant::now() < deadline, "the parked events are not listed");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// Finds Chromium or Chrome. In CI, installs Debian's Chromium if there is none.
pub(crate) fn chromium(report: &mut Report) -> Result<Option<PathBuf>> {
    let known = ["chromium", "chromium-browser", "google-chrome"];
    let starts = |name: &&str| {
        let version = Command::new(name).arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status();
        version.is_ok_and(|status| status.success())
    };
    if let Some(name) = known.into_iter().find(starts) {
        let paths = std::env::var_os("PATH").unwrap_or_default();
        let found = std::env::split_paths(&paths).map(|directory| directory.join(name)).find(|path| path.exists());
        return found.context("where Chromium is").map(Some);
    }
    if !in_ci() {
        report.skip("there is no Chromium: install the package `chromium`");
        return Ok(None);
    }
    // Without a font the screenshots have no text.
    let install = ["install", "-q", "-y", "--no-install-recommends", "chromium", "fonts-dejavu-core"];
    for arguments in [&["-q", "update"][..], &install] {
        let mut command = Command::new("apt-get");
        let status = command.args(arguments).env("DEBIAN_FRONTEND", "noninteractive").stdout(Stdio::null()).status();
        if !status.context("start apt-get")?.success() {
            bail!("apt-get cannot install chromium");
        }
    }
    Ok(Some(PathBuf::from("/usr/bin/chromium")))
}
