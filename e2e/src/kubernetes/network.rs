//! A network of this check's own: nothing of it is seen outside, and all of it goes with the process.
//!
//! Pods have a network namespace each, on one bridge. Addresses of Services are this namespace's, where `services`
//! listens on them. `/etc/hosts` is what DNS is in a Kubernetes cluster.

use std::fs::{File, OpenOptions};
use std::io::{Seek, SeekFrom, Write};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU16, Ordering};

use anyhow::{Context, Result, bail};

/// This side of the bridge.
pub(super) const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 98, 0, 1);
const PODS: &str = "10.98.0.1/16";
/// What Services get their addresses from.
pub(super) const SERVICES: &str = "10.97.0.0/24";
/// Where pods find the API server: the first of these.
pub(super) const API_SERVICE: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 97, 0, 1), 443);
/// Says to this program that it is in namespaces of its own.
const INSIDE: &str = "WEFT_E2E_INSIDE";

/// Starts this program anew in namespaces of its own, unless it is there. All processes in them end with it.
///
/// # Errors
/// The system does not allow it, or has no `unshare`.
pub(super) fn enter() -> Result<()> {
    if std::env::var_os(INSIDE).is_some() {
        return Ok(());
    }
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "--"]);
    command.arg(std::env::current_exe()?).args(std::env::args_os().skip(1)).env(INSIDE, "1");
    Err(command.exec()).context("start unshare")
}

/// Whether this process may make namespaces and has the programs for them.
pub(super) fn possible() -> Result<()> {
    let tried = Command::new("unshare").args(["--net", "--mount", "--pid", "--fork", "ip", "link"]).output();
    match tried {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => bail!("{}", String::from_utf8_lossy(&output.stderr).trim()),
        Err(error) => Err(error).context("start unshare"),
    }
}

/// The bridge and the names.
pub(super) struct Network {
    /// Bound over `/etc/hosts` here and in pods.
    pub(super) hosts: PathBuf,
    names: Mutex<Names>,
    pods: AtomicU16,
}

struct Names {
    file: File,
    text: String,
}

impl Network {
    pub(super) async fn open(folder: &Path) -> Result<Network> {
        let hosts = folder.join("hosts");
        let file = OpenOptions::new().create(true).truncate(true).write(true).open(&hosts)?;
        run("mount", &["-t", "tmpfs", "tmpfs", "/run"]).await?;
        run("mount", &["--bind", &hosts.display().to_string(), "/etc/hosts"]).await?;
        for line in [
            "link set lo up",
            "link add pods type bridge",
            &format!("addr add {PODS} dev pods"),
            "link set pods up",
            &format!("route add local {SERVICES} dev lo"),
        ] {
            ip(line).await?;
        }
        let names = Mutex::new(Names { file, text: String::new() });
        let network = Network { hosts, names, pods: AtomicU16::new(1) };
        network.tell("")?;
        Ok(network)
    }

    /// Makes the names that resolve these: lines of `/etc/hosts`.
    pub(super) fn tell(&self, lines: &str) -> Result<()> {
        let mut names = self.names.lock().expect("nobody panics with it");
        let text = format!("127.0.0.1 localhost\n{lines}");
        if names.text.trim_end() == text.trim_end() {
            return Ok(());
        }
        // In place, since it is bound in pods, and never shorter, so that no reader finds half a line.
        let text = format!("{text:\n<width$}", width = names.text.len());
        names.file.seek(SeekFrom::Start(0))?;
        names.file.write_all(text.as_bytes()).context("write the names")?;
        names.text = text;
        Ok(())
    }

    /// Makes the network of a pod; returns its name and the pod's address.
    pub(super) async fn add(&self) -> Result<(String, Ipv4Addr)> {
        let number = self.pods.fetch_add(1, Ordering::Relaxed);
        let [high, low] = number.to_be_bytes();
        let name = format!("pod-{number}");
        let address = Ipv4Addr::new(10, 98, high + 1, low);
        ip(&format!("netns add {name}")).await?;
        ip(&format!("link add {name} type veth peer name eth0 netns {name}")).await?;
        ip(&format!("link set {name} master pods up")).await?;
        ip(&format!("-n {name} addr add {address}/16 dev eth0")).await?;
        ip(&format!("-n {name} link set eth0 up")).await?;
        ip(&format!("-n {name} link set lo up")).await?;
        ip(&format!("-n {name} route add default via {GATEWAY}")).await?;
        Ok((name, address))
    }

    pub(super) async fn remove(&self, name: &str) -> Result<()> {
        ip(&format!("netns del {name}")).await
    }
}

async fn ip(line: &str) -> Result<()> {
    run("ip", &line.split(' ').collect::<Vec<_>>()).await
}

pub(super) async fn run(program: &str, args: &[&str]) -> Result<()> {
    let output = tokio::process::Command::new(program).args(args).output().await;
    let output = output.with_context(|| format!("start {program}"))?;
    if !output.status.success() {
        bail!("{program} {}: {}", args.join(" "), String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}
