//! `weft cni`: installs a pod's packet rules from outside the pod, which then needs no privilege.
//!
//! It is not a CNI plugin, which would have to edit the network's files, and could stop pods that have no agent.

mod waiting;

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use clap::{Args, FromArgMatches};
use nix::sched::{CloneFlags, setns};
use weft_agent::CaptureRules;
use weft_cli_base::args::{Agent, Cni};
use weft_cli_base::failure::Failure;
use weft_cli_base::signals::ShutdownSignals;
use weft_kubernetes_base::injection::AGENT_USER;
use weft_telemetry::{LogConfig, start_log};

/// The maximum size of a pod's flags for its rules.
const RULES_BYTES_MAX: usize = 32 << 10;
/// The interval at which the DaemonSet looks for waiting pods.
const INTERVAL: Duration = Duration::from_secs(1);

/// The packet rules of `weft agent`, in the network namespace of the calling thread.
#[derive(Clone, Copy)]
pub struct PacketRules {
    /// Installs the rules of an agent that has these flags, and runs as this user.
    pub install: fn(&Agent, u32) -> Result<(), Failure>,
    /// Opens the rules that redirect to this capture port.
    pub open: fn(u16) -> io::Result<Box<dyn CaptureRules>>,
}

pub async fn run(command: Cni, packet_rules: PacketRules) -> Result<(), Failure> {
    let result = match command {
        Cni::Daemon { netns_dir } => daemon(&netns_dir, packet_rules).await,
        Cni::Wait { rules } => waiting::wait(&rules, packet_rules).await,
    };
    result.map_err(|error| Failure::failed(format!("{error:#}")))
}

async fn daemon(netns_dir: &Path, rules: PacketRules) -> Result<()> {
    let mut signals = ShutdownSignals::for_node()?;
    start_log(&LogConfig::default()).map_err(anyhow::Error::msg)?;
    loop {
        waiting::serve_waiting_pods(netns_dir, rules).context("cannot look for waiting pods")?;
        tokio::select! {
            () = signals.next() => return Ok(()),
            () = tokio::time::sleep(INTERVAL) => {}
        }
    }
}

/// Parses the flags of `weft agent` that determine the rules. A pod's owner controls them, so they are never run.
fn parse_rules(flags: &str) -> Result<Agent> {
    ensure!(flags.len() <= RULES_BYTES_MAX, "the flags of the rules exceed {RULES_BYTES_MAX} bytes");
    let command = Agent::augment_args(clap::Command::new("agent").no_binary_name(true));
    let agent = command.try_get_matches_from(flags.split_whitespace()).and_then(|it| Agent::from_arg_matches(&it));
    agent.map_err(|_| anyhow!("{flags:?} are not flags of `weft agent` in version {}", weft_common::version()))
}

fn install_rules(flags: &str, rules: PacketRules) -> Result<()> {
    (rules.install)(&parse_rules(flags)?, AGENT_USER).map_err(|failure| anyhow::Error::msg(failure.message))
}

/// Runs `work` in a network namespace. Its thread ends afterwards, so nothing else ever runs there.
fn in_namespace<T: Send>(namespace: &Path, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let file = File::open(namespace)?;
    let entered = || {
        setns(&file, CloneFlags::CLONE_NEWNET)?;
        work()
    };
    std::thread::scope(|scope| scope.spawn(entered).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_rule_flags() {
        let valid = "--capture=7411 --open=81 --bypass=443";
        assert_eq!(parse_rules(valid).unwrap().pod.bypass_ports, [443]);
        for invalid in [
            "",
            "--help",
            "--capture=0",
            "--capture=1 --token-file=/dev/zero",
            &format!("{valid}{}", " --open=1".repeat(RULES_BYTES_MAX)),
        ] {
            parse_rules(invalid).unwrap_err();
        }
        weft_fuzz::run(&[valid.into()], |input| {
            let flags = String::from_utf8_lossy(input);
            if let Ok(agent) = parse_rules(&flags) {
                assert_eq!(agent.capture.is_some(), flags.contains("--capture"));
            }
        });
    }
}
