//! A cluster of `weft start` processes on loopback.

use std::fs::{self, File, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use weft_sdk::{Builder, Client, Token};

use crate::metrics;
pub use crate::ports::free_ports;

/// How long a cluster may take to become healthy.
const HEALTHY_MAX: Duration = Duration::from_secs(180);
/// How long instrumented nodes may take to write their profiles.
const EXIT_MAX: Duration = Duration::from_secs(30);
/// Makes each node preallocate 68 MiB at startup instead of the default 320. That also speeds up checks that copy or
/// read whole data directories.
pub const SMALL_DATA_DIRS: [(&str, &str); 2] =
    [("WEFT_STORAGE__JOURNAL_SLOT_BYTES", "16 MiB"), ("WEFT_STORAGE__BALLAST_BYTES", "4 MiB")];

/// Gives each node a Kafka listener, as does any other `WEFT_KAFKA__` variable.
pub const KAFKA_LISTENER: (&str, &str) = ("WEFT_KAFKA__NAMESPACE", "default");
/// A wrapper that derives a node's zone from its name, which is the fourth word of its command line.
pub const WITH_ZONE: [&str; 4] = ["sh", "-c", r#"exec "$@" --zone "zone-$((${4#n} % 3))""#, "sh"];

/// The node processes and their directories. Dropping it kills the nodes, and removes the directories unless `keep` was
/// called.
pub struct Cluster {
    nodes: Vec<Node>,
    /// The number of nodes that bootstrap the cluster. Later ones join it.
    bootstrap_nodes: usize,
    dir: TempDir,
    /// The nodes' environment variables.
    variables: Vec<(String, String)>,
    /// The data directories of the first nodes, if they are not in `dir`.
    data_dirs: Vec<PathBuf>,
    /// A command that receives a node's command line and executes it. Empty for none.
    wrapper: Vec<String>,
    /// A `weft` of another version to start nodes with, instead of the one beside this executable.
    other: Option<PathBuf>,
    /// One per node if the nodes reach each other through relays, otherwise empty.
    relays: Vec<RelayedPeer>,
}

/// The peer addresses of a node behind a relay.
#[derive(Clone)]
pub struct RelayedPeer {
    /// The address that the node listens on.
    pub listen: String,
    /// The relay's address, which the node advertises.
    pub relay: String,
}

/// One node's addresses, which stay the same across restarts, and its process.
struct Node {
    name: String,
    listen: String,
    peer: String,
    admin: String,
    thrift: String,
    kafka: String,
    is_edge: bool,
    process: Option<Child>,
}

impl Cluster {
    /// Creates a CA and `count` nodes with small data directories, starts them, and waits until the cluster is healthy.
    pub async fn start(count: usize) -> Result<Cluster> {
        Cluster::start_with(count, &SMALL_DATA_DIRS).await
    }

    /// Like `start`, but with only these `WEFT_*` environment variables.
    pub async fn start_with(count: usize, variables: &[(&str, &str)]) -> Result<Cluster> {
        Cluster::start_at(count, variables, &[]).await
    }

    /// Like `start_with`, and limits each node to `descriptors` file descriptors.
    pub async fn start_bounded(count: usize, variables: &[(&str, &str)], descriptors: u32) -> Result<Cluster> {
        let bound = format!("ulimit -n {descriptors}; exec \"$0\" \"$@\"");
        Cluster::start_wrapped(count, variables, &["sh", "-c", &bound]).await
    }

    /// Like `start_with`, but starts each node through `wrapper`. It must `exec` the node, so that the process ID is
    /// the node's.
    pub async fn start_wrapped(count: usize, variables: &[(&str, &str)], wrapper: &[&str]) -> Result<Cluster> {
        Cluster::start_as(count, variables, &[], wrapper, None).await
    }

    /// Like `start_wrapped`, but does not wait until the cluster is healthy.
    pub fn launch_wrapped(count: usize, variables: &[(&str, &str)], wrapper: &[&str]) -> Result<Cluster> {
        Cluster::launch(count, variables, &[], wrapper, None)
    }

    /// Like `start_with`, with these data directories for the first nodes.
    pub async fn start_at(count: usize, variables: &[(&str, &str)], directories: &[PathBuf]) -> Result<Cluster> {
        Cluster::start_as(count, variables, directories, &[], None).await
    }

    /// Like `start_with`, with the `weft` of another version.
    pub async fn start_other(count: usize, variables: &[(&str, &str)], other: &Path) -> Result<Cluster> {
        Cluster::start_as(count, variables, &[], &[], Some(other)).await
    }

    /// Starts one node per relay. The nodes reach each other only through the relays, which can therefore partition them.
    pub async fn start_relayed(relays: Vec<RelayedPeer>, variables: &[(&str, &str)]) -> Result<Cluster> {
        let mut cluster = Cluster::start_with(0, variables).await?;
        cluster.bootstrap_nodes = relays.len();
        cluster.relays = relays;
        cluster.grow(cluster.bootstrap_nodes).await?;
        Ok(cluster)
    }

    async fn start_as(
        count: usize,
        variables: &[(&str, &str)],
        directories: &[PathBuf],
        wrapper: &[&str],
        other: Option<&Path>,
    ) -> Result<Cluster> {
        let mut cluster = Cluster::launch(count, variables, directories, wrapper, other)?;
        cluster.wait_healthy(HEALTHY_MAX).await?;
        Ok(cluster)
    }

    fn launch(
        count: usize,
        variables: &[(&str, &str)],
        directories: &[PathBuf],
        wrapper: &[&str],
        other: Option<&Path>,
    ) -> Result<Cluster> {
        let variables = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let dir = TempDir::with_prefix("weft-e2e-").context("create a directory for the nodes")?;
        let directories = directories.to_vec();
        let other = other.map(Path::to_owned);
        let wrapper = wrapper.iter().map(|word| (*word).to_owned()).collect();
        let mut cluster = Cluster {
            nodes: Vec::new(),
            bootstrap_nodes: count,
            dir,
            variables,
            data_dirs: directories,
            wrapper,
            other,
            relays: Vec::new(),
        };
        weft(&["ca", "init", "--dir", &cluster.ca()?])?;
        cluster.add(count)?;
        Ok(cluster)
    }

    /// Selects the executable for nodes that start from now on. `None` is the current version.
    pub fn change_version(&mut self, other: Option<&Path>) {
        self.other = other.map(Path::to_owned);
    }

    /// Starts `count` more nodes, and waits until the cluster is healthy.
    pub async fn grow(&mut self, count: usize) -> Result<()> {
        self.add(count)?;
        self.wait_healthy(HEALTHY_MAX).await
    }

    /// Starts `count` more nodes without waiting.
    pub fn add(&mut self, count: usize) -> Result<()> {
        self.add_as(count, false)
    }

    /// Starts an edge node, and waits until the cluster is healthy.
    pub async fn add_edge(&mut self) -> Result<()> {
        self.add_as(1, true)?;
        self.wait_healthy(HEALTHY_MAX).await
    }

    fn add_as(&mut self, count: usize, is_edge: bool) -> Result<()> {
        let mut ports = free_ports(5 * count)?.into_iter().map(|port| format!("127.0.0.1:{port}"));
        let mut address = || ports.next().context("a free port");
        let before = self.nodes.len();
        let ca = self.ca()?;
        for number in before + 1..=before + count {
            let name = format!("n{number}");
            weft(&["ca", "issue", &name, "--dir", &ca, "--ip", "127.0.0.1"])?;
            let listen = address()?;
            let peer = address()?;
            let admin = address()?;
            let thrift = address()?;
            let peer = self.relays.get(number - 1).map_or(peer, |relayed| relayed.relay.clone());
            self.nodes.push(Node { name, listen, peer, admin, thrift, kafka: address()?, is_edge, process: None });
        }
        (before..before + count).try_for_each(|index| self.start_node(index))
    }

    /// Returns the directory of the CA and the nodes' certificates.
    pub fn ca(&self) -> Result<String> {
        Ok(self.dir.path().join("ca").to_str().context("the path is not UTF-8")?.to_owned())
    }

    /// Returns the path of the CA certificate for the nodes' certificates.
    pub fn ca_file(&self) -> Result<String> {
        Ok(format!("{}/ca.pem", self.ca()?))
    }

    /// Starts (or starts again) a node.
    pub fn start_node(&mut self, index: usize) -> Result<()> {
        let root = self.dir.path();
        let expect = self.bootstrap_nodes.to_string();
        let others = self.nodes.iter().enumerate().filter(|(other, node)| *other != index && !node.is_edge);
        let seeds: Vec<String> = others.map(|(_, node)| node.peer.clone()).collect();
        let directory = self.data_dir(index);
        let node = &mut self.nodes[index];
        let log = OpenOptions::new().create(true).append(true).open(root.join(format!("{}.log", node.name)))?;
        let program = self.other.clone().map_or_else(binary, Ok)?;
        let mut command = match self.wrapper.split_first() {
            None => Command::new(program),
            Some((wrapper, arguments)) => {
                let mut wrapper = Command::new(wrapper);
                wrapper.args(arguments).arg(program);
                wrapper
            }
        };
        command.envs(self.variables.iter().map(|(name, value)| (name, value)));
        command.args(["start", "--name", &node.name]).arg("--dir").arg(directory);
        let relayed = self.relays.get(index);
        let peer_listen = relayed.map_or(&node.peer, |relayed| &relayed.listen);
        command.args(["--listen", &node.listen, "--peer-listen", peer_listen, "--admin-listen", &node.admin]);
        command.envs(relayed.map(|relayed| ("WEFT_NODE__PEER_ADVERTISE", &relayed.relay)));
        command.args(["--set", &format!("thrift.listen={}", node.thrift), "--set", "thrift.tls.plain=true"]);
        for (key, ending) in [("cert", "pem"), ("key", "key")] {
            let file = root.join(format!("ca/{}.{ending}", node.name));
            command.args(["--set", &format!("thrift.tls.{key}={}", file.display())]);
        }
        if self.variables.iter().any(|(name, _)| name.starts_with("WEFT_KAFKA__")) {
            command.args(["--set", &format!("kafka.listen={}", node.kafka)]);
        }
        for seed in &seeds {
            command.args(["--seed", seed]);
        }
        if node.is_edge {
            command.args(["--set", "node.role=edge"]);
        }
        command.args(["--bootstrap-expect", &expect]);
        command.arg("--ca-cert").arg(root.join("ca/ca.pem"));
        command.arg("--cert").arg(root.join(format!("ca/{}.pem", node.name)));
        command.arg("--key").arg(root.join(format!("ca/{}.key", node.name)));
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        node.process = Some(command.spawn().context("start a node")?);
        Ok(())
    }

    /// Returns the process IDs of the running nodes.
    pub fn pids(&self) -> Vec<u32> {
        self.nodes.iter().filter_map(|node| node.process.as_ref().map(Child::id)).collect()
    }

    /// The names of the nodes, in their order.
    pub fn names(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.name.clone()).collect()
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, index: usize) -> Result<()> {
        if let Some(mut process) = self.nodes[index].process.take() {
            process.kill().context("kill a node")?;
            process.wait().context("reap a node")?;
        }
        Ok(())
    }

    /// Sends a signal to a running node.
    pub fn signal(&self, index: usize, signal: Signal) -> Result<()> {
        let process = self.nodes[index].process.as_ref().context("the node runs")?;
        let pid = i32::try_from(process.id()).ok().and_then(Pid::from_raw).context("its id")?;
        kill_process(pid, signal).with_context(|| format!("send {signal:?} to {}", self.nodes[index].name))
    }

    /// Sends SIGTERM and waits until the node has exited.
    ///
    /// # Errors
    /// The node does not exit within `timeout`, or its exit status is not 0.
    pub async fn terminate(&mut self, index: usize, timeout: Duration) -> Result<()> {
        self.signal(index, Signal::TERM)?;
        let node = &mut self.nodes[index];
        let mut process = node.process.take().context("the node runs")?;
        let deadline = Instant::now() + timeout;
        loop {
            match process.try_wait()? {
                Some(status) if status.success() => return Ok(()),
                Some(status) => bail!("{} exited with {status} after SIGTERM", node.name),
                None if Instant::now() > deadline => {
                    process.kill()?;
                    process.wait()?;
                    bail!("{} was still running {timeout:?} after SIGTERM", node.name);
                }
                None => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    }

    /// Waits until a node exits on its own, and returns its exit status.
    ///
    /// # Errors
    /// The node is still running after `timeout`, or was killed by a signal.
    pub async fn wait_for_exit(&mut self, index: usize, timeout: Duration) -> Result<i32> {
        let node = &mut self.nodes[index];
        let process = node.process.as_mut().context("the node was started")?;
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(status) = process.try_wait()? {
                node.process = None;
                return status.code().with_context(|| format!("{} was killed by a signal", node.name));
            }
            if Instant::now() > deadline {
                bail!("{} still runs after {timeout:?}", node.name);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Returns a node's data directory.
    pub fn data_dir(&self, index: usize) -> PathBuf {
        self.data_dirs.get(index).cloned().unwrap_or_else(|| self.dir.path().join(&self.nodes[index].name))
    }

    /// Returns a node's log, across all its restarts.
    pub fn log(&self, index: usize) -> Result<String> {
        let path = self.dir.path().join(format!("{}.log", self.nodes[index].name));
        fs::read_to_string(path).context("read a node's log")
    }

    /// Returns a node's metrics page.
    pub async fn metrics(&self, index: usize) -> Result<String> {
        metrics::page(&self.nodes[index].admin).await
    }

    /// One metric of a node: the sum over its labels.
    ///
    /// # Errors
    /// The node does not respond, or has no such metric.
    pub async fn metric(&self, index: usize, name: &str) -> Result<f64> {
        metrics::sum(&self.metrics(index).await?, name).with_context(|| format!("node {index} has no {name}"))
    }

    /// Waits until every running node reports that all shards have a leader and all replicas are caught up.
    pub async fn wait_healthy(&mut self, timeout: Duration) -> Result<()> {
        let deadline = Instant::now() + timeout;
        let mut last = String::from("no node has responded");
        while Instant::now() < deadline {
            self.check_alive()?;
            match self.healthy().await {
                Ok(()) => return Ok(()),
                Err(error) => last = format!("{error:#}"),
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        let left = self.keep();
        bail!("the cluster was not healthy after {timeout:?}: {last}; the nodes' logs are left in {}", left.display())
    }

    /// Every live node sees all live nodes, and the cluster as healthy and without moves.
    async fn healthy(&self) -> Result<()> {
        let alive: Vec<&Node> = self.nodes.iter().filter(|node| node.process.is_some()).collect();
        let admin = self.variables.iter().find(|(name, _)| name == "WEFT_ACCESS__ADMIN_TOKEN_FILE");
        let admin = admin.map(|(_, file)| Token::read(file)).transpose()?;
        for node in &alive {
            let client = Client::builder().servers([&node.listen]).timeout(Duration::from_secs(5));
            let client = admin.iter().cloned().fold(client, Builder::token).connect().await?;
            let status = client.cluster().status().await?;
            let name = &node.name;
            let seen = status.members_alive as usize;
            let alive = alive.len();
            ensure!(seen == alive, "{name} sees {seen} of {alive} nodes");
            ensure!(status.healthy, "{name}: {}", status.problems.join("; "));
            ensure!(status.moves.is_none(), "{name} sees moves: {:?}", status.moves);
        }
        Ok(())
    }

    /// Fails with the end of a node's log if that node has exited unexpectedly.
    pub fn check_alive(&mut self) -> Result<()> {
        let root = self.dir.path().to_owned();
        for node in &mut self.nodes {
            let ended = node.process.as_mut().map(|process| process.try_wait()).transpose()?.flatten();
            if let Some(status) = ended {
                let log = fs::read_to_string(root.join(format!("{}.log", node.name))).unwrap_or_default();
                bail!("{} has exited with {status}; its last lines:\n{}", node.name, last_lines(&log, 15));
            }
        }
        Ok(())
    }

    /// Returns the nodes' admin addresses, in order.
    pub fn admin_addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.admin.clone()).collect()
    }

    /// Returns the nodes' Thrift addresses, in order.
    pub fn thrift_addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.thrift.clone()).collect()
    }

    /// The addresses of the nodes' Kafka listeners, which need [`KAFKA_LISTENER`].
    pub fn kafka_addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.kafka.clone()).collect()
    }

    /// Returns the addresses at which the nodes reach each other.
    pub fn peer_addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.peer.clone()).collect()
    }

    /// Returns the nodes' client addresses, in order.
    pub fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.listen.clone()).collect()
    }

    /// Disables the removal of the directories, and returns their location.
    pub fn keep(&mut self) -> PathBuf {
        self.dir.disable_cleanup(true);
        self.dir.path().to_owned()
    }

    /// Sends SIGTERM until every node has exited. The second signal skips the graceful shutdown.
    fn exit_all(&mut self) {
        let deadline = Instant::now() + EXIT_MAX;
        while !self.pids().is_empty() && Instant::now() < deadline {
            for index in 0..self.nodes.len() {
                self.nodes[index].process.take_if(|process| !matches!(process.try_wait(), Ok(None)));
                // This fails only for a node that has exited.
                let _ = self.signal(index, Signal::TERM);
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // An instrumented binary writes its profile when it exits, but not when it is killed.
        if std::env::var_os("LLVM_PROFILE_FILE").is_some() {
            self.exit_all();
        }
        for index in 0..self.nodes.len() {
            let _ = self.kill(index);
        }
    }
}

fn last_lines(text: &str, count: usize) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

/// Returns the `weft` executable: the one that `WEFT_BIN` names, or else the one beside this executable.
///
/// # Errors
/// The file does not exist.
pub fn binary() -> Result<PathBuf> {
    if let Some(named) = std::env::var_os("WEFT_BIN") {
        let path = PathBuf::from(named);
        return path.canonicalize().with_context(|| format!("WEFT_BIN names {}", path.display()));
    }
    let path = std::env::current_exe().context("find this executable")?.with_file_name("weft");
    if !path.exists() {
        bail!("{} is missing: run `cargo build --workspace --bins`", path.display());
    }
    Ok(path)
}

/// Returns a `weft` command without arguments.
///
/// # Errors
/// There is no such executable.
pub fn command() -> Result<Command> {
    Ok(Command::new(binary()?))
}

/// Runs `weft` and returns its stdout.
///
/// # Errors
/// Its exit status is not 0. The error contains its stderr.
pub fn weft(args: &[&str]) -> Result<String> {
    let output = command()?.args(args).output().context("start weft")?;
    if !output.status.success() {
        bail!("weft {}: {}", args.join(" "), String::from_utf8_lossy(&output.stderr).trim());
    }
    String::from_utf8(output.stdout).context("weft prints UTF-8")
}

/// Returns the largest [`memory_mib`] of these processes.
pub fn largest_mib(pids: &[u32], field: &str) -> Result<u64> {
    let figures = pids.iter().map(|pid| memory_mib(*pid, field)).collect::<Result<Vec<_>>>()?;
    figures.into_iter().max().context("a process")
}

/// Returns a memory field of `/proc/PID/status` in MiB, such as `VmHWM` for the peak resident size.
pub fn memory_mib(pid: u32, field: &str) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).context("read a node's status")?;
    let line = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).context("a line")?;
    let kib: u64 = line.trim().trim_end_matches(" kB").parse().context("a figure")?;
    Ok(kib >> 10)
}

/// Opens a file by its path from the repository's root.
pub fn repository_file(path: &str) -> Result<File> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).context("find the repository's root")?;
    File::open(root.join(path)).with_context(|| format!("open {path}"))
}
