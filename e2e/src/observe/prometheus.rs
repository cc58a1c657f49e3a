//! A real Prometheus, which scrapes the nodes, answers queries and fires alerts.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use weft_e2e::cluster::free_ports;
use weft_e2e::machine::{in_ci, in_target, run, unpack};

use crate::report::Report;

/// The program. A machine of the checks alone gets Debian's: unpacked, since installing it would start a service.
pub(crate) fn find(report: &mut Report) -> Result<Option<PathBuf>> {
    let folder = in_target("e2e-prometheus")?;
    let own = folder.join("usr/bin/prometheus");
    let starts = |program: &PathBuf| run(Command::new(program).arg("--version").stderr(Stdio::null())).is_ok();
    if let Some(found) = [own.clone(), PathBuf::from("prometheus")].into_iter().find(starts) {
        return Ok(Some(found));
    }
    if !in_ci() {
        report.skip("there is no Prometheus: install the package `prometheus`");
        return Ok(None);
    }
    unpack("prometheus", &folder)?;
    Ok(Some(own))
}

/// One that runs; dropped, it is killed.
pub(super) struct Prometheus {
    process: Child,
    address: String,
    folder: TempDir,
}

impl Prometheus {
    /// Has it scrape these admin ports as the job `weft`. It loads `rules` as they are, and once more without the minutes for which
    /// an alert waits before it fires.
    pub(super) fn start(program: &Path, targets: &[String], rules: &str) -> Result<Prometheus> {
        let folder = TempDir::with_prefix("weft-e2e-prometheus-")?;
        let at_once: Vec<&str> = rules.lines().filter(|line| !line.trim_start().starts_with("for: ")).collect();
        fs::write(folder.path().join("rules.yaml"), rules)?;
        fs::write(folder.path().join("at-once.yaml"), at_once.join("\n"))?;
        let config = json!({
            "global": {"scrape_interval": "1s", "evaluation_interval": "500ms"},
            "rule_files": ["rules.yaml", "at-once.yaml"],
            "scrape_configs": [{"job_name": "weft", "static_configs": [{"targets": targets}]}],
        });
        fs::write(folder.path().join("prometheus.yml"), config.to_string())?;
        let address = format!("127.0.0.1:{}", free_ports(1)?[0]);
        let mut command = Command::new(program);
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--web.listen-address", &address]);
        // It would not look at its targets for five seconds.
        command.arg("--scrape.discovery-reload-interval=200ms").current_dir(&folder);
        let log = File::create(folder.path().join("log"))?;
        let process = command.stdin(Stdio::null()).stderr(log).spawn().context("start Prometheus")?;
        Ok(Prometheus { process, address, folder })
    }

    /// Whether it answers yet.
    ///
    /// # Errors
    /// It has ended, as it does over a rule that it cannot read: its log.
    pub(super) fn is_ready(&mut self) -> Result<bool> {
        let ended = self.process.try_wait()?.is_some();
        ensure!(!ended, "Prometheus has ended: {}", fs::read_to_string(self.folder.path().join("log"))?);
        Ok(self.ask("rules", &[]).is_ok())
    }

    /// How many series a query has now.
    pub(super) fn series(&self, query: &str) -> Result<usize> {
        let data = self.ask("query", &["--data-urlencode", &format!("query={query}")])?;
        Ok(data["result"].as_array().context("a list of series")?.len())
    }

    /// All rules with their `name`, their `health` and their `state`.
    pub(super) fn rules(&self) -> Result<Vec<Value>> {
        let data = self.ask("rules", &[])?;
        let groups = data["groups"].as_array().context("a list of groups")?;
        Ok(groups.iter().filter_map(|group| group["rules"].as_array()).flatten().cloned().collect())
    }

    fn ask(&self, path: &str, more: &[&str]) -> Result<Value> {
        let url = format!("http://{}/api/v1/{path}", self.address);
        let mut curl = Command::new("curl");
        let output = curl.args(["--silent", "--max-time", "60", &url]).args(more).output().context("start curl")?;
        let mut answer: Value = serde_json::from_slice(&output.stdout).with_context(|| format!("ask {url}"))?;
        ensure!(answer["status"] == "success", "Prometheus refuses {more:?}: {}", answer["error"]);
        Ok(answer["data"].take())
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
