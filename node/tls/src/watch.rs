//! Reloads a certificate when its files change, and warns before it expires.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use weft_cluster_base::ids::Millis;
use weft_host::{Disk, Host};

use crate::{Certificate, CertificateMetrics, Credentials, PkiError};

/// The interval at which the files are reloaded.
const RELOAD_INTERVAL: Duration = Duration::from_secs(60);
const DAY_MS: i64 = 86_400_000;
/// From this long before the expiry, a warning is logged once a day.
const WARN_BEFORE_MS: i64 = 30 * DAY_MS;

/// Reloads a certificate periodically and when `reload` is notified, and passes it to `renew` if it has changed. Never
/// returns.
///
/// `used` is the certificate currently in use, and `cert` names it in the log. If `load` or `renew` fails, it stays in
/// use and `metrics` reports the failure.
pub async fn watch(
    host: Arc<dyn Host>,
    cert: &Path,
    load: impl Fn(&dyn Disk) -> Result<Credentials, PkiError> + Clone + Send + 'static,
    reload: Arc<Notify>,
    used: Certificate,
    metrics: CertificateMetrics,
    renew: impl Fn(Credentials) -> Result<(), String>,
) {
    let mut watch = WatchState { cert: cert.into(), used, warned: None, failed: String::new() };
    let mut notified = reload.notified();
    loop {
        let now = host.wall();
        metrics.days_left.set(watch.left_ms(now) as f64 / DAY_MS as f64);
        watch.warn(now);
        let _ = tokio::time::timeout(RELOAD_INTERVAL, notified).await;
        // Subscribe before reading the files, so that a notification during the read is not lost.
        notified = reload.notified();
        let disk = host.disk();
        let load = load.clone();
        let loaded = host.run_blocking(move || load(&*disk)).await;
        watch.apply(loaded, &renew);
        metrics.refused.set(i64::from(!watch.failed.is_empty()));
    }
}

struct WatchState {
    cert: PathBuf,
    used: Certificate,
    /// When the expiry was last logged.
    warned: Option<Millis>,
    /// The error of the last reload. Empty if it succeeded.
    failed: String,
}

impl WatchState {
    fn left_ms(&self, now: Millis) -> i64 {
        self.used.expires_at.0.saturating_sub(now.0)
    }

    fn warn(&mut self, now: Millis) {
        let left_ms = self.left_ms(now);
        let warned_today = self.warned.is_some_and(|at| now.0.saturating_sub(at.0) < DAY_MS);
        if left_ms >= WARN_BEFORE_MS || warned_today {
            return;
        }
        self.warned = Some(now);
        let cert = self.cert.display();
        let days = left_ms / DAY_MS;
        if left_ms <= 0 {
            tracing::error!(%cert, "the certificate has expired, so new connections fail; replace its files, which are \
             reloaded without a restart (issue node certificates with `weft ca issue`)");
        } else {
            tracing::warn!(%cert, days, "the certificate expires soon; replace its files, which are reloaded without a restart \
             (issue node certificates with `weft ca issue`)");
        }
    }

    fn apply(&mut self, loaded: Result<Credentials, PkiError>, renew: impl Fn(Credentials) -> Result<(), String>) {
        let renewed = loaded.map_err(|error| error.to_string()).and_then(|new| {
            let certificate = new.certificate();
            if certificate == self.used { Ok(None) } else { renew(new).map(|()| Some(certificate)) }
        });
        match renewed {
            Ok(new) => {
                self.failed.clear();
                let Some(certificate) = new else { return };
                (self.used, self.warned) = (certificate, None);
                tracing::info!(cert = %self.cert.display(), "loaded a new certificate for new connections");
            }
            // The files can mismatch briefly while they are being replaced. Each distinct error is logged once.
            Err(reason) if reason != self.failed => {
                tracing::warn!(reason, "cannot load the certificate files; keeping the current certificate");
                self.failed = reason;
            }
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use weft_host::disk::OsDisk;
    use weft_host::production::Production;

    use super::*;
    use crate::{Authority, credentials};

    #[test]
    fn applies_each_valid_change_once() {
        let host = Production::new(Arc::new(OsDisk));
        let ca = Authority::create(&host, "c1").unwrap();
        let of = |issued| credentials(&ca.issued().cert_pem, issued).unwrap();
        let old = ca.issue(&host, "n1", &[], &[]).unwrap();
        let new = ca.issue(&host, "n1", &[], &[]).unwrap();
        let used = of(&old).certificate();
        let mut watch = WatchState { cert: "n1.pem".into(), used, warned: None, failed: String::new() };
        let taken = RefCell::new(0);
        let renew = |_: Credentials| {
            *taken.borrow_mut() += 1;
            Ok(())
        };
        watch.apply(Ok(of(&old)), renew);
        watch.apply(Err(PkiError::Invalid("half written".into())), renew);
        assert_eq!((*taken.borrow(), watch.failed.as_str()), (0, "half written"));
        watch.apply(Ok(of(&new)), |_| Err("of another node".into()));
        assert_eq!(watch.failed, "of another node");
        // A rejected certificate is retried at the next reload.
        watch.apply(Ok(of(&new)), renew);
        watch.apply(Ok(of(&new)), renew);
        assert_eq!((*taken.borrow(), watch.failed.as_str()), (1, ""));
        assert!(watch.used == of(&new).certificate());
    }

    #[test]
    fn warns_of_expiry_once_a_day() {
        let host = Production::new(Arc::new(OsDisk));
        let ca = Authority::create(&host, "c1").unwrap();
        let issued = ca.issue(&host, "n1", &[], &[]).unwrap();
        let used = credentials(&ca.issued().cert_pem, &issued).unwrap().certificate();
        let end = used.expires_at.0;
        let mut watch = WatchState { cert: "n1.pem".into(), used, warned: None, failed: String::new() };
        let mut last_warning = |before_end_ms: i64| {
            watch.warn(Millis(end - before_end_ms));
            watch.warned.map(|at| end - at.0)
        };
        assert_eq!(last_warning(31 * DAY_MS), None);
        assert_eq!(last_warning(29 * DAY_MS), Some(29 * DAY_MS));
        assert_eq!(last_warning(29 * DAY_MS - 1), Some(29 * DAY_MS));
        assert_eq!(last_warning(28 * DAY_MS), Some(28 * DAY_MS));
        assert_eq!(last_warning(-DAY_MS), Some(-DAY_MS));
    }
}
