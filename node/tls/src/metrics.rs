//! Metrics of a certificate that is reloaded from files.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// A certificate's remaining lifetime and reload status. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct CertificateMetrics {
    /// Days until the certificate expires. Negative once it has expired.
    pub days_left: Gauge<f64, AtomicU64>,
    /// 1 while its files cannot be loaded, and the previous certificate remains in use.
    pub refused: Gauge,
}

impl CertificateMetrics {
    /// Registers them as `weft_<listener>_certificate_days_left` and so on.
    pub fn register(&self, registry: &mut Registry, listener: &str) {
        registry.register(
            format!("weft_{listener}_certificate_days_left"),
            "Days until this listener's TLS certificate expires; negative once it has expired",
            self.days_left.clone(),
        );
        registry.register(
            format!("weft_{listener}_certificate_refused"),
            "1 if this listener's certificate files cannot be loaded and the previous certificate remains in use, otherwise 0",
            self.refused.clone(),
        );
    }
}
