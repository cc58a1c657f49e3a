//! A certificate while it is used: read again when its files change, and its end told in time.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use weft_cluster_base::ids::Millis;
use weft_host::{Disk, Host};

use crate::{Certificate, CertificateMetrics, Credentials, PkiError};

/// How often the files are looked at.
const LOOK_EVERY: Duration = Duration::from_secs(60);
const DAY_MS: i64 = 86_400_000;
/// From so long before its end on, each day a warning says so.
const WARN_BEFORE_MS: i64 = 30 * DAY_MS;

/// Loads a certificate's files again and again, and gives what is new and good to `renew`, for the connections that come. Never
/// ends.
///
/// `cert`: the file that names them in the log. `look`: they are read at once. `used`: the certificate in use. `metrics`: are told
/// until when it is good, and whether the files are.
pub async fn watch(
    host: Arc<dyn Host>,
    cert: &Path,
    load: impl Fn(&dyn Disk) -> Result<Credentials, PkiError> + Clone + Send + 'static,
    look: Arc<Notify>,
    used: Certificate,
    metrics: CertificateMetrics,
    renew: impl Fn(Credentials) -> Result<(), String>,
) {
    let mut watch = Watch { cert: cert.into(), used, warned: None, failed: String::new() };
    let mut told = look.notified();
    loop {
        let now = host.wall();
        metrics.days_left.set(watch.left_ms(now) as f64 / DAY_MS as f64);
        watch.warn(now);
        let _ = tokio::time::timeout(LOOK_EVERY, told).await;
        // Made before the files are read: what is said meanwhile counts.
        told = look.notified();
        let disk = host.disk();
        let load = load.clone();
        let loaded = host.run_blocking(move || load(&*disk)).await;
        watch.take(loaded, &renew);
        metrics.refused.set(i64::from(!watch.failed.is_empty()));
    }
}

struct Watch {
    cert: PathBuf,
    used: Certificate,
    /// When its end was last spoken of.
    warned: Option<Millis>,
    /// Why the files were not taken when they were last read; empty: they were.
    failed: String,
}

impl Watch {
    fn left_ms(&self, now: Millis) -> i64 {
        self.used.until.0.saturating_sub(now.0)
    }

    fn warn(&mut self, now: Millis) {
        let left_ms = self.left_ms(now);
        let said = self.warned.is_some_and(|at| now.0.saturating_sub(at.0) < DAY_MS);
        if left_ms >= WARN_BEFORE_MS || said {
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

    fn take(&mut self, loaded: Result<Credentials, PkiError>, renew: impl Fn(Credentials) -> Result<(), String>) {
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
            // Files that are written one after another do not fit each other for a moment.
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
    fn what_is_new_and_good_is_taken_once() {
        let host = Production::new(Arc::new(OsDisk));
        let ca = Authority::create(&host, "c1").unwrap();
        let of = |issued| credentials(&ca.issued().cert_pem, issued).unwrap();
        let old = ca.issue(&host, "n1", &[], &[]).unwrap();
        let new = ca.issue(&host, "n1", &[], &[]).unwrap();
        let used = of(&old).certificate();
        let mut watch = Watch { cert: "n1.pem".into(), used, warned: None, failed: String::new() };
        let taken = RefCell::new(0);
        let renew = |_: Credentials| {
            *taken.borrow_mut() += 1;
            Ok(())
        };
        watch.take(Ok(of(&old)), renew);
        watch.take(Err(PkiError::Invalid("half written".into())), renew);
        assert_eq!((*taken.borrow(), watch.failed.as_str()), (0, "half written"));
        watch.take(Ok(of(&new)), |_| Err("of another node".into()));
        assert_eq!(watch.failed, "of another node");
        // It is offered again as long as it is not taken.
        watch.take(Ok(of(&new)), renew);
        watch.take(Ok(of(&new)), renew);
        assert_eq!((*taken.borrow(), watch.failed.as_str()), (1, ""));
        assert!(watch.used == of(&new).certificate());
    }

    #[test]
    fn its_end_is_told_once_a_day() {
        let host = Production::new(Arc::new(OsDisk));
        let ca = Authority::create(&host, "c1").unwrap();
        let issued = ca.issue(&host, "n1", &[], &[]).unwrap();
        let used = credentials(&ca.issued().cert_pem, &issued).unwrap().certificate();
        let end = used.until.0;
        let mut watch = Watch { cert: "n1.pem".into(), used, warned: None, failed: String::new() };
        let mut told = |before_end_ms: i64| {
            watch.warn(Millis(end - before_end_ms));
            watch.warned.map(|at| end - at.0)
        };
        assert_eq!(told(31 * DAY_MS), None);
        assert_eq!(told(29 * DAY_MS), Some(29 * DAY_MS));
        assert_eq!(told(29 * DAY_MS - 1), Some(29 * DAY_MS));
        assert_eq!(told(28 * DAY_MS), Some(28 * DAY_MS));
        assert_eq!(told(-DAY_MS), Some(-DAY_MS));
    }
}
