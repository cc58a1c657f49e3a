//! Clusters form at the smallest MTU of IPv6, and use larger packets on a path that supports them. The check reruns itself in a
//! network namespace, where it can set the MTU of the loopback interface.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::Child;
use weft_e2e::cluster::{SMALL_DATA_DIRS, command, weft};

use super::{Unsupported, eventually};

/// Set in the process that runs inside the namespace.
const INSIDE: &str = "WEFT_E2E_SMALL_MTU";
const UNSHARE: [&str; 2] = ["--map-root-user", "--net"];
const WARNING: &str = "link.mtu is 1452, but the path MTU to this peer allows UDP payloads of only 1232 bytes";

pub(super) async fn check() -> Result<Value> {
    if std::env::var_os(INSIDE).is_some() {
        return check_inside().await;
    }
    let probe =
        Command::new("unshare").args(UNSHARE).args(["sh", "-c", "ip link set lo up && ip -6 route get ::1"]).output();
    let is_supported = probe.is_ok_and(|output| output.status.success());
    ensure!(
        is_supported,
        Unsupported("`unshare` and `ip` cannot create a network namespace with IPv6 on this machine")
    );
    let mut rerun = Command::new("unshare");
    rerun.args(UNSHARE).arg(std::env::current_exe()?).args(["faults", "--only", "small-mtu"]).env(INSIDE, "1");
    let output = rerun.output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
    Ok(json!({}))
}

async fn check_inside() -> Result<Value> {
    set_mtu("1280")?;
    let ipv4 = Pair::start("127.0.0.1", 7_400, &[])?;
    let ipv6 = Pair::start("[::1]", 7_500, &["--set", "link.mtu=1452"])?;
    ipv4.replicates_with_packets_of(1_252).await.context("IPv4 with an MTU of 1280")?;
    ipv6.replicates_with_packets_of(1_232).await.context("IPv6 with an MTU of 1280")?;
    eventually(async || {
        ensure!(ipv6.log(0)?.contains(WARNING), "no warning about a link.mtu that is too large");
        Ok(())
    })
    .await?;
    ensure!(!ipv4.log(0)?.contains("link.mtu"), "a warning about the default link.mtu");
    drop((ipv4, ipv6));

    set_mtu("9000")?;
    let jumbo = Pair::start("127.0.0.1", 7_600, &[])?;
    jumbo.replicates_with_packets_of(6_500).await.context("jumbo frames")?;
    Ok(json!({}))
}

fn set_mtu(mtu: &str) -> Result<()> {
    ensure!(Command::new("ip").args(["link", "set", "lo", "up", "mtu", mtu]).status()?.success(), "set the MTU");
    Ok(())
}

/// A cluster of two nodes, which are killed when it is dropped.
struct Pair {
    ip: &'static str,
    first_port: u16,
    _nodes: Vec<Child>,
    dir: TempDir,
}

impl Pair {
    /// Starts the nodes. Only the first gets `first_args`.
    fn start(ip: &'static str, first_port: u16, first_args: &[&str]) -> Result<Pair> {
        let dir = TempDir::with_prefix("weft-e2e-mtu-")?;
        let ca = dir.path().to_str().context("a UTF-8 path")?;
        weft(&["ca", "init", "--dir", ca])?;
        let address = |node: u16, port: u16| format!("{ip}:{}", first_port + 10 * node + port);
        let mut nodes = Vec::new();
        for (node, args) in [(0, first_args), (1, &[])] {
            let name = format!("n{node}");
            weft(&["ca", "issue", &name, "--dir", ca])?;
            let log = File::create(Path::new(ca).join(format!("{name}.log")))?;
            let mut start = tokio::process::Command::from(command()?);
            start.current_dir(ca).envs(SMALL_DATA_DIRS).env("WEFT_RAFT__SHARDS", "1");
            start.args(["start", "--name", &name, "--dir", &name, "--bootstrap-expect", "2"]).args(args);
            start.args(["--listen", &address(node, 0), "--peer-listen", &address(node, 1)]);
            start.args(["--admin-listen", &address(node, 3), "--seed", &address(1 - node, 1)]);
            start.args(["--ca-cert", "ca.pem", "--cert", &format!("{name}.pem"), "--key", &format!("{name}.key")]);
            nodes.push(start.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).kill_on_drop(true).spawn()?);
        }
        Ok(Pair { ip, first_port, _nodes: nodes, dir })
    }

    fn log(&self, node: u16) -> Result<String> {
        Ok(fs::read_to_string(self.dir.path().join(format!("n{node}.log")))?)
    }

    async fn replicates_with_packets_of(&self, bytes: u16) -> Result<()> {
        let server = format!("{}:{}", self.ip, self.first_port);
        weft(&["--server", &server, "cluster", "status", "--wait", "90s"])?;
        weft(&["--server", &server, "topic", "create", "orders", "--partitions", "1"])?;
        eventually(async || {
            let mut admin = TcpStream::connect(format!("{}:{}", self.ip, self.first_port + 3)).await?;
            admin.write_all(b"GET /metrics HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").await?;
            let mut page = String::new();
            admin.read_to_string(&mut page).await?;
            let line = page.lines().find(|line| line.starts_with("weft_link_packet_bytes{"));
            ensure!(line.is_some_and(|line| line.ends_with(&format!(" {bytes}"))), "expected {bytes} in {line:?}");
            Ok(())
        })
        .await?;
        weft(&["--server", &server, "publish", "orders", "--data", &"x".repeat(100_000)]).map(drop)
    }
}
