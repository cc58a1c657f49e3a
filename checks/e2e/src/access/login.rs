//! `weft login` saves a token in the context only if the cluster accepts it, and later commands use it.

use std::io::Write;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use weft_e2e::cluster::command;

/// `token` must be valid, and its holder must have a role.
pub(super) fn check(node: &str, token: &str) -> Result<()> {
    let home = TempDir::with_prefix("weft-e2e-contexts-").context("create a directory for contexts")?;
    let run = |args: &[&str], typed: &str| run_with_input(&home, args, typed);
    run(&["context", "add", "test", "--server", node], "")?;
    run(&["context", "use", "test"], "")?;
    let foreign = "weft_00c0ffee00c0ffee_00c0ffee00c0ffee00c0ffee00c0ffee";
    let refused = run(&["login"], foreign).err().context("an unknown token was saved")?.to_string();
    ensure!(refused.contains("the token was not saved"), "an unknown token: {refused}");
    run(&["topic", "list"], "").err().context("an unauthenticated client can list topics")?;
    run(&["login"], token)?;
    run(&["topic", "list"], "").context("the saved token is not used")?;
    let listed = run(&["context", "list", "--json"], "")?;
    ensure!(listed.contains("\"has_token\":true") && !listed.contains(token), "the list of contexts: {listed}");
    Ok(())
}

/// Runs `weft` with this configuration directory and `line` on stdin, and returns its output.
fn run_with_input(home: &TempDir, args: &[&str], line: &str) -> Result<String> {
    let mut command = command()?;
    command.args(args).env("XDG_CONFIG_HOME", home.path());
    let mut weft = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    weft.stdin.take().context("it has a stdin")?.write_all(line.as_bytes())?;
    let output = weft.wait_with_output()?;
    ensure!(output.status.success(), "weft {}: {}", args.join(" "), String::from_utf8_lossy(&output.stderr).trim());
    String::from_utf8(output.stdout).context("weft prints UTF-8")
}
