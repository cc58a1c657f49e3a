//! What a service manager such as systemd is told: that the node is ready, what it waits for until then, that it lives, and
//! that it stops.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sd_notify::NotifyState;

use super::health::{self, Question};

/// Between two looks at whether the node has become ready.
const STARTING_LOOK: Duration = Duration::from_millis(250);
/// And while it serves, for what `systemctl status` shows.
const SERVING_LOOK: Duration = Duration::from_secs(10);
/// Signs of life in the time that the manager allows without one.
const SIGNS_PER_TIMEOUT: u32 = 3;

/// The manager that has started this process. Where there is none (no `NOTIFY_SOCKET`), nothing is told.
#[derive(Clone, Debug, Default)]
pub(super) struct Supervisor {
    /// Whether it was told that the node is ready.
    serving: Arc<AtomicBool>,
}

impl Supervisor {
    /// Begins to tell of the node whose operators connect to `admin_listen`. Returns at once.
    pub(super) fn watch(&self, admin_listen: SocketAddr) {
        if std::env::var_os("NOTIFY_SOCKET").is_none() {
            return;
        }
        tokio::spawn(self.clone().tell_readiness(admin_listen));
        if let Some(timeout) = sd_notify::watchdog_enabled() {
            tokio::spawn(give_signs(timeout / SIGNS_PER_TIMEOUT));
        }
    }

    async fn tell_readiness(self, admin_listen: SocketAddr) {
        let mut told = String::new();
        loop {
            let ready = health::ask(admin_listen, Question::Ready).await;
            let status = ready.as_ref().err().map_or("ready", String::as_str);
            if status != told {
                tell(&[NotifyState::Status(status)]);
                told = status.to_owned();
            }
            if ready.is_ok() && !self.serving.swap(true, Ordering::Relaxed) {
                tell(&[NotifyState::Ready]);
            }
            let serving = self.serving.load(Ordering::Relaxed);
            tokio::time::sleep(if serving { SERVING_LOOK } else { STARTING_LOOK }).await;
        }
    }

    /// Does what a SIGHUP asks for, between the words that the manager expects around it.
    pub(super) async fn around_reload(&self, reload: impl Future<Output = ()>) {
        // Its end is told by the word that says ready: too early while the node starts.
        let told = self.serving.load(Ordering::Relaxed);
        match NotifyState::monotonic_usec_now() {
            Ok(now) if told => tell(&[NotifyState::Reloading, now]),
            _ => {}
        }
        reload.await;
        if told {
            tell(&[NotifyState::Ready]);
        }
    }

    /// The node was told to stop, and drains.
    pub(super) fn stopping(&self) {
        tell(&[
            NotifyState::Stopping,
            NotifyState::Status("stopping: transferring leadership and finishing in-flight requests"),
        ]);
    }
}

/// This runs among the tasks that other nodes wait for: where it does not get its turn, they do not either.
async fn give_signs(every: Duration) {
    let mut due = tokio::time::interval(every.max(Duration::from_millis(1)));
    loop {
        due.tick().await;
        tell(&[NotifyState::Watchdog]);
    }
}

fn tell(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}
