//! The console in headless Chromium, over TLS and with access control, while users repeat themselves and nodes fail.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::json;
use tempfile::TempDir;
use weft_e2e::cluster::{Cluster, SMALL_DATA_DIRS, binary, weft};

use crate::access::jwt::Provider;
use crate::console::{PACKAGES, chromium, pictures, text};
use crate::harness;
use crate::python_harness::find_python;
use crate::report::Report;

/// The modules in `node/console_faults` that need all nodes, each with its number of cases.
const SUITES: [(&str, usize); 4] = [("actions", 6), ("lists", 8), ("calls", 3), ("access", 5)];
const HEALTHY_MAX: Duration = Duration::from_secs(120);

/// Runs the check.
pub(crate) async fn run() -> Report {
    let mut report = Report::new("console-faults");
    if let Err(error) = start(&mut report).await {
        report.fail(format!("{error:#}"));
    }
    report
}

async fn start(report: &mut Report) -> Result<()> {
    let (Some(python), Some(chromium)) = (find_python(report)?, chromium(report)?) else { return Ok(()) };
    let directory = TempDir::with_prefix("weft-e2e-console-").context("create a directory for credentials")?;
    let provider = Provider::new(directory.path())?;
    let admin_token = weft(&["token", "generate"])?;
    let cluster = start_cluster(directory.path(), &provider, &admin_token).await?;
    let server = python.server("a", directory.path(), "")?;
    let settings = json!({
        "chromium": chromium,
        "binary": binary()?,
        "pictures": pictures()?,
        "consoles": cluster.admin_addresses(),
        "client": cluster.addresses()[0],
        "pid": cluster.pids()[0],
        "echo": server.address,
        "adminToken": admin_token.trim(),
        "oidcToken": provider.token(json!({}), json!({}), Duration::from_secs(3_600))?,
    });
    let run_suite = |report: &mut Report, suite: &str, cases: usize| -> Result<()> {
        let program = python.node_with(&PACKAGES, &format!("console_faults/{suite}.js"), &[&settings.to_string()])?;
        report.cases(program.lines()?, cases);
        Ok(())
    };

    let check = async |cluster: &mut Cluster, report: &mut Report| {
        for (suite, cases) in SUITES {
            run_suite(report, suite, cases)?;
        }
        run_suite(report, "frozen_node", 1)?;
        cluster.wait_healthy(HEALTHY_MAX).await?;
        cluster.kill(2)?;
        run_suite(report, "node_down", 1)?;
        cluster.kill(1)?;
        run_suite(report, "no_majority", 1)
    };
    harness::run_on(cluster, false, report, check).await;
    Ok(())
}

async fn start_cluster(directory: &Path, provider: &Provider, admin_token: &str) -> Result<Cluster> {
    let directory = text(directory)?;
    let token_file = format!("{directory}/admin.token");
    std::fs::write(&token_file, admin_token).context("write a token")?;
    weft(&["ca", "init", "--dir", &format!("{directory}/ca"), "--for-clients"])?;
    weft(&["ca", "issue", "ports", "--dir", &format!("{directory}/ca"), "--ip", "127.0.0.1"])?;
    let variables = [
        ("WEFT_ACCESS__MODE", "enforce"),
        ("WEFT_ACCESS__ADMIN_TOKEN_FILE", &token_file),
        ("WEFT_ACCESS__AUDIT_TOPIC", "weft.audit"),
        ("WEFT_ADMIN__TLS__CERT", &format!("{directory}/ca/ports.pem")),
        ("WEFT_ADMIN__TLS__KEY", &format!("{directory}/ca/ports.key")),
    ];
    Cluster::start_with(3, &[&variables[..], &provider.variables()?, &SMALL_DATA_DIRS].concat()).await
}
