//! `weft lock`.

use std::io::{self, IsTerminal};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::process::{Child, Command};
use weft_cli_base::args;
use weft_cli_base::encode;
use weft_cli_base::failure::Failure;
use weft_cli_base::server::Target;
use weft_cli_base::signals::ShutdownSignals;
use weft_sdk::{Client, Lock};

/// Shells report a command that a signal ended with this status plus the signal's number.
const SIGNALLED: i32 = 128;

pub async fn run(args: args::Lock, target: &Target) -> Result<(), Failure> {
    let client = target.connect().await?;
    let lock = acquire(&client, &args).await?;
    let outcome = supervise(&args, &lock).await;
    if let Err(error) = lock.release().await {
        eprintln!("weft: the lock was not released, and expires within {:?}: {error}", args.ttl);
    }
    let status = outcome?;
    if !status.success() {
        std::process::exit(status.code().unwrap_or(SIGNALLED + status.signal().unwrap_or(0)));
    }
    Ok(())
}

async fn acquire(client: &Client, args: &args::Lock) -> Result<Lock, Failure> {
    let builder = client.key_value(&args.topic).with_ttl(args.ttl).lock(args.key.clone()).holder(args.holder.clone());
    let key = encode::show(args.key.as_bytes());
    match args.wait {
        None => Ok(builder.acquire().await?),
        Some(Duration::ZERO) => {
            builder.try_acquire().await?.ok_or_else(|| Failure::failed(format!("lock {key} is held")))
        }
        Some(wait) => match tokio::time::timeout(wait, builder.acquire()).await {
            Ok(acquired) => Ok(acquired?),
            Err(_) => Err(Failure::timed_out(&format!("lock {key} was not acquired"), wait)),
        },
    }
}

/// Runs the command until it exits or the lock is lost.
async fn supervise(args: &args::Lock, lock: &Lock) -> Result<ExitStatus, Failure> {
    let Some((program, arguments)) = args.command.split_first() else { return Err(Failure::invalid("no command")) };
    let cannot_run = |error: io::Error| Failure::failed(format!("cannot run {}: {error}", program.display()));
    let mut signals = ShutdownSignals::for_interactive().map_err(cannot_run)?;
    let mut command = Command::new(program);
    command.args(arguments).env("WEFT_LOCK_TOKEN", lock.token().to_string());
    // In its own process group, the command can be stopped with its children, but cannot read from a terminal.
    let has_group = !io::stdin().is_terminal();
    if has_group {
        command.process_group(0);
    }
    let mut child = command.spawn().map_err(cannot_run)?;
    loop {
        tokio::select! {
            biased;
            status = child.wait() => return status.map_err(cannot_run),
            () = lock.lost() => break,
            () = signals.next() => send(&child, has_group, Signal::TERM),
        }
    }
    send(&child, has_group, Signal::KILL);
    child.wait().await.map_err(cannot_run)?;
    Err(Failure::lost(format!("lock {} was lost, so the command was killed", encode::show(args.key.as_bytes()))))
}

fn send(child: &Child, to_group: bool, signal: Signal) {
    if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
        // This fails only if the command has just exited.
        let _ = if to_group { kill_process_group(pid, signal) } else { kill_process(pid, signal) };
    }
}
