//! Registers the instances in the node's configuration at startup, with this node as their home.

use std::path::PathBuf;
use std::time::Duration;

use weft_host::{Disk, OpenMode};
use weft_proto::internal::v1::PutInstance;
use weft_proto::v1::Retry;

use super::InstanceManager;

/// Delay between attempts.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Maximum size of a CA file.
const CA_BYTES_MAX: u64 = 64 << 10;

/// Registers an instance, and retries until the registry accepts or permanently rejects it. `tls_ca` is its CA's PEM
/// file, or empty.
pub(super) async fn register(instances: InstanceManager, mut put: PutInstance, tls_ca: PathBuf) {
    let inner = &instances.inner;
    inner.registry.ready().await;
    let service = put.service.clone();
    if !tls_ca.as_os_str().is_empty() {
        let disk = inner.host.disk();
        let file = tls_ca.display().to_string();
        match inner.host.run_blocking(move || pem(&*disk, &tls_ca)).await {
            Ok(pem) => put.instance.get_or_insert_default().tls_ca_pem = pem,
            Err(error) => {
                return tracing::error!(service, file, %error, "cannot register an instance from the configuration");
            }
        }
    }
    loop {
        match instances.register(&inner.registry.node_caller(), put.clone()).await {
            Ok(instance) => {
                let id = instance.id;
                let address = instance.address;
                return tracing::info!(service, id, address, "registered an instance from the configuration");
            }
            Err(refusal) if refusal.retry() == Retry::Never => {
                let error = refusal.message;
                return tracing::error!(service, error, "cannot register an instance from the configuration");
            }
            Err(refusal) => {
                tracing::debug!(service, error = refusal.message, "cannot register an instance; will retry")
            }
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

fn pem(disk: &dyn Disk, path: &std::path::Path) -> std::io::Result<String> {
    let file = disk.open(path, OpenMode::Read)?;
    let bytes = file.len()?;
    if bytes > CA_BYTES_MAX {
        return Err(std::io::Error::other(format!("the file has {bytes} bytes; the limit is {CA_BYTES_MAX}")));
    }
    let pem = file.read_exact_at(usize::try_from(bytes).unwrap_or(0), 0)?;
    weft_common::text::decode(&pem).map_err(|_| std::io::Error::other("it is not a PEM file"))
}
