//! TLS on the API and admin ports, with Python clients, curl and the command line, also while certificates are
//! replaced. Also covers plaintext clients, and rotation of the cluster CA on running nodes.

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
use crate::{harness, python_harness};

/// The number of cases in `tls_client.py`.
const CASES: usize = 4;
/// How often certificates are replaced under load.
const REPLACED: u32 = 3;
/// How long the load runs with each certificate.
const LOAD_PER_CERTIFICATE: Duration = Duration::from_millis(1_500);
/// The minimum number of requests that the load must make.
const REQUESTS: usize = 100;
/// The longest wait for a node's log or metrics to show a change.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// Faults to inject. Each must make the check fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// Clients trust the wrong CA.
    Authority,
}

/// The command-line arguments of the check.
pub(crate) type Args = harness::Args<Break>;

/// A progress line of `tls_client.py load`.
#[derive(Deserialize)]
struct LoadProgress {
    requests: u64,
    failures: Vec<String>,
    certificates: u32,
}

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let mut report = harness::report("tls", args.how);
    if let Err(error) = start(&args, &mut report).await {
        report.fail(format!("{error:#}"));
    }
    report
}

async fn start(args: &Args, report: &mut Report) -> Result<()> {
    let Some(python) = python_harness::find_python(report)? else { return Ok(()) };
    let directory = TempDir::with_prefix("weft-e2e-tls-").context("create a directory for certificates")?;
    let ports = PortCertificates::create(directory.path())?;
    let trusted_ca = if args.how.is_some() {
        PortCertificates::create(&directory.path().join("other"))?.ca
    } else {
        ports.ca.clone()
    };
    let cert = ports.file("ports.pem");
    let key = ports.file("ports.key");
    // The harness starts and monitors the nodes without TLS.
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
        let arguments = ["conform", "--address", &node, "--admin", &admin, "--tls-ca", &trusted_ca];
        report.cases(python.program("tls_client.py", &arguments)?.lines::<Case>()?, CASES);
        check_command_line(&node, &trusted_ca, report);
        check_curl(&node, &trusted_ca, report)?;
        check_replacement_under_load(&python, &ports, &trusted_ca, cluster, report).await?;
        rollover::check(cluster, report).await
    };
    harness::run_on(cluster, args.keep, report, check).await;
    Ok(())
}

/// A CA for the API and admin ports, and a certificate issued by it.
struct PortCertificates {
    directory: String,
    ca: String,
}

impl PortCertificates {
    fn create(directory: &Path) -> Result<PortCertificates> {
        let directory = directory.to_str().context("the path is not UTF-8")?.to_owned();
        weft(&["ca", "init", "--dir", &directory, "--for-clients"])?;
        let ports = PortCertificates { ca: format!("{directory}/ca.pem"), directory };
        ports.issue()?;
        Ok(ports)
    }

    /// Replaces the certificate with a new one.
    fn issue(&self) -> Result<()> {
        let names = ["--ip", "127.0.0.1", "--dns", "localhost"];
        weft(&[&["ca", "issue", "ports", "--dir", &self.directory, "--replace"], &names[..]].concat()).map(drop)
    }

    fn file(&self, name: &str) -> String {
        format!("{}/{name}", self.directory)
    }
}

fn check_command_line(node: &str, ca: &str, report: &mut Report) {
    let created = weft(&["--server", &format!("https://{node}"), "--tls-ca", ca, "topic", "create", "encrypted"]);
    report.check(created.is_ok(), || format!("a topic was not created: {created:?}"));
    let unknown = weft(&["--server", &format!("https://{node}"), "topic", "list"]).err().map(|error| error.to_string());
    let has_hint = unknown.as_ref().is_some_and(|message| message.contains("--tls-ca"));
    report.check(has_hint, || format!("without the CA, weft gave {unknown:?}"));
}

/// Checks HTTP/2 and HTTP/1.1, if curl is installed.
fn check_curl(node: &str, ca: &str, report: &mut Report) -> Result<()> {
    let mut versions = Vec::new();
    for (flag, version) in [("--http2", "2"), ("--http1.1", "1.1")] {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--show-error", "--cacert", ca, flag, "--output", "/dev/null"]);
        curl.args(["--write-out", "%{http_code} %{http_version}", &format!("https://{node}/v1/topics")]);
        let Ok(output) = curl.output() else { return Ok(()) };
        let status_line = String::from_utf8(output.stdout)?;
        report.check(status_line == format!("200 {version}"), || {
            format!("curl {flag} printed {status_line:?}: {}", String::from_utf8_lossy(&output.stderr))
        });
        versions.push(version);
    }
    report.figure("curl", versions);
    Ok(())
}

/// Checks that no request fails while the certificate is replaced, even when the node reloads a half-written key.
async fn check_replacement_under_load(
    python: &Python,
    ports: &PortCertificates,
    trusted_ca: &str,
    cluster: &Cluster,
    report: &mut Report,
) -> Result<()> {
    let node = &cluster.addresses()[0];
    let client = python.program("tls_client.py", &["load", "--address", node, "--tls-ca", trusted_ca])?;
    let load = client.running::<LoadProgress>()?;
    // A failed request ends the waits early. It is reported below.
    let has_seen = |count: u32| {
        move |lines: &[LoadProgress]| {
            lines.last().is_some_and(|load| load.certificates >= count || !load.failures.is_empty())
        }
    };
    for replaced in 1..=REPLACED {
        load.until("the client sees the certificate", has_seen(replaced)).await?;
        tokio::time::sleep(LOAD_PER_CERTIFICATE).await;
        std::fs::write(ports.file("ports.key"), "half")?;
        cluster.signal(0, Signal::HUP)?;
        wait_for_log(cluster, "contains no PEM private key").await?;
        ports.issue()?;
        cluster.signal(0, Signal::HUP)?;
    }
    load.until("the client sees the last certificate", has_seen(REPLACED + 1)).await?;
    load.until("there are enough requests", |lines| lines.len() >= REQUESTS).await?;
    let load = load.finish().await?.pop().context("the load printed nothing")?;
    let failures = &load.failures;
    report.figure("requests", load.requests);
    report.check(load.requests >= REQUESTS as u64, || format!("only {} requests were made", load.requests));
    report.check(failures.is_empty(), || format!("{} requests failed, the first: {}", failures.len(), failures[0]));
    let seen = load.certificates;
    report.check(seen > REPLACED, || format!("{seen} certificates were seen, of {}", REPLACED + 1));
    Ok(())
}

async fn wait_for_log(cluster: &Cluster, what: &str) -> Result<()> {
    let began = Instant::now();
    while !cluster.log(0)?.contains(what) {
        ensure!(began.elapsed() < RELOAD_TIMEOUT, "the node did not log {what:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}
