//! Three nodes of the image, on their own network, are replaced by new containers in turn, under calls and events. No
//! client may see an error.

use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::{Resource, getrlimit};
use tempfile::TempDir;
use weft_e2e::cluster::{free_ports, memory_mib, weft};

use crate::python::Python;
use crate::report::Report;
use crate::{harness, python_harness, rolling_restart, steady_load};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// The container that runs `weft dev`.
const DEV: &str = "dev";
/// How long a node may take to be ready, and the cluster to be healthy.
const READY_MAX: &str = "60s";
/// As in deploy/compose.yaml.
const STOP_S: &str = "60";
/// The target for the startup of three nodes, in seconds.
const READY_S_MAX: f64 = 30.0;
/// The memory limit for an idle node.
pub(crate) const IDLE_MIB_MAX: u64 = 40;
/// How long a node may take to reload its configuration.
const RELOAD_MAX: Duration = Duration::from_secs(10);
/// How long nodes idle before their memory is measured.
pub(crate) const IDLE: Duration = Duration::from_secs(10);

/// The command-line arguments of the check.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The image; `cargo xtask e2e containers` builds it.
    #[arg(long, default_value = "weft:latest")]
    image: String,
    #[command(flatten)]
    frame: harness::Args<rolling_restart::Break>,
}

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let mut report = harness::report("containers", args.frame.how);
    if let Err(reason) = podman(&["run", "--rm", "--network", "none", &args.image, "version"]) {
        report.skip(&format!("no container runs on this machine: {reason:#}"));
        return report;
    }
    if let Err(error) = check(&args, &mut report).await {
        report.fail(format!("{error:#}"));
    }
    report
}

async fn check(args: &Args, report: &mut Report) -> Result<()> {
    let Some(python) = python_harness::find_python(report)? else { return Ok(()) };
    let directory = TempDir::with_prefix("weft-e2e-containers-").context("create a directory for the servers")?;
    let containers = Containers::create(&args.image)?;
    let checked = containers.check(&python, directory.path(), args.frame.how.is_some(), report).await;
    if args.frame.keep || checked.is_err() || !report.passed() {
        eprintln!(
            "the servers' records are kept in {}, the nodes' logs in {}",
            directory.keep().display(),
            containers.logs()?
        );
    }
    match args.frame.keep {
        true => std::mem::forget(containers),
        false => drop(containers),
    }
    checked
}

/// Three containers with their network and volumes. Dropping it removes them all.
struct Containers {
    image: String,
    /// The name prefix of this run's containers, network and volumes.
    prefix: String,
    /// This machine as the containers see it.
    host: String,
    /// Where clients on this machine connect.
    addresses: Vec<String>,
}

impl Containers {
    fn create(image: &str) -> Result<Containers> {
        let prefix = format!("weft-e2e-{}", std::process::id());
        let addresses = free_ports(NODES.len())?.into_iter().map(|port| format!("127.0.0.1:{port}")).collect();
        podman(&["network", "create", &prefix])?;
        let mut containers = Containers { image: image.to_owned(), prefix, host: String::new(), addresses };
        let network = podman(&["network", "inspect", &containers.prefix])?;
        let network: serde_json::Value = serde_json::from_str(&network).context("podman prints JSON")?;
        let gateway = network[0]["subnets"][0]["gateway"].as_str();
        containers.host = gateway.context("the network has a gateway")?.to_owned();
        Ok(containers)
    }

    async fn check(&self, python: &Python, directory: &Path, abrupt: bool, report: &mut Report) -> Result<()> {
        self.run_dev_cluster().context("weft dev without a volume")?;
        let began = Instant::now();
        let mut issue = vec!["run", "--rm", "--network", "none"];
        let authority = self.volume("authority", "/var/lib/weft");
        let certificates = self.volume("certificates", "/etc/weft");
        issue.extend(["--volume", &authority, "--volume", &certificates, &self.image, "ca", "ensure"]);
        issue.extend(NODES);
        podman(&[&*issue, &["--dir", "/var/lib/weft", "--out", "/etc/weft"]].concat())?;
        for node in 0..NODES.len() {
            self.start(node)?;
        }
        for node in 0..NODES.len() {
            self.ready(node)?;
        }
        report.against_target("ready_s", (began.elapsed().as_secs_f64() * 10.0).round() / 10.0, READY_S_MAX);
        self.reload(NODES[0]).await?;
        tokio::time::sleep(IDLE).await;
        let idle = NODES.iter().map(|node| self.memory_mib(node)).collect::<Result<Vec<_>>>()?;
        let most = idle.iter().max().copied().unwrap_or(0);
        report.check(most <= IDLE_MIB_MAX, || {
            format!("an idle node has {most} MiB of memory, and may have {IDLE_MIB_MAX}")
        });
        report.figure("idle_memory_mib", idle);

        steady_load::under_load(python, directory, &self.host, &self.addresses, report, async |report: &mut Report| {
            let mut stops = Vec::new();
            for (node, name) in NODES.iter().enumerate() {
                let began = Instant::now();
                self.stop(name, abrupt)?;
                stops.push((began.elapsed().as_secs_f64() * 10.0).round() / 10.0);
                // The new container has another address. Only the volume is the same.
                self.start(node)?;
                self.ready(node).with_context(|| format!("after {name} was replaced"))?;
            }
            report.figure("stop_s", stops);
            Ok(())
        })
        .await
    }

