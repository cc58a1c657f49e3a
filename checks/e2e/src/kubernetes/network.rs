//! A private network for this check. It is invisible outside, and disappears with the process.
//!
//! Each pod has a network namespace, and all are on one bridge. Service addresses are local to the check's namespace,
//! where `services` listens on them. `/etc/hosts` takes the place of cluster DNS.

use std::fs::{File, OpenOptions};
use std::io::{Seek, SeekFrom, Write};
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU16, Ordering};

use anyhow::{Context, Result, bail};
pub(super) use weft_e2e::container::API_SERVICE;

/// This side of the bridge.
pub(super) const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 98, 0, 1);
const PODS: &str = "10.98.0.1/16";
/// The address range for Services.
pub(super) const SERVICES: &str = "10.97.0.0/24";
/// The environment variable that is set in the process inside the namespaces.
const INSIDE: &str = "WEFT_E2E_INSIDE";

/// Re-executes this program in new namespaces, unless it is already in them. All processes in them exit with it.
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

/// Fails unless this process may create namespaces and has the programs for that.
pub(super) fn possible() -> Result<()> {
    let tried = Command::new("unshare").args(["--net", "--mount", "--pid", "--fork", "ip", "link"]).output();
    match tried {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => bail!("{}", String::from_utf8_lossy(&output.stderr).trim()),
        Err(error) => Err(error).context("start unshare"),
    }
}

/// The bridge and name resolution.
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
    pub(super) async fn open(directory: &Path) -> Result<Network> {
        let hosts = directory.join("hosts");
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
        network.set_hosts("")?;
        Ok(network)
    }

    /// Replaces the resolvable names with these lines of `/etc/hosts`.
    pub(super) fn set_hosts(&self, lines: &str) -> Result<()> {
        let mut names = self.names.lock().expect("no holder panics");
        let text = format!("127.0.0.1 localhost\n{lines}");
        if names.text.trim_end() == text.trim_end() {
            return Ok(());
        }
        // Write in place, because pods have the file bind-mounted. Never shorten it, so that no reader finds half a
        // line.
        let text = format!("{text:\n<width$}", width = names.text.len());
        names.file.seek(SeekFrom::Start(0))?;
        names.file.write_all(text.as_bytes()).context("write the names")?;
        names.text = text;
        Ok(())
    }

    /// Creates a pod's network namespace. Returns its name and the pod's address.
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
