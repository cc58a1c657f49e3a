//! The processes that `weft lock` starts.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Stdio};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use weft_e2e::cluster::{command, weft};

use super::until;

/// Prints the IDs of its parent, of itself, and of a daemon in another session. Exits at the end of its input.
const JOB: &str = "echo $PPID $$ $(setsid sh -c 'sleep 300 >/dev/null & echo $!'); read line; exit 7";

#[derive(Clone, Copy, Debug)]
enum Ending {
    CommandExits,
    HolderGets(Signal),
    GuardIsKilled,
}

/// However a lock ends, its command and the command's descendants end too.
pub(super) fn nothing_outlives_it(node: &str) -> Result<()> {
    weft(&["--server", node, "topic", "create", "locks", "--compacted", "--partitions", "1"])?;
    let signals = [Signal::TERM, Signal::KILL, Signal::STOP].map(Ending::HolderGets);
    for (key, ending) in [Ending::CommandExits, Ending::GuardIsKilled].into_iter().chain(signals).enumerate() {
        let mut lock = command()?;
        lock.args(["--server", node, "lock", "locks", &key.to_string(), "--ttl", "6s", "--", "sh", "-c", JOB]);
        let mut holder = lock.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let checked = end(&mut holder, ending);
        holder.kill()?;
        holder.wait()?;
        checked.with_context(|| format!("{ending:?}"))?;
    }
    Ok(())
}

fn end(holder: &mut Child, ending: Ending) -> Result<()> {
    let mut line = String::new();
    BufReader::new(holder.stdout.take().context("no output")?).read_line(&mut line)?;
    let ids: Vec<i32> = line.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
    let is_running = |id: &i32| Path::new(&format!("/proc/{id}/cwd")).exists();
    ensure!(ids.len() == 3 && ids.iter().all(is_running), "the job has not started: {line:?}");

    match ending {
        Ending::CommandExits => ensure!(holder.wait()?.code() == Some(7), "the command's status is lost"),
        Ending::HolderGets(signal) => kill_process(Pid::from_child(holder), signal)?,
        Ending::GuardIsKilled => kill_process(Pid::from_raw(ids[0]).context("no parent")?, Signal::KILL)?,
    }
    until("the job's processes have exited", || Ok(!ids.iter().any(is_running)))
}
