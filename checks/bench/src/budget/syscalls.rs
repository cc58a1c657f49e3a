//! Counts the nodes' system calls with `perf`, because `/proc` does not report them.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};

/// The counters, as (measure, kernel tracepoint).
const COUNTED: [(&str, &str); 2] =
    [("system_calls", "raw_syscalls:sys_enter"), ("futex_calls", "syscalls:sys_enter_futex")];

/// How long to wait for `perf` to attach. It gives no signal when it is ready.
const BEGIN: Duration = Duration::from_millis(500);

/// A running `perf stat`.
pub(super) struct SyscallCounter(Child);

impl SyscallCounter {
    /// Starts counting the system calls of `pids`.
    pub(super) async fn begin(pids: &[u32]) -> Result<SyscallCounter> {
        let pids: Vec<String> = pids.iter().map(u32::to_string).collect();
        let mut perf = Command::new("perf");
        perf.args(["stat", "--field-separator", ",", "--pid", &pids.join(",")]);
        perf.args(COUNTED.iter().flat_map(|(_, event)| ["--event", *event]));
        perf.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);
        let perf = perf.spawn().context("start perf")?;
        tokio::time::sleep(BEGIN).await;
        Ok(SyscallCounter(perf))
    }

    /// Stops `perf` and returns the count for each measure.
    ///
    /// # Errors
    /// Returns the output of `perf` if it could not count, for example for lack of permission.
    pub(super) async fn end(self) -> Result<Vec<(&'static str, u64)>> {
        let pid = self.0.id().and_then(|id| Pid::from_raw(id.cast_signed())).context("perf has ended")?;
        kill_process(pid, Signal::INT).context("stop perf")?;
        let output = self.0.wait_with_output().await.context("wait for perf")?.stderr;
        let output = String::from_utf8_lossy(&output);
        COUNTED.iter().map(|(measure, event)| Ok((*measure, counted(&output, event)?))).collect()
    }
}

/// Parses the count from the event's line, such as `29,,raw_syscalls:sys_enter,992160,100.00,,`.
fn counted(output: &str, event: &str) -> Result<u64> {
    let line = output.lines().find(|line| line.split(',').nth(2) == Some(event));
    let number = line.and_then(|line| line.split(',').next()?.parse().ok());
    number.with_context(|| format!("perf does not count {event}: {}", output.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_count_of_each_event() {
        let output = "2176,,raw_syscalls:sys_enter,797,100.00,,\n<not counted>,,syscalls:sys_enter_futex,0,100.00,,\n";
        assert_eq!(counted(output, COUNTED[0].1).expect("it is counted"), 2_176);
        assert!(counted(output, COUNTED[1].1).is_err());
    }
}
