//! Signal handlers for long-running commands, which install them at startup.

use std::future::poll_fn;
use std::io;
use std::task::Poll;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// The signals that ask a command to shut down.
pub struct ShutdownSignals(Vec<Signal>);

impl ShutdownSignals {
    /// Handles a node's shutdown signals, SIGINT and SIGTERM. As PID 1 in a container, a process ignores signals for
    /// which it has no handler.
    ///
    /// # Errors
    /// Fails if a handler cannot be installed.
    pub fn for_node() -> io::Result<ShutdownSignals> {
        ShutdownSignals::install(&[SignalKind::interrupt(), SignalKind::terminate()])
    }

    /// Handles the signals that would otherwise kill `weft dev` or `weft top`, so that they can clean up. If the parent
    /// process ignored SIGHUP, as nohup does, it stays ignored.
    ///
    /// # Errors
    /// Fails if a handler cannot be installed.
    pub fn for_interactive() -> io::Result<ShutdownSignals> {
        let mut kinds = vec![
            SignalKind::interrupt(),
            SignalKind::terminate(),
            SignalKind::quit(),
            SignalKind::user_defined1(),
            SignalKind::user_defined2(),
            SignalKind::alarm(),
        ];
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        if !hangup_is_ignored(&status) {
            kinds.push(SignalKind::hangup());
        }
        ShutdownSignals::install(&kinds)
    }

    fn install(kinds: &[SignalKind]) -> io::Result<ShutdownSignals> {
        kinds.iter().map(|kind| signal(*kind)).collect::<io::Result<_>>().map(ShutdownSignals)
    }

    /// Waits for the next signal. Resolves immediately if one has arrived since the last call.
    pub async fn next(&mut self) {
        poll_fn(|context| {
            let received = self.0.iter_mut().any(|signal| signal.poll_recv(context).is_ready());
            if received { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

/// Returns a stream of SIGHUPs. With this handler installed, closing the terminal does not kill the node.
///
/// # Errors
/// Fails if the handler cannot be installed.
pub fn hangups() -> io::Result<Signal> {
    signal(SignalKind::hangup())
}

/// Returns whether SIGHUP is ignored, given the text of `/proc/self/status`. SIGHUP is bit 0 of the `SigIgn` mask.
fn hangup_is_ignored(status: &str) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_ignored_sighup() {
        assert!(hangup_is_ignored("Name:\tweft\nSigIgn:\t0000000000001001\n"));
        assert!(!hangup_is_ignored("SigIgn:\t0000000000001000\n"));
        assert!(!hangup_is_ignored(""));
    }
}
