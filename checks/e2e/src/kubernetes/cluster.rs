//! The real cluster that `kube_check.py` starts around this process.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;

use anyhow::{Context, Result, bail};
use tokio::process::Child;

use super::api::Api;

/// The address at which pods reach programs outside pods.
pub(super) const MACHINE_IP: Ipv4Addr = Ipv4Addr::new(10, 250, 0, 1);
/// The machine's zone.
pub(super) const ZONE: &str = "east";
/// The repository of Weft's images, which have the tags `current` and `next`.
pub(super) const IMAGE: &str = "images.test/weft";
/// For each change of a pod: its UID, its name, and the exit codes of its containers.
const EXITS: &str =
    "jsonpath={.metadata.uid} {.metadata.name} {.status.containerStatuses[*]..terminated.exitCode}{'\\n'}";

/// A node exits once its hook has removed it, which can kill the hook. The step checks that these have left the cluster.
const SCALED_AWAY: [&str; 2] = ["weft-3", "weft-4"];

pub(super) struct Cluster {
    pub(super) api: Api,
    pub(super) directory: PathBuf,
    /// The UIDs of the pods that the check has killed.
    killed: Mutex<BTreeSet<String>>,
    _exit_watcher: Child,
}

impl Cluster {
    /// Connects to the cluster whose files are in `directory`, and starts to record how containers exit.
    pub(super) fn connect(directory: &Path) -> Result<Cluster> {
        let token = fs::read_to_string(directory.join("token")).context("read the cluster's token")?;
        let api = Api::new(SocketAddr::from((MACHINE_IP, 6443)), &directory.join("ca.crt"), &token)?;
        let mut watch = tokio::process::Command::new("kubectl");
        watch.args(["get", "pods", "--all-namespaces", "--watch", "--output", EXITS]);
        watch.stdin(Stdio::null()).stdout(File::create(directory.join("exits"))?).kill_on_drop(true);
        let _exit_watcher = watch.spawn().context("start kubectl")?;
        Ok(Cluster { api, directory: directory.to_owned(), killed: Mutex::default(), _exit_watcher })
    }

    /// Runs `helm` and returns its stdout.
    ///
    /// # Errors
    /// It fails. The error contains its stderr.
    pub(super) async fn helm(&self, args: &[&str]) -> Result<String> {
        let mut command = tokio::process::Command::new("helm");
        let output = command.args(args).kill_on_drop(true).output().await.context("start helm")?;
        if !output.status.success() {
            bail!("helm {}: {}", args.join(" "), String::from_utf8_lossy(&output.stderr).trim());
        }
        String::from_utf8(output.stdout).context("helm prints UTF-8")
    }

    /// Allows the containers of the pod with this UID to exit with an error.
    pub(super) fn expect_kill(&self, uid: &str) {
        self.killed.lock().expect("no holder panics").insert(uid.to_owned());
    }

    /// Describes the containers and preStop hooks that have failed, except in pods that the check has killed.
    pub(super) async fn failures(&self) -> Result<BTreeSet<String>> {
        let events = self.api.list("/api/v1/events").await?;
        let killed = self.killed.lock().expect("no holder panics");
        let mut failures = BTreeSet::new();
        for line in fs::read_to_string(self.directory.join("exits"))?.lines() {
            if let [uid, name, codes @ ..] = &line.split_whitespace().collect::<Vec<_>>()[..]
                && !killed.contains(*uid)
                && let Some(code) = codes.iter().find(|code| **code != "0")
            {
                failures.insert(format!("a container of {name} exited with {code}"));
            }
        }
        for event in events.iter().filter(|event| event["reason"] == "FailedPreStopHook") {
            let pod = &event["involvedObject"];
            let is_scaled_away = SCALED_AWAY.iter().any(|name| pod["name"] == *name);
            if !is_scaled_away && !killed.contains(pod["uid"].as_str().unwrap_or_default()) {
                failures.insert(format!("the preStop hook of {} failed", pod["name"]));
            }
        }
        Ok(failures)
    }
}

/// Returns the process of the node in `pod`. The cluster has its own PID namespace, so no other process is visible.
pub(super) fn node_process(pod: &str) -> Result<u32> {
    let variable = format!("WEFT_NODE__NAME={pod}");
    for entry in fs::read_dir("/proc")? {
        let path = entry?.path();
        let read = |file: &str| fs::read_to_string(path.join(file)).unwrap_or_default();
        if read("cmdline") == "/usr/bin/weft\0start\0" && read("environ").split('\0').any(|it| it == variable) {
            return Ok(path.file_name().context("a process has an ID")?.to_string_lossy().parse()?);
        }
    }
    bail!("{pod} is not running")
}

/// Runs `command`, and returns its stderr as the error if it fails.
pub(super) fn succeeds(command: &mut Command) -> Result<String> {
    let output = command.output().context("start Python")?;
    if !output.status.success() {
        bail!("{}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8(output.stdout)?)
}
