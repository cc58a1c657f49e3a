//! One node of any release as a child process, and that release's CLI.

use std::fs::{self, File, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::release::Release;

/// The time allowed for one command, start or shutdown.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Keeps the data directory small. Every release has these keys.
const SETTINGS: [&str; 3] = ["raft.shards=2", "storage.journal_slot_bytes=16MiB", "storage.ballast_bytes=1MiB"];

/// A `weft` binary with a temporary working directory, which holds new certificates for the nodes `n1` and `n2`.
pub(crate) struct Sandbox {
    binary: PathBuf,
    directory: TempDir,
}

impl Sandbox {
    pub(crate) fn new(binary: &Path) -> Result<Sandbox> {
        let sandbox = Sandbox { binary: binary.to_owned(), directory: TempDir::with_prefix("weft-compat-")? };
        sandbox.run(sandbox.command().args(["ca", "init", "--dir", "ca"]))?;
        for name in ["n1", "n2"] {
            sandbox.run(sandbox.command().args(["ca", "issue", name, "--dir", "ca", "--ip", "127.0.0.1"]))?;
        }
        Ok(sandbox)
    }

    /// Creates the sandbox for another node of the same cluster.
    pub(crate) fn with_same_certificates(&self) -> Result<Sandbox> {
        let sandbox = Sandbox { binary: self.binary.clone(), directory: TempDir::with_prefix("weft-compat-")? };
        fs::create_dir(sandbox.path("ca"))?;
        for file in fs::read_dir(self.path("ca"))? {
            let file = file?;
            fs::copy(file.path(), sandbox.path("ca").join(file.file_name()))?;
        }
        Ok(sandbox)
    }

    pub(crate) fn replace_binary(&mut self, binary: &Path) {
        binary.clone_into(&mut self.binary);
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// The binary, isolated from the caller's `WEFT_*` variables and contexts.
    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new(&self.binary);
        command.current_dir(self.directory.path()).env_clear().env("HOME", self.directory.path());
        command
    }

    /// Runs a command with the file `input` as stdin, and returns its stdout. The error of a failed command contains its stderr.
    pub(crate) fn run(&self, command: &mut Command) -> Result<String> {
        let input = OpenOptions::new().create(true).append(true).read(true).open(self.path("input"))?;
        command.stdin(input).stdout(File::create(self.path("stdout"))?).stderr(File::create(self.path("stderr"))?);
        if !wait(&mut command.spawn().context("start weft")?)?.success() {
            bail!("{}", fs::read_to_string(self.path("stderr"))?.trim());
        }
        Ok(fs::read_to_string(self.path("stdout"))?)
    }
}

/// Waits for a process to exit, and kills it after `STEP_TIMEOUT`.
fn wait(child: &mut Child) -> Result<ExitStatus> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    while Instant::now() < deadline {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        std::thread::sleep(Duration::from_millis(3));
    }
    child.kill()?;
    child.wait()?;
    bail!("weft did not exit within {STEP_TIMEOUT:?}")
}

/// A running node whose data directory is `data` in its sandbox. Dropping it is a `kill -9`.
pub(crate) struct Node<'a> {
    pub(crate) sandbox: &'a Sandbox,
    pub(crate) client_address: String,
    pub(crate) peer_address: String,
    pub(crate) admin_address: String,
    pub(crate) kafka_address: Option<String>,
    process: Child,
}

/// The name, ports and settings of a node. They stay the same when it restarts.
pub(crate) struct NodeSpec {
    pub(crate) name: &'static str,
    /// The ports for clients, peers, administration and Kafka.
    pub(crate) ports: [u16; 4],
    /// The node bootstraps a cluster once this many nodes have met.
    pub(crate) bootstrap_expect: u32,
    pub(crate) seeds: Vec<String>,
    pub(crate) has_kafka: bool,
}

impl NodeSpec {
    pub(crate) fn new(name: &'static str, bootstrap_expect: u32, has_kafka: bool) -> Result<NodeSpec> {
        let free = weft_e2e::cluster::free_ports(4)?;
        let ports = [0, 1, 2, 3].map(|index| free[index]);
        Ok(NodeSpec { name, ports, bootstrap_expect, seeds: Vec::new(), has_kafka })
    }

