//! Control over a tree of processes. Only Linux can follow those that leave their process group.

use std::collections::BTreeSet;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::{env, fs, io};

use procfs_core::FromRead;
use procfs_core::process::Stat;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, waitpid};

/// Shells report a command that a signal ended with this status plus the signal's number.
const SIGNALLED: i32 = 128;

/// Exits with the status that a shell would report for a command.
pub(super) fn exit_like(status: ExitStatus) -> ! {
    std::process::exit(status.code().unwrap_or(SIGNALLED + status.signal().unwrap_or(0)))
}

/// Returns a command that runs this program with the same arguments.
pub(super) fn this_program() -> io::Result<Command> {
    // The link stays valid if an upgrade replaces the file.
    let path = if cfg!(target_os = "linux") { PathBuf::from("/proc/self/exe") } else { env::current_exe()? };
    let mut arguments = env::args_os();
    let mut command = Command::new(path);
    command.arg0(arguments.next().unwrap_or_default()).args(arguments);
    Ok(command)
}

/// Makes this process the parent of every descendant whose own parent exits.
pub(super) fn adopt_orphans() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_child_subreaper(Some(getpid()))?;
    Ok(())
}

/// Has the kernel kill this process when its parent exits, also after an `exec`.
pub(super) fn die_with_parent() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    Ok(())
}

/// Returns the IDs of this process's children.
pub(super) fn children() -> BTreeSet<i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    ids.filter(|id| parent_of(*id) == Some(getpid().as_raw_pid())).collect()
}

fn parent_of(id: i32) -> Option<i32> {
    Some(Stat::from_file(format!("/proc/{id}/stat")).ok()?.ppid)
}

/// Kills all children except `spared`, and then the orphans that they leave. Blocks until they have exited.
///
/// Only children are signalled, because their IDs cannot be reused before this process has waited for them.
pub(super) fn kill_descendants(spared: &BTreeSet<i32>) {
    let mut has_reaped = true;
    while has_reaped {
        let generation: Vec<Pid> = children().difference(spared).copied().filter_map(Pid::from_raw).collect();
        for child in &generation {
            // This fails for a process of another user, which is then awaited.
            let _ = kill_process(*child, Signal::KILL);
        }
        has_reaped = false;
        for child in generation {
            has_reaped |= waitpid(Some(child), WaitOptions::empty()).is_ok();
        }
    }
}
