//! Notifies a service manager such as systemd of the node's status, readiness, liveness, reloads and shutdown.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sd_notify::NotifyState;
use weft_cli_client::health::{self, ProbeKind};

/// Interval between readiness probes during startup.
const STARTUP_PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between readiness probes after startup. These only update the text in `systemctl status`.
const STATUS_PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Number of keep-alive pings to send per watchdog timeout.
const PINGS_PER_TIMEOUT: u32 = 3;

/// The service manager that started this process. Without `NOTIFY_SOCKET`, all notifications are no-ops.
#[derive(Clone, Debug, Default)]
pub(super) struct Supervisor {
    /// Whether `READY=1` has been sent.
    serving: Arc<AtomicBool>,
}

impl Supervisor {
    /// Spawns the tasks that report readiness, which is probed at `admin_listen`, and that ping the watchdog.
    pub(super) fn watch(&self, admin_listen: SocketAddr) {
        if std::env::var_os("NOTIFY_SOCKET").is_none() {
            return;
        }
        tokio::spawn(self.clone().report_readiness(admin_listen));
        if let Some(timeout) = sd_notify::watchdog_enabled() {
            tokio::spawn(ping_watchdog(timeout / PINGS_PER_TIMEOUT));
        }
    }

    async fn report_readiness(self, admin_listen: SocketAddr) {
        let mut reported = String::new();
        loop {
            let ready = health::probe(admin_listen, ProbeKind::Ready).await;
            let status = ready.as_ref().err().map_or("ready", String::as_str);
            if status != reported {
                notify(&[NotifyState::Status(status)]);
                reported = status.to_owned();
            }
            if ready.is_ok() && !self.serving.swap(true, Ordering::Relaxed) {
                notify(&[NotifyState::Ready]);
            }
            let serving = self.serving.load(Ordering::Relaxed);
            tokio::time::sleep(if serving { STATUS_PROBE_INTERVAL } else { STARTUP_PROBE_INTERVAL }).await;
        }
    }

    /// Runs `reload` between the `RELOADING=1` and `READY=1` notifications.
    pub(super) async fn around_reload(&self, reload: impl Future<Output = ()>) {
        // Skip both during startup, because `READY=1` would mark the node ready too early.
        let is_serving = self.serving.load(Ordering::Relaxed);
        match NotifyState::monotonic_usec_now() {
            Ok(now) if is_serving => notify(&[NotifyState::Reloading, now]),
            _ => {}
        }
        reload.await;
        if is_serving {
            notify(&[NotifyState::Ready]);
        }
    }

    /// Reports that the node is shutting down gracefully.
    pub(super) fn stopping(&self) {
        notify(&[
            NotifyState::Stopping,
            NotifyState::Status("stopping: transferring leadership and finishing in-flight requests"),
        ]);
    }
}

/// Pings the watchdog. This shares a runtime with the tasks that peers depend on, so the pings stop if those tasks are
/// starved.
async fn ping_watchdog(every: Duration) {
    let mut due = tokio::time::interval(every.max(Duration::from_millis(1)));
    loop {
        due.tick().await;
        notify(&[NotifyState::Watchdog]);
    }
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}
