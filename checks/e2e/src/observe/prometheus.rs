//! A real Prometheus that scrapes the nodes, runs queries and fires alerts.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use weft_e2e::cluster::free_ports;
use weft_e2e::machine::{in_ci, in_target, run, unpack};

use crate::report::Report;

/// Finds the Prometheus binary. In CI, a missing one is extracted from Debian's package, because installing the package
/// would start a service.
pub(crate) fn find(report: &mut Report) -> Result<Option<PathBuf>> {
    let directory = in_target("e2e-prometheus")?;
    let own = directory.join("usr/bin/prometheus");
    let starts = |program: &PathBuf| run(Command::new(program).arg("--version").stderr(Stdio::null())).is_ok();
    if let Some(found) = [own.clone(), PathBuf::from("prometheus")].into_iter().find(starts) {
        return Ok(Some(found));
    }
    if !in_ci() {
        report.skip("there is no Prometheus: install the package `prometheus`");
        return Ok(None);
    }
    unpack("prometheus", &directory)?;
    Ok(Some(own))
}

/// A running Prometheus. Dropping it kills the process.
pub(super) struct Prometheus {
    process: Child,
    address: String,
    directory: TempDir,
}

impl Prometheus {
    /// Starts Prometheus, scraping the admin addresses `targets` as the job `weft`. It loads `rules` twice: unchanged,
    /// and without their `for` clauses so that alerts fire immediately.
    pub(super) fn start(program: &Path, targets: &[String], rules: &str) -> Result<Prometheus> {
        let directory = TempDir::with_prefix("weft-e2e-prometheus-")?;
        let immediate: Vec<&str> = rules.lines().filter(|line| !line.trim_start().starts_with("for: ")).collect();
        fs::write(directory.path().join("rules.yaml"), rules)?;
        fs::write(directory.path().join("at-once.yaml"), immediate.join("\n"))?;
        let config = json!({
            "global": {"scrape_interval": "1s", "evaluation_interval": "500ms"},
            "rule_files": ["rules.yaml", "at-once.yaml"],
            "scrape_configs": [{"job_name": "weft", "static_configs": [{"targets": targets}]}],
        });
        fs::write(directory.path().join("prometheus.yml"), config.to_string())?;
        let address = format!("127.0.0.1:{}", free_ports(1)?[0]);
        let mut command = Command::new(program);
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--web.listen-address", &address]);
        // By default, Prometheus discovers its targets only after five seconds.
        command.arg("--scrape.discovery-reload-interval=200ms").current_dir(&directory);
        let log = File::create(directory.path().join("log"))?;
        let process = command.stdin(Stdio::null()).stderr(log).spawn().context("start Prometheus")?;
        Ok(Prometheus { process, address, directory })
    }

    /// Returns whether Prometheus responds to requests.
    ///
    /// # Errors
    /// The process has exited, for example because of an invalid rule. The error contains its log.
    pub(super) fn is_ready(&mut self) -> Result<bool> {
        let has_exited = self.process.try_wait()?.is_some();
        ensure!(!has_exited, "Prometheus has exited: {}", fs::read_to_string(self.directory.path().join("log"))?);
        Ok(self.get("rules", &[]).is_ok())
    }

    /// Returns the number of series that an instant query yields.
    pub(super) fn series(&self, query: &str) -> Result<usize> {
        let data = self.get("query", &["--data-urlencode", &format!("query={query}")])?;
        Ok(data["result"].as_array().context("a list of series")?.len())
    }

    /// Returns all rules, each with its `name`, `health` and `state`.
    pub(super) fn rules(&self) -> Result<Vec<Value>> {
        let data = self.get("rules", &[])?;
        let groups = data["groups"].as_array().context("a list of groups")?;
        Ok(groups.iter().filter_map(|group| group["rules"].as_array()).flatten().cloned().collect())
    }

    fn get(&self, path: &str, curl_arguments: &[&str]) -> Result<Value> {
        let url = format!("http://{}/api/v1/{path}", self.address);
        let mut curl = Command::new("curl");
        let output =
            curl.args(["--silent", "--max-time", "60", &url]).args(curl_arguments).output().context("start curl")?;
        let mut response: Value = serde_json::from_slice(&output.stdout).with_context(|| format!("query {url}"))?;
        ensure!(response["status"] == "success", "Prometheus rejected {curl_arguments:?}: {}", response["error"]);
        Ok(response["data"].take())
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
