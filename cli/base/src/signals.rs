//! Signal handlers for long-running commands, which install them at startup.

use std::future::poll_fn;
use std::io;
use std::task::Poll;

use procfs_core::FromRead;
use procfs_core::process::Stat;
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
        if !hangup_is_ignored() {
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

/// SIGHUP is bit 0 of the mask.
fn hangup_is_ignored() -> bool {
    Stat::from_file("/proc/self/stat").is_ok_and(|stat| stat.sigignore & 1 == 1)
}
