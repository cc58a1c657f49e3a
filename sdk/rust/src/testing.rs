//! A local development cluster and fake deliveries, for an application's tests.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

pub use crate::subscriber::fake::{FakeDelivery, Settlement};

const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Another process can take a port between the check and the node's start.
const START_ATTEMPTS_MAX: u32 = 5;
/// A node listens on consecutive ports: client, peer, Thrift and admin.
const PORTS_PER_NODE: u16 = 4;
const READY_LINE: &str = "The cluster is running";

/// A one-node `weft dev` cluster on free loopback ports. Dropping it stops the node and deletes its data.
///
/// # Examples
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let cluster = weft_sdk::testing::DevCluster::start().await?;
/// let client = weft_sdk::Client::connect([cluster.address()]).await?;
/// client.topics().create("orders", 1).await?;
/// # Ok(())
/// # }
/// ```
pub struct DevCluster {
    address: String,
    directory: PathBuf,
    process: Child,
    /// Stays open, so that the process can keep printing.
    output: Lines<BufReader<ChildStdout>>,
}

impl DevCluster {
    /// Starts the binary that `WEFT_BIN` names, or else `weft` from `PATH`, and waits until it is ready.
    ///
    /// # Errors
    ///
    /// The binary cannot be run, exits, or is not ready within a minute. Its own messages go to standard error.
    pub async fn start() -> io::Result<DevCluster> {
        for _ in 0..START_ATTEMPTS_MAX {
            let mut cluster = DevCluster::spawn(free_ports()?)?;
            if tokio::time::timeout(START_TIMEOUT, cluster.becomes_ready()).await?? {
                return Ok(cluster);
            }
        }
        Err(io::Error::other("`weft dev` exited before it was ready; see its messages on standard error"))
    }

    /// Returns the node's client address, as `host:port`.
    pub fn address(&self) -> &str {
        &self.address
    }

    fn spawn(port: u16) -> io::Result<DevCluster> {
        let directory = std::env::temp_dir().join(format!("weft-test-{:016x}", RandomState::new().hash_one(port)));
        std::fs::create_dir(&directory)?;
        let program = PathBuf::from(std::env::var_os("WEFT_BIN").unwrap_or_else(|| "weft".into()));
        let mut command = Command::new(&program);
        // Unlike `--dir`, a temporary directory skips fsync.
        command.args(["dev", "--nodes", "1", "--port", &port.to_string()]).env("TMPDIR", &directory);
        let mut process = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().map_err(|error| {
            let _ = std::fs::remove_dir(&directory);
            io::Error::new(error.kind(), format!("cannot run {}: {error}; set WEFT_BIN", program.display()))
        })?;
        let output = BufReader::new(process.stdout.take().expect("it is piped")).lines();
        Ok(DevCluster { address: format!("127.0.0.1:{port}"), directory, process, output })
    }

    async fn becomes_ready(&mut self) -> io::Result<bool> {
        while let Some(line) = self.output.next_line().await? {
            if line.starts_with(READY_LINE) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        // Neither failure matters to a test that is over.
        let _ = self.process.start_kill();
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

/// Returns the first of a node's ports. They are below the ephemeral range, which outgoing connections use.
fn free_ports() -> io::Result<u16> {
    let is_free = |port: u16| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    let mut candidates = (0..100).map(|attempt| 10_000 + (RandomState::new().hash_one(attempt) % 20_000) as u16);
    let found = candidates.find(|first| (*first..first + PORTS_PER_NODE).all(is_free));
    found.ok_or_else(|| io::Error::other("no free ports between 10000 and 30000"))
}
