//! Gives the rules to a pod that waits for them.
//!
//! The pod's first init container waits, and offers its flags on an abstract socket. Such a socket belongs to the network
//! namespace, so the DaemonSet cannot mistake one pod for another, and needs no access to the Kubernetes API.

use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::socket::{getsockopt, sockopt};
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::time::{Instant, sleep};
use weft_agent::RulesState;
use weft_cli_base::signals::ShutdownSignals;
use weft_kubernetes_base::injection::AGENT_USER;

use super::{PacketRules, RULES_BYTES_MAX, in_namespace, install_rules, parse_rules};

const ADDRESS: &str = "\0weft-rules";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The longest time by which one pod can delay the others, for each of the two steps.
const POD_TIMEOUT: Duration = Duration::from_millis(500);
/// The init container then fails, so that the pod's status shows the reason. The kubelet starts it again.
const WAIT_MAX: Duration = Duration::from_secs(300);
/// The kubelet maps the users of a pod with its own user namespace to a range of this size.
const USERS_PER_POD: u32 = 1 << 16;

/// Returns once this pod has its rules.
pub(super) async fn wait(flags: &str, rules: PacketRules) -> Result<()> {
    let port = parse_rules(flags)?.capture.context("the rules need --capture")?;
    let rules = (rules.open)(port)?;
    let is_done = || rules.state() != RulesState::Fixed;
    if is_done() {
        return Ok(());
    }

    eprintln!("waiting for Weft's CNI DaemonSet to install the packet rules");
    let mut signals = ShutdownSignals::for_node()?;
    let listener = Socket::new(Domain::UNIX, Type::SEQPACKET, None)?;
    listener.bind(&SockAddr::unix(ADDRESS)?)?;
    listener.listen(1)?;
    listener.set_nonblocking(true)?;
    let deadline = Instant::now() + WAIT_MAX;
    while !is_done() {
        ensure!(Instant::now() < deadline, "the pod has no packet rules: check Weft's CNI DaemonSet on this machine");
        if let Ok((daemon, _)) = listener.accept() {
            // The DaemonSet connects again if this fails.
            let _ = daemon.send(flags.as_bytes());
        }
        tokio::select! {
            () = signals.next() => anyhow::bail!("the pod was stopped before it had packet rules"),
            () = sleep(POLL_INTERVAL) => {}
        }
    }
    Ok(())
}

/// Installs the rules of each waiting pod whose network namespace is in `directory`.
pub(super) fn serve_waiting_pods(directory: &Path, rules: PacketRules) -> Result<()> {
    // The DaemonSet is in the machine's own namespace, which must never get rules.
    let machine = std::fs::metadata("/proc/self/ns/net")?;
    for entry in std::fs::read_dir(directory).with_context(|| directory.display().to_string())? {
        let path = entry?.path();
        // A namespace that is being created or removed is an ordinary file, on another device.
        if !std::fs::metadata(&path).is_ok_and(|it| it.dev() == machine.dev() && it.ino() != machine.ino()) {
            continue;
        }
        match in_namespace(&path, || serve_pod(rules)) {
            Ok(None) => {}
            Ok(Some(flags)) => tracing::info!(namespace = %path.display(), flags, "installed a waiting pod's rules"),
            Err(error) => tracing::warn!(namespace = %path.display(), "cannot install a pod's rules: {error:#}"),
        }
    }
    Ok(())
}

/// Returns the flags of the installed rules, or `None` if the pod of this thread's namespace is not waiting.
fn serve_pod(rules: PacketRules) -> Result<Option<String>> {
    let mut pod = Socket::new(Domain::UNIX, Type::SEQPACKET, None)?;
    pod.set_read_timeout(Some(POD_TIMEOUT))?;
    pod.set_write_timeout(Some(POD_TIMEOUT))?;
    match pod.connect(&SockAddr::unix(ADDRESS)?) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => return Ok(None),
        result => result?,
    }
    // Otherwise a running application could replace the rules that close its ports.
    if getsockopt(&pod, sockopt::PeerCredentials)?.uid() % USERS_PER_POD != AGENT_USER {
        return Ok(None);
    }

    let mut message = vec![0; RULES_BYTES_MAX + 1];
    let bytes = pod.read(&mut message)?;
    let flags = String::from_utf8_lossy(&message[..bytes]).into_owned();
    install_rules(&flags, rules)?;
    Ok(Some(flags))
}