    /// `weft dev` keeps its data in the image's temporary directory.
    fn run_dev_cluster(&self) -> Result<()> {
        let container = self.name(DEV);
        podman(&["run", "--detach", "--name", &container, "--network", "none", &self.image, "dev"])?;
        podman(&["exec", &container, "weft", "health", "--wait", READY_MAX])?;
        podman(&["rm", "--force", "--volumes", &container]).map(drop)
    }

    /// Starts a node's container with the settings of deploy/compose.yaml.
    fn start(&self, node: usize) -> Result<()> {
        let name = NODES[node];
        let container = self.name(name);
        let publish = format!("{}:7400", self.addresses[node]);
        let data = self.volume(name, "/var/lib/weft");
        let certificates = self.volume("certificates", "/etc/weft:ro");
        let seeds = NODES.map(|name| format!("{name}:7401")).join(",");
        let settings = [
            format!("WEFT_NODE__SEEDS={seeds}"),
            format!("WEFT_RAFT__BOOTSTRAP_EXPECT={}", NODES.len()),
            format!("WEFT_TLS__CERT=/etc/weft/{name}.pem"),
            format!("WEFT_TLS__KEY=/etc/weft/{name}.key"),
            "WEFT_API__INSECURE=true".to_owned(),
        ];
        let mut command = vec!["run", "--detach", "--name", &container, "--hostname", name, "--network", &self.prefix];
        command.extend(["--network-alias", name, "--publish", &publish, "--volume", &data, "--volume", &certificates]);
        command.extend(["--read-only", "--cap-drop", "all", "--security-opt", "no-new-privileges"]);
        settings.iter().for_each(|setting| command.extend(["--env", setting]));
        command.push(&self.image);
        podman(&command).map(drop)
    }

    /// Waits until the node's health probe passes and all replicas are caught up.
    fn ready(&self, node: usize) -> Result<()> {
        podman(&["exec", &self.name(NODES[node]), "weft", "health", "--wait", READY_MAX])?;
        weft(&["--server", &self.addresses[node], "cluster", "status", "--wait", READY_MAX]).map(drop)
    }

    /// SIGHUP makes the container's first process reload its configuration instead of exiting.
    async fn reload(&self, name: &str) -> Result<()> {
        podman(&["kill", "--signal", "HUP", &self.name(name)])?;
        let began = Instant::now();
        while !String::from_utf8_lossy(&output(&["logs", &self.name(name)])?.stderr).contains("SIGHUP: ") {
            ensure!(began.elapsed() < RELOAD_MAX, "{name} did not log the SIGHUP");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    /// Stops a node, which is the first process of its container, and removes the container.
    fn stop(&self, name: &str, abrupt: bool) -> Result<()> {
        let container = self.name(name);
        if abrupt {
            podman(&["kill", &container])?;
        } else {
            podman(&["stop", "--time", STOP_S, &container])?;
            let code = podman(&["inspect", "--format", "{{.State.ExitCode}}", &container])?;
            ensure!(code.trim() == "0", "{name} was stopped and exited with status {}", code.trim());
        }
        podman(&["rm", "--force", &container]).map(drop)
    }

    fn memory_mib(&self, name: &str) -> Result<u64> {
        let pid = podman(&["inspect", "--format", "{{.State.Pid}}", &self.name(name)])?;
        memory_mib(pid.trim().parse()?, "VmRSS")
    }

    /// Writes the logs of the existing containers to one file, and returns its path.
    fn logs(&self) -> Result<String> {
        let path = std::env::temp_dir().join(format!("{}.log", self.prefix));
        let mut all = String::new();
        for name in NODES.into_iter().chain([DEV]) {
            let logged = output(&["logs", &self.name(name)])?;
            all.push_str(&format!("== {name}\n{}", String::from_utf8_lossy(&logged.stderr)));
        }
        std::fs::write(&path, all).context("write the logs")?;
        Ok(path.display().to_string())
    }

    fn name(&self, what: &str) -> String {
        format!("{}-{what}", self.prefix)
    }

    fn volume(&self, what: &str, at: &str) -> String {
        format!("{}:{at}", self.name(what))
    }
}

impl Drop for Containers {
    fn drop(&mut self) {
        for name in NODES.into_iter().chain([DEV]) {
            let _ = podman(&["rm", "--force", "--ignore", &self.name(name)]);
        }
        for volume in NODES.into_iter().chain(["authority", "certificates"]) {
            let _ = podman(&["volume", "rm", "--force", &self.name(volume)]);
        }
        let _ = podman(&["network", "rm", "--force", &self.prefix]);
    }
}

/// Runs podman and returns its stdout.
///
/// # Errors
/// It fails. The error contains the last line of its stderr.
fn podman(args: &[&str]) -> Result<String> {
    let output = output(args)?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "podman {}: {}", args[0], stderr.trim().lines().last().unwrap_or_default());
    String::from_utf8(output.stdout).context("podman prints UTF-8")
}

fn output(args: &[&str]) -> Result<Output> {
    let (first, rest) = args.split_first().context("a command of podman")?;
    let mut command = Command::new("podman");
    command.arg(first);
    if *first == "run" {
        // Podman's default limits exceed the hard limits of a machine that is itself a guest.
        for (name, enough, resource) in [("nofile", 65_536, Resource::Nofile), ("nproc", 4_096, Resource::Nproc)] {
            let limit = getrlimit(resource).maximum.unwrap_or(enough).min(enough);
            command.args(["--ulimit", &format!("{name}={limit}:{limit}")]);
        }
    }
    command.args(rest).stdin(Stdio::null()).output().context("start podman")
}
