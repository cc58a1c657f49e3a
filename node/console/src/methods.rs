//! Caches the method lists of services, including failures to get one. Without it, a live page would send a reflection
//! request every two seconds.

use std::time::Duration;

use tokio::time::timeout;

use crate::cache::ViewerCache;
use crate::{Backend, MethodInfo};

const CACHE_TTL: Duration = Duration::from_secs(10);
/// How long a page waits for a service's methods.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The methods of a service, or the reason why they are unavailable.
type MethodsResult = Result<Vec<MethodInfo>, String>;

/// Recently fetched method lists.
#[derive(Default)]
pub(crate) struct MethodCache(ViewerCache<MethodsResult>);

impl MethodCache {
    /// Returns the methods of a gRPC service.
    pub(crate) async fn of(&self, backend: &dyn Backend, namespace: &str, grpc_service: &str) -> MethodsResult {
        let fetch = async {
            match timeout(TIMEOUT, backend.methods(namespace, grpc_service)).await {
                Ok(result) => result.map_err(|error| error.message),
                Err(_) => Err(format!("{grpc_service} did not list its methods within {TIMEOUT:?}")),
            }
        };
        self.0.get_or_fetch(backend, (namespace, grpc_service), CACHE_TTL, fetch).await
    }
}