    pub(crate) fn addresses(&self) -> [String; 4] {
        self.ports.map(|port| format!("127.0.0.1:{port}"))
    }

    /// Returns the settings as `KEY=VALUE`. Every node has a replica of every shard.
    pub(crate) fn settings(&self) -> Vec<String> {
        let mut settings = SETTINGS.map(str::to_owned).to_vec();
        // The factor must be odd, and is capped at the number of nodes.
        settings.push(format!("raft.replication={}", self.bootstrap_expect | 1));
        settings
    }
}

impl<'a> Node<'a> {
    /// Starts `n1` as a cluster of one node with the listeners that `release` has, and waits until it is healthy.
    pub(crate) fn start(sandbox: &'a Sandbox, release: Release) -> Result<Node<'a>> {
        let mut node = Node::spawn(sandbox, &NodeSpec::new("n1", 1, release.has_kafka())?)?;
        node.wait_until_healthy()?;
        Ok(node)
    }

    /// Starts a node, and does not wait for it.
    pub(crate) fn spawn(sandbox: &'a Sandbox, spec: &NodeSpec) -> Result<Node<'a>> {
        let [client_address, peer_address, admin_address, kafka_address] = spec.addresses();
        let kafka_address = spec.has_kafka.then_some(kafka_address);
        let log = File::create(sandbox.path("log"))?;
        let mut command = sandbox.command();
        command.args(["start", "--name", spec.name, "--dir", "data"]);
        command.args(["--bootstrap-expect", &spec.bootstrap_expect.to_string()]);
        command.args(["--listen", &client_address, "--peer-listen", &peer_address, "--admin-listen", &admin_address]);
        command.args(certificate_flags(spec.name));
        command.args(spec.seeds.iter().map(|seed| format!("--seed={seed}")));
        command.args(spec.settings().iter().map(|setting| format!("--set={setting}")));
        command.args(kafka_address.iter().map(|address| format!("--set=kafka.listen={address}")));
        let process = command.stdout(log.try_clone()?).stderr(log).spawn().context("start a node")?;
        Ok(Node { sandbox, client_address, peer_address, admin_address, kafka_address, process })
    }

    /// Waits until the node is ready, and reports its cluster as healthy.
    pub(crate) fn wait_until_healthy(&mut self) -> Result<()> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            let status =
                crate::endpoints::get(&self.admin_address, "/readyz").and_then(|_| self.cli(&["cluster", "status"]));
            if status.as_ref().is_ok_and(|documents| documents.iter().any(|status| status["healthy"] == true)) {
                return Ok(());
            }
            if self.process.try_wait()?.is_some() || Instant::now() > deadline {
                let log = fs::read_to_string(self.sandbox.path("log"))?;
                bail!("the node is not healthy: {status:?}; its log:\n{log}");
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Runs `weft --json` against this node, and returns the JSON documents that it printed.
    pub(crate) fn cli(&self, arguments: &[impl AsRef<std::ffi::OsStr>]) -> Result<Vec<serde_json::Value>> {
        let mut command = self.sandbox.command();
        let output = self.sandbox.run(command.args(["--json", "--server", &self.client_address]).args(arguments))?;
        let documents = serde_json::Deserializer::from_str(&output).into_iter().collect::<Result<_, _>>();
        documents.with_context(|| format!("the output is not JSON: {output}"))
    }

    /// Shuts the node down gracefully.
    pub(crate) fn stop(mut self) -> Result<()> {
        kill_process(Pid::from_child(&self.process), Signal::TERM)?;
        let status = wait(&mut self.process)?;
        ensure!(status.success(), "the node exited with {status}");
        Ok(())
    }
}

impl Drop for Node<'_> {
    fn drop(&mut self) {
        // Both fail only if the process has already been reaped.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// The flags that give a node its certificate from the sandbox.
pub(crate) fn certificate_flags(name: &str) -> [String; 3] {
    ["--ca-cert=ca/ca.pem".to_owned(), format!("--cert=ca/{name}.pem"), format!("--key=ca/{name}.key")]
}
