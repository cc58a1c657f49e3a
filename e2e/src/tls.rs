//! TLS on the ports for clients and operators: by Python's clients, curl and the command line, while certificates are replaced; and
//! those who come without it. And the authority of the nodes, replaced while they run.

mod rollover;

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde::Deserialize;
use tempfile::TempDir;
use weft_e2e::cluster::{Cluster, weft};

use crate::python::Python;
use crate::report::{Case, Report};
use crate::{beside, frame};

/// Cases of `tls_client.py`.
const CASES: usize = 4;
/// How often certificates are replaced under load.
const REPLACED: u32 = 3;
/// How long the load runs with each.
const EACH: Duration = Duration::from_millis(1_500);
/// Requests that are a load.
const REQUESTS: usize = 100;
/// How long a node may take to say something.
const SAID_MAX: Duration = Duration::from_secs(60);

/// Ways to spoil what clients do; each must make the check fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// They believe another authority.
    Authority,
}

/// What the command line says.
pub(crate) type Args = frame::Args<Break>;

/// What `tls_client.py load` says.
#[derive(Deserialize)]
struct Load {
    requests: u64,
    failures: Vec<String>,
    certificates: u32,
}

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let mut report = frame::report("tls", args.how);
    if let Err(error) = start(&args, &mut report).await {
        report.fail(format!("{error:#}"));
    }
    report
}

async fn start(args: &Args, report: &mut Report) -> Result<()> {
    let Some(python) = beside::find_python(report)? else { return Ok(()) };
    let folder = TempDir::with_prefix("weft-e2e-tls-").context("make a folder for certificates")?;
    let ports = Ports::make(folder.path())?;
    let believed = if args.how.is_some() { Ports::make(&folder.path().join("other"))?.ca } else { ports.ca.clone() };
    let cert = ports.file("ports.pem");
    let key = ports.file("ports.key");
    // Those who start and watch the nodes speak without TLS.
    let variables = [
        ("WEFT_API__TLS__CERT", &*cert),
        ("WEFT_API__TLS__KEY", &*key),
        ("WEFT_API__TLS__PLAIN", "true"),
        ("WEFT_ADMIN__TLS__CERT", &*cert),
        ("WEFT_ADMIN__TLS__KEY", &*key),
        ("WEFT_ADMIN__TLS__PLAIN", "true"),
    ];
    let cluster = Cluster::start_with(2, &variables).await?;
    let check = async |cluster: &mut Cluster, report: &mut Report| {
        let node = cluster.addresses()[0].clone();
        let admin = cluster.admin_addresses()[0].clone();
        let arguments = ["conform", "--address", &node, "--admin", &admin, "--tls-ca", &believed];
        report.cases(python.program("tls_client.py", &arguments)?.lines::<Case>()?, CASES);
        by_command_line(&node, &believed, report);
        by_curl(&node, &believed, report)?;
        replaced_under_load(&python, &ports, &believed, cluster, report).await?;
        rollover::check(cluster, report).await
    };
    frame::on(cluster, args.keep, report, check).await;
    Ok(())
}

/// An authority for ports, and a certificate of it.
struct Ports {
    folder: String,
    ca: String,
}

impl Ports {
    fn make(folder: &Path) -> Result<Ports> {
        let folder = folder.to_str().context("a folder with a plain name")?.to_owned();
        weft(&["ca", "init", "--dir", &folder, "--for-clients"])?;
        let ports = Ports { ca: format!("{folder}/ca.pem"), folder };
        ports.issue()?;
        Ok(ports)
    }

    /// Puts a new certificate in the place of the one that is there.
    fn issue(&self) -> Result<()> {
        let names = ["--ip", "127.0.0.1", "--dns", "localhost"];
        weft(&[&["ca", "issue", "ports", "--dir", &self.folder, "--replace"], &names[..]].concat()).map(drop)
    }

    fn file(&self, name: &str) -> String {
        format!("{}/{name}", self.folder)
    }
}

fn by_command_line(node: &str, ca: &str, report: &mut Report) {
    let created = weft(&["--server", &format!("https://{node}"), "--tls-ca", ca, "topic", "create", "encrypted"]);
    report.check(created.is_ok(), || format!("a topic was not created: {created:?}"));
    let unknown = weft(&["--server", &format!("https://{node}"), "topic", "list"]).err().map(|error| error.to_string());
    let is_told = unknown.as_ref().is_some_and(|told| told.contains("--tls-ca"));
    report.check(is_told, || format!("without the authority weft says {unknown:?}"));
}

/// HTTP/2 and HTTP/1.1, where there is a curl.
fn by_curl(node: &str, ca: &str, report: &mut Report) -> Result<()> {
    let mut versions = Vec::new();
    for (flag, version) in [("--http2", "2"), ("--http1.1", "1.1")] {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--show-error", "--cacert", ca, flag, "--output", "/dev/null"]);
        curl.args(["--write-out", "%{http_code} %{http_version}", &format!("https://{node}/v1/topics")]);
        let Ok(output) = curl.output() else { return Ok(()) };
        let said = String::from_utf8(output.stdout)?;
        report.check(said == format!("200 {version}"), || {
            format!("curl {flag} says {said:?}: {}", String::from_utf8_lossy(&output.stderr))
        });
        versions.push(version);
    }
    report.figure("curl", versions);
    Ok(())
}

/// No request fails while nodes get new certificates, and one that is half there.
async fn replaced_under_load(
    python: &Python,
    ports: &Ports,
    believed: &str,
    cluster: &Cluster,
    report: &mut Report,
) -> Result<()> {
    let node = &cluster.addresses()[0];
    let client = python.program("tls_client.py", &["load", "--address", node, "--tls-ca", believed])?;
    let load = client.running::<Load>()?;
    // A load that fails is over for this check, and says in the end why.
    let has_seen = |count: u32| {
        move |said: &[Load]| said.last().is_some_and(|load| load.certificates >= count || !load.failures.is_empty())
    };
    for replaced in 1..=REPLACED {
        load.until("it sees the certificate", has_seen(replaced)).await?;
        tokio::time::sleep(EACH).await;
        std::fs::write(ports.file("ports.key"), "half")?;
        cluster.signal(0, Signal::HUP)?;
        says(cluster, "contains no PEM private key").await?;
        ports.issue()?;
        cluster.signal(0, Signal::HUP)?;
    }
    load.until("it sees the last certificate", has_seen(REPLACED + 1)).await?;
    load.until("there are enough requests", |said| said.len() >= REQUESTS).await?;
    let load = load.end().await?.pop().context("the load says nothing")?;
    let failures = &load.failures;
    report.figure("requests", load.requests);
    report.check(load.requests >= REQUESTS as u64, || format!("{} requests are no load", load.requests));
    report.check(failures.is_empty(), || format!("{} requests failed, the first: {}", failures.len(), failures[0]));
    let seen = load.certificates;
    report.check(seen > REPLACED, || format!("{seen} certificates were seen, of {}", REPLACED + 1));
    Ok(())
}

async fn says(cluster: &Cluster, what: &str) -> Result<()> {
    let began = Instant::now();
    while !cluster.log(0)?.contains(what) {
        ensure!(began.elapsed() < SAID_MAX, "the node does not say {what:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}
