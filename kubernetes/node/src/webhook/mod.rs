//! The admission webhook that adds the agent to the new pods of labelled namespaces.
//!
//! A response depends only on the request, this node's files and the Kubernetes API, so a node serves it without a quorum.

mod authorities;
mod review;
mod server;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::LimitRange;
use kube::Api;
use kube::api::ListParams;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use weft_host::{Host, Tasks};
use weft_kubernetes_base::api::{ApiError, client};
use weft_kubernetes_base::injection;
use weft_registry::RegistryHandle;
use weft_telemetry::MetricsRegistry;
use weft_tls::{CertificateMetrics, HTTP1, ServerTls, ServerTlsConfig, TlsConfig};

use crate::config::KubernetesConfig;
use authorities::CaPublisher;
use server::WebhookServer;

/// Well below the time for which the API server waits for the webhook.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Default)]
struct WebhookMetrics {
    admissions: Family<[(&'static str, &'static str); 1], Counter>,
    ca_faults: Gauge,
}

impl WebhookMetrics {
    fn register(&self, registry: &mut Registry) {
        registry.register(
            "weft_kubernetes_admissions",
            "Number of pods that this node's webhook has reviewed, by result: injected, skipped or denied",
            self.admissions.clone(),
        );
        registry.register(
            "weft_kubernetes_ca_faults",
            "Number of Kubernetes objects in which this node cannot update a CA certificate; see the log for the reason",
            self.ca_faults.clone(),
        );
    }

    fn count_admission(&self, result: &'static str) {
        self.admissions.get_or_create(&[("result", result)]).inc();
    }
}

/// The parts of a node that its webhook uses.
#[derive(Clone)]
pub struct Webhook {
    pub host: Arc<dyn Host>,
    pub config: KubernetesConfig,
    /// The node's own certificate, which outlives any rotation of the client CA.
    pub certificate: TlsConfig,
    pub registry: RegistryHandle,
}

impl Webhook {
    /// Starts the webhook if it is configured. It accepts connections until `stop` is cancelled.
    ///
    /// # Errors
    /// A file cannot be used, or the port cannot be bound.
    pub async fn start(
        self,
        tasks: &Tasks,
        exposed: &MetricsRegistry,
        reload: Arc<Notify>,
        stop: CancellationToken,
    ) -> Result<()> {
        let Ok(address) = self.config.webhook.listen.parse::<SocketAddr>() else { return Ok(()) };
        let listener = self.host.listen(address).await;
        let listener = listener.with_context(|| format!("listen for the Kubernetes API server on {address}"))?;
        let metrics = WebhookMetrics::default();
        exposed.register(|registry| metrics.register(registry));

        let TlsConfig { cert, key, .. } = self.certificate.clone();
        let files = ServerTlsConfig { cert, key, ..ServerTlsConfig::default() };
        let host = self.host.clone();
        let tls = Arc::new(self.host.run_blocking(move || ServerTls::open(host, files, &[HTTP1])).await?);
        // The links already report this certificate's metrics.
        tasks.spawn("webhook certificate", tls.clone().watch(reload, CertificateMetrics::default()));

        tasks.spawn(
            "CA certificates in Kubernetes",
            CaPublisher { webhook: self.clone() }.run(metrics.ca_faults.clone()),
        );
        WebhookServer::new(self, tls, metrics).serve(listener, tasks, stop);
        Ok(())
    }

    /// Returns no LimitRanges if they cannot be read, because most pods need none to be admitted.
    async fn limit_ranges(&self, namespace: &str) -> Vec<Value> {
        // Anyone can send a review, so the name must not lead to another path.
        if namespace.is_empty() || !namespace.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
            return Vec::new();
        }
        let read = async {
            let ranges = Api::<LimitRange>::namespaced(client().await?, namespace);
            Ok::<_, ApiError>(ranges.list(&ListParams::default().match_any()).await?.items)
        };
        match timeout(LOOKUP_TIMEOUT, read).await {
            Ok(Ok(ranges)) => ranges.iter().map(|range| json!(range)).collect(),
            failure => {
                tracing::debug!(namespace, ?failure, "cannot read a namespace's LimitRanges");
                Vec::new()
            }
        }
    }

    async fn client_ca(&self) -> Result<String> {
        read_certificates(&self.host, &self.config.webhook.agent_ca).await.context("kubernetes.webhook.agent_ca")
    }
}

/// Returns the current certificates of a PEM file, without its keys.
async fn read_certificates(host: &Arc<dyn Host>, file: &Path) -> Result<String> {
    let disk = host.disk();
    let path = PathBuf::from(file);
    let pem = host.run_blocking(move || weft_tls::read_pem(&*disk, &path, "")).await?;
    injection::certificates(&pem).with_context(|| file.display().to_string())
}
