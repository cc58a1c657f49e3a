//! One node of any release as a child process, and that release's CLI.

use std::cell::RefCell;
use std::fs::{self, File, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

/// The time allowed for one command, start or shutdown.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// The names of a cluster's nodes.
pub(crate) const NAMES: [&str; 3] = ["n1", "n2", "n3"];
/// Keeps the data directory small. Every release has these keys.
const SETTINGS: [&str; 3] = ["raft.shards=2", "storage.journal_slot_bytes=1MiB", "storage.ballast_bytes=1MiB"];

/// A `weft` binary with a temporary working directory, which holds the certificates of nodes.
pub(crate) struct Sandbox {
    binary: PathBuf,
    directory: Arc<TempDir>,
}

impl Sandbox {
    /// Creates a CA, and a certificate for each of these nodes.
    pub(crate) fn new(binary: &Path, names: &[&str]) -> Result<Sandbox> {
        let sandbox = Sandbox::empty(binary)?;
        sandbox.run(sandbox.command().args(["ca", "init", "--dir", "ca"]))?;
        names.iter().try_for_each(|name| sandbox.issue_certificate(name))?;
        Ok(sandbox)
    }

    pub(crate) fn issue_certificate(&self, name: &str) -> Result<()> {
        self.run(self.command().args(["ca", "issue", name, "--dir", "ca", "--ip", "127.0.0.1"])).map(drop)
    }

    pub(crate) fn empty(binary: &Path) -> Result<Sandbox> {
        Ok(Sandbox { binary: binary.to_owned(), directory: Arc::new(TempDir::with_prefix("weft-compat-")?) })
    }

    /// Creates the sandbox for another node of the same cluster.
    pub(crate) fn with_same_certificates(&self) -> Result<Sandbox> {
        let sandbox = Sandbox::empty(&self.binary)?;
        fs::create_dir(sandbox.path("ca"))?;
        for file in fs::read_dir(self.path("ca"))? {
            let file = file?;
            fs::copy(file.path(), sandbox.path("ca").join(file.file_name()))?;
        }
        Ok(sandbox)
    }

    /// Returns another binary in the same directory.
    pub(crate) fn with_binary(&self, binary: &Path) -> Sandbox {
        Sandbox { binary: binary.to_owned(), directory: self.directory.clone() }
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

/// Repeats `attempt` until it succeeds. Returns its last error after `STEP_TIMEOUT`.
pub(crate) fn wait_until<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        let result = attempt();
        if result.is_ok() || Instant::now() > deadline {
            return result;
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// A child process. Dropping it is a `kill -9`.
pub(crate) struct Process(RefCell<Child>);

impl Process {
    /// Starts a command, with its output in the file `log`.
    pub(crate) fn spawn(command: &mut Command, log: &Path) -> Result<Process> {
        let log = File::create(log)?;
        Ok(Process(RefCell::new(command.stdout(log.try_clone()?).stderr(log).spawn().context("start weft")?)))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both fail only if the process has already been reaped.
        let _ = self.0.get_mut().kill();
        let _ = self.0.get_mut().wait();
    }
}

/// The name, ports and settings of a node. They stay the same when it restarts.
pub(crate) struct NodeSpec {
    name: &'static str,
    /// The ports for clients, peers, administration and Kafka.
    ports: [u16; 4],
    /// The node bootstraps a cluster once this many nodes have met.
    bootstrap_expect: usize,
    pub(crate) seeds: Vec<String>,
    /// Further settings, each as `KEY=VALUE`.
    pub(crate) settings: Vec<String>,
}

impl NodeSpec {
    pub(crate) fn new(name: &'static str, bootstrap_expect: usize) -> Result<NodeSpec> {
        let free = weft_e2e::cluster::free_ports(4)?;
        let ports = [0, 1, 2, 3].map(|index| free[index]);
        Ok(NodeSpec { name, ports, bootstrap_expect, seeds: Vec::new(), settings: Vec::new() })
    }

    fn addresses(&self) -> [String; 4] {
        self.ports.map(|port| format!("127.0.0.1:{port}"))
    }

    pub(crate) fn peer_address(&self) -> String {
        let [_, peer_address, ..] = self.addresses();
        peer_address
    }
}

/// A running node whose data directory is `data` in its sandbox. Dropping it is a `kill -9`.
pub(crate) struct Node {
    // Declared first, so that it ends before the sandbox is deleted.
    process: Process,
    pub(crate) name: &'static str,
    pub(crate) sandbox: Sandbox,
    pub(crate) client_address: String,
    pub(crate) peer_address: String,
    pub(crate) admin_address: String,
    pub(crate) kafka_address: String,
}

impl Node {
    /// Starts a node with a replica of every shard, and does not wait for it.
    pub(crate) fn spawn(sandbox: Sandbox, spec: &NodeSpec) -> Result<Node> {
        let [client_address, peer_address, admin_address, kafka_address] = spec.addresses();
        let mut command = sandbox.command();
        command.args(["start", "--name", spec.name, "--dir", "data"]);
        command.args(["--bootstrap-expect", &spec.bootstrap_expect.to_string()]);
        command.args(["--listen", &client_address, "--peer-listen", &peer_address, "--admin-listen", &admin_address]);
        command.args(certificate_flags(spec.name));
        command.args(spec.seeds.iter().map(|seed| format!("--seed={seed}")));
        command.args(SETTINGS.map(|setting| format!("--set={setting}")));
        command.args(spec.settings.iter().map(|setting| format!("--set={setting}")));
        // The factor must be odd, and is capped at the number of nodes.
        command.arg(format!("--set=raft.replication={}", spec.bootstrap_expect | 1));
        command.arg(format!("--set=kafka.listen={kafka_address}"));

        let process = Process::spawn(&mut command, &sandbox.path("log"))?;
        Ok(Node { process, name: spec.name, sandbox, client_address, peer_address, admin_address, kafka_address })
    }

    /// Waits until the node is ready, and reports its cluster as healthy.
    pub(crate) fn wait_until_healthy(&self) -> Result<()> {
        self.wait_until(|| {
            self.require_ready()?;
            let status = self.status()?;
            ensure!(status["healthy"] == true, "the cluster is not healthy: {status}");
            Ok(())
        })
    }

    /// Waits until the node has logged a text.
    pub(crate) fn wait_until_logged(&self, text: &str) -> Result<()> {
        self.wait_until(|| {
            ensure!(self.log()?.contains(text), "the node has not logged {text:?}");
            Ok(())
        })
    }

    /// Like [`wait_until`], but fails as soon as the node has exited. The error contains its log.
    pub(crate) fn wait_until(&self, attempt: impl Fn() -> Result<()>) -> Result<()> {
        let result = wait_until(|| match self.process.0.borrow_mut().try_wait()? {
            Some(status) => Ok(Err(anyhow!("the node exited with {status}"))),
            None => attempt().map(Ok),
        });
        result
            .flatten()
            .map_err(|error| anyhow!("{error:#}; the log of {}:\n{}", self.name, self.log().unwrap_or_default()))
    }

    pub(crate) fn require_ready(&self) -> Result<()> {
        crate::endpoints::get(&self.admin_address, "/readyz").map(drop)
    }

    /// Returns the output of the node since its last start.
    pub(crate) fn log(&self) -> Result<String> {
        Ok(fs::read_to_string(self.sandbox.path("log"))?)
    }

    fn status(&self) -> Result<Value> {
        self.cli(&["cluster", "status"])?.pop().context("`cluster status` printed nothing")
    }

    /// Returns the feature level of the node's cluster.
    pub(crate) fn feature_level(&self) -> Result<u32> {
        let status = self.status()?;
        Ok(status["feature_level"].as_u64().with_context(|| format!("no feature level in {status}"))?.try_into()?)
    }

    /// Runs the node's own binary with `--json` against it, and returns the JSON documents that it printed.
    pub(crate) fn cli(&self, arguments: &[impl AsRef<std::ffi::OsStr>]) -> Result<Vec<Value>> {
        self.cli_of(&self.sandbox.binary, arguments)
    }

    /// Like [`Node::cli`], with the CLI of another release.
    pub(crate) fn cli_of(&self, binary: &Path, arguments: &[impl AsRef<std::ffi::OsStr>]) -> Result<Vec<Value>> {
        let mut command = self.sandbox.with_binary(binary).command();
        let output = self.sandbox.run(command.args(["--json", "--server", &self.client_address]).args(arguments))?;
        let documents = serde_json::Deserializer::from_str(&output).into_iter().collect::<Result<_, _>>();
        documents.with_context(|| format!("the output is not JSON: {output}"))
    }

    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill_process(Pid::from_child(&self.process.0.borrow()), signal)?)
    }

    pub(crate) fn wait_for_exit(&self) -> Result<ExitStatus> {
        wait(&mut self.process.0.borrow_mut())
    }

    /// Shuts the node down gracefully.
    pub(crate) fn stop(self) -> Result<()> {
        self.signal(Signal::TERM)?;
        let status = self.wait_for_exit()?;
        ensure!(status.success(), "the node exited with {status}");
        Ok(())
    }
}

/// The flags that give a node its certificate from the sandbox.
pub(crate) fn certificate_flags(name: &str) -> [String; 3] {
    ["--ca-cert=ca/ca.pem".to_owned(), format!("--cert=ca/{name}.pem"), format!("--key=ca/{name}.key")]
}
