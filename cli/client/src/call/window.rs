//! Warns about an idempotency key that Weft only forwards.

use std::time::Duration;

use weft_cli_base::server::Target;
use weft_cluster_registry::policy::{CallPolicy, CallTarget};

/// How long the lookup may delay the call.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Warns if a method has no idempotency window. A failed lookup is ignored, because the call may still succeed.
pub(crate) async fn warn_if_missing(target: &Target, service: &str, method: &str) {
    let lookup = async { target.connect().await.ok()?.services().describe(service).await.ok()?.service };
    let Ok(Some(found)) = tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await else { return };
    if CallPolicy::new(&found.policies, &CallTarget { service, method, path: "" }).durable().is_none() {
        eprintln!(
            "weft: warning: {service}/{method} has no idempotency window, so every retry runs again; enable one with \
             `weft service configure {} --idempotency-window 1h`",
            found.name
        );
    }
}
