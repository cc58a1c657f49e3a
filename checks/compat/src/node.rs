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
pub(crate) const SETTINGS: [&str; 4] =
    ["raft.shards=2", "raft.replication=1", "storage.journal_slot_bytes=16MiB", "storage.ballast_bytes=1MiB"];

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

impl<'a> Node<'a> {
    /// Starts `n1` as a cluster of one node with the listeners that `release` has, and waits until it is healthy.
    pub(crate) fn start(sandbox: &'a Sandbox, release: Release) -> Result<Node<'a>> {
        let mut node = Node::spawn_with(sandbox, "n1", 1, release.has_kafka())?;
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            let status =
                crate::endpoints::get(&node.admin_address, "/readyz").and_then(|_| node.cli(&["cluster", "status"]));
            if status.as_ref().is_ok_and(|documents| documents.iter().any(|status| status["healthy"] == true)) {
                return Ok(node);
            }
            if node.process.try_wait()?.is_some() || Instant::now() > deadline {
                bail!("the node is not healthy: {status:?}; its log:\n{}", fs::read_to_string(sandbox.path("log"))?);
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Starts a node that bootstraps a cluster once `bootstrap_expect` nodes have met.
    pub(crate) fn spawn(sandbox: &'a Sandbox, name: &str, bootstrap_expect: u32) -> Result<Node<'a>> {
        Node::spawn_with(sandbox, name, bootstrap_expect, false)
    }

    fn spawn_with(sandbox: &'a Sandbox, name: &str, bootstrap_expect: u32, with_kafka: bool) -> Result<Node<'a>> {
        let ports = weft_e2e::cluster::free_ports(4)?;
        let [client_address, peer_address, admin_address, kafka_address] =
            [0, 1, 2, 3].map(|index| format!("127.0.0.1:{}", ports[index]));
        let kafka_address = with_kafka.then_some(kafka_address);
        let log = File::create(sandbox.path("log"))?;
        let mut command = sandbox.command();
        command.args(["start", "--name", name, "--dir", "data", "--bootstrap-expect", &bootstrap_expect.to_string()]);
        command.args(["--listen", &client_address, "--peer-listen", &peer_address, "--admin-listen", &admin_address]);
        command.args(certificate_flags(name)).args(SETTINGS.iter().flat_map(|setting| ["--set", setting]));
        command.args(kafka_address.iter().map(|address| format!("--set=kafka.listen={address}")));
        let process = command.stdout(log.try_clone()?).stderr(log).spawn().context("start a node")?;
        Ok(Node { sandbox, client_address, peer_address, admin_address, kafka_address, process })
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
