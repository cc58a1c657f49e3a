//! The guard: a process between `weft lock` and its command, which ensures that nothing outlives the lock.
//!
//! The holder sends it the lock's deadline through a pipe. The guard kills all its descendants when the command exits, when the deadline
//! passes, or when the pipe closes, so the holder may be killed or suspended. If the guard is killed, the holder does the same.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal, PipeWriter, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, kill_process_group, wait};
use rustix::time::{ClockId, clock_gettime};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::signal::unix::{SignalKind, signal};
use weft_cli_base::args;
use weft_cli_base::failure::Failure;
use weft_cli_base::signals::ShutdownSignals;

use super::{cannot_run, processes};

/// Selects the role of a child: `COMMAND_ROLE`, or the descriptor of the guard's pipe.
const ROLE_VARIABLE: &str = "_WEFT_LOCK_ROLE";
const COMMAND_ROLE: &str = "command";
/// The message that sends SIGTERM to the command. Any other is a deadline, as in [`monotonic_ms`].
const TERMINATE: u64 = 0;

/// The holder's handle to its guard.
pub(super) struct CommandGuard {
    process: tokio::process::Child,
    messages: Option<PipeWriter>,
    deadline: Option<Instant>,
    /// The children that the holder has inherited from a shell, which are not the command's.
    unrelated: BTreeSet<i32>,
}

impl CommandGuard {
    /// Starts the guard, which runs the command once it has a deadline.
    pub(super) fn spawn(token: u64) -> io::Result<CommandGuard> {
        processes::adopt_orphans()?;
        let unrelated = processes::children();
        let (reader, writer) = io::pipe()?;
        fcntl_setfd(&reader, FdFlags::empty())?;

        let mut command = child_command(&reader.as_raw_fd().to_string())?;
        command.env("WEFT_LOCK_TOKEN", token.to_string());
        let process = tokio::process::Command::from(command).spawn()?;
        Ok(CommandGuard { process, messages: Some(writer), deadline: None, unrelated })
    }

    pub(super) fn set_deadline(&mut self, deadline: Instant) {
        if self.deadline.replace(deadline) != Some(deadline) {
            let now_ms = monotonic_ms();
            self.send(now_ms + deadline.saturating_duration_since(Instant::now()).as_millis() as u64);
        }
    }

    pub(super) fn terminate_command(&mut self) {
        self.send(TERMINATE);
    }

    pub(super) async fn kill_command(mut self) -> io::Result<()> {
        self.messages = None;
        self.wait().await.map(drop)
    }

    /// Waits until the command and all its descendants have exited. Cancel-safe.
    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        let status = self.process.wait().await?;
        if status.signal().is_some() {
            processes::kill_descendants(&self.unrelated);
        }
        Ok(status)
    }

    fn send(&mut self, message: u64) {
        if let Some(messages) = &mut self.messages {
            // This fails only if the guard has exited, which `wait` reports.
            let _ = messages.write_all(&message.to_be_bytes());
        }
    }
}

/// The role of a process that `weft lock` has started with its own arguments.
#[derive(Clone, Copy, Debug)]
pub enum ChildRole {
    /// Reads the holder's messages from this descriptor.
    Guard(RawFd),
    /// Becomes the command.
    Command,
}

impl ChildRole {
    /// Returns `None` in the process that the user has started.
    pub fn of_this_process() -> Option<ChildRole> {
        match std::env::var(ROLE_VARIABLE).ok()?.as_str() {
            COMMAND_ROLE => Some(ChildRole::Command),
            descriptor => descriptor.parse().ok().map(ChildRole::Guard),
        }
    }

    /// Plays the role, and returns only if the command cannot be run.
    pub async fn run(self, args: &args::Lock) -> Result<(), Failure> {
        match self {
            ChildRole::Guard(descriptor) => {
                let outcome = guard(descriptor).await;
                processes::kill_descendants(&BTreeSet::new());
                processes::exit_like(outcome.map_err(|error| cannot_run(args, &error))?)
            }
            ChildRole::Command => {
                let (program, arguments) = args.command.split_first().ok_or_else(|| Failure::invalid("no command"))?;
                // This covers a signal that kills the holder and the guard together.
                processes::die_with_parent().map_err(|error| cannot_run(args, &error))?;
                Err(cannot_run(args, &Command::new(program).args(arguments).env_remove(ROLE_VARIABLE).exec()))
            }
        }
    }
}

/// Runs the command for as long as the lock is held.
async fn guard(descriptor: RawFd) -> io::Result<ExitStatus> {
    let killed = ExitStatus::from_raw(Signal::KILL.as_raw());
    // Signals from a terminal also reach the holder, which decides on them.
    let _ignored = ShutdownSignals::for_interactive()?;
    let mut exits = signal(SignalKind::child())?;
    let mut messages = pipe::OpenOptions::new().open_receiver(format!("/dev/fd/{descriptor}"))?;
    processes::adopt_orphans()?;

    let mut deadline_ms = messages.read_u64().await?;
    if deadline_ms <= monotonic_ms() {
        return Ok(killed);
    }
    let has_group = uses_process_groups();
    let command = Pid::from_child(&child_command(COMMAND_ROLE)?.spawn()?);
    let send = if has_group { kill_process_group } else { kill_process };

    let exited = loop {
        tokio::select! {
            biased;
            // A pipe transfers so few bytes atomically, so a cancelled read loses nothing.
            message = messages.read_u64() => match message {
                Ok(TERMINATE) => _ = send(command, Signal::TERM),
                Ok(renewed_ms) => deadline_ms = renewed_ms,
                Err(_) => break None,
            },
            () = tokio::time::sleep(Duration::from_millis(deadline_ms.saturating_sub(monotonic_ms()))) => break None,
            _ = exits.recv() => if let Some(status) = reap(command) {
                break Some(status);
            },
        }
    };
    if has_group || exited.is_none() {
        // This fails if no such process is left.
        let _ = send(command, Signal::KILL);
    }
    Ok(exited.unwrap_or(killed))
}

/// Collects the children that have exited, including adopted ones. Returns the command's status if it is among them.
fn reap(command: Pid) -> Option<ExitStatus> {
    while let Ok(Some((child, status))) = wait(WaitOptions::NOHANG) {
        if child == command {
            return Some(ExitStatus::from_raw(status.as_raw()));
        }
    }
    None
}

fn child_command(role: &str) -> io::Result<Command> {
    let mut command = processes::this_program()?;
    command.env(ROLE_VARIABLE, role);
    if uses_process_groups() {
        command.process_group(0);
    }
    Ok(command)
}

/// In its own process group, a command can be signalled with its children, but cannot read from a terminal.
fn uses_process_groups() -> bool {
    !io::stdin().is_terminal()
}

/// Returns the time of a clock that all processes share and nobody can set.
fn monotonic_ms() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec as u64 * 1_000 + now.tv_nsec as u64 / 1_000_000
}
