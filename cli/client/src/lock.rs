//! `weft lock`.

mod guard;
mod processes;

use std::io;
use std::process::ExitStatus;
use std::time::Duration;

use weft_cli_base::args;
use weft_cli_base::encode;
use weft_cli_base::failure::Failure;
use weft_cli_base::server::Target;
use weft_cli_base::signals::ShutdownSignals;
use weft_sdk::{Client, Lock};

pub use guard::ChildRole;
use guard::CommandGuard;

pub async fn run(args: args::Lock, target: &Target) -> Result<(), Failure> {
    let client = target.connect_following_redirects().await?;
    let lock = acquire(&client, &args).await?;
    let outcome = supervise(&args, &lock).await.map_err(|error| cannot_run(&args, &error));
    if let Err(error) = lock.release().await {
        eprintln!("weft: the lock was not released, and expires within {:?}: {error}", args.ttl);
    }
    let Some(status) = outcome? else {
        let key = encode::show(args.key.as_bytes());
        return Err(Failure::lost(format!("lock {key} was lost, so the command was killed")));
    };
    if !status.success() {
        processes::exit_like(status);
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

/// Runs the command until it exits. Returns `None` if it was killed because the lock was lost.
async fn supervise(args: &args::Lock, lock: &Lock) -> io::Result<Option<ExitStatus>> {
    let mut signals = ShutdownSignals::for_interactive()?;
    let mut guard = CommandGuard::spawn(lock.token())?;
    // A lock counts as lost a tenth of its TTL before it expires. Half of that lets a late renewal reach the guard.
    let margin = args.ttl / 20;
    while let Some(deadline) = lock.held_until() {
        guard.set_deadline(deadline + margin);
        tokio::select! {
            biased;
            status = guard.wait() => return status.map(|status| (status.success() || lock.is_held()).then_some(status)),
            () = lock.lost() => {}
            () = signals.next() => guard.terminate_command(),
            () = tokio::time::sleep(margin / 2) => {}
        }
    }
    guard.kill_command().await?;
    Ok(None)
}

fn cannot_run(args: &args::Lock, error: &io::Error) -> Failure {
    let program = args.command.first().cloned().unwrap_or_default();
    Failure::failed(format!("cannot run {}: {error}", program.display()))
}
