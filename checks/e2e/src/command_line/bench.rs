//! `weft bench`. No check depends on the machine's speed.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use weft_e2e::cluster::{command, weft};

use super::until;

/// Each benchmark reports its work, and leaves nothing behind, also after a failure or an interrupt.
pub(super) fn cleans_up(node: &str) -> Result<()> {
    let run = |words: &str| weft(&[&["--json", "--server", node][..], &Vec::from_iter(words.split(' '))].concat());
    let has_leftovers =
        || Ok::<_, anyhow::Error>(run("topic list")?.contains("bench") || run("service list")?.contains("bench"));

    for benchmark in ["publish", "consume", "call"] {
        let result: Value = serde_json::from_str(&run(&format!("bench {benchmark} --rate 20 --duration 2s"))?)?;
        let count = |name: &str| result[name].as_u64().with_context(|| format!("no {name} in {result}"));
        // The warm-up has 20 more, which count if they start late.
        ensure!((40..=60).contains(&(count("succeeded")? + count("unsent")?)) && count("failed")? == 0, "{result}");
    }
    let drained: Value = serde_json::from_str(&run("bench consume --backlog 500 --connections 2")?)?;
    ensure!(drained["succeeded"] == 500, "{drained}");
    run("bench publish --size 1GiB").err().context("an event of 1 GiB was published")?;
    ensure!(!has_leftovers()?, "a temporary topic or service is left");

    let arguments = ["--json", "--server", node, "bench", "publish", "--rate", "10", "--duration", "5m"];
    let child = command()?.args(arguments).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let created = until("the topic exists", has_leftovers);
    kill_process(Pid::from_child(&child), Signal::INT)?;
    let output = child.wait_with_output()?;
    created?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(!output.status.success() && error.contains("interrupted"), "after SIGINT: {error}");
    ensure!(!has_leftovers()?, "an interrupted benchmark left its topic");
    Ok(())
}
