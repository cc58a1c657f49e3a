//! What services say of their methods, for a while: a page that keeps itself up to date would else ask them every two seconds, also
//! those that do not tell.

use std::time::Duration;

use tokio::time::timeout;

use crate::kept::Kept;
use crate::{Backend, Method};

const KEPT_FOR: Duration = Duration::from_secs(10);
/// A page does not wait longer.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The methods of a service, or why they are not known.
type Told = Result<Vec<Method>, String>;

/// What was said lately.
#[derive(Default)]
pub(crate) struct Methods(Kept<Told>);

impl Methods {
    /// The methods of a gRPC service.
    pub(crate) async fn of(&self, backend: &dyn Backend, namespace: &str, grpc_service: &str) -> Told {
        let ask = async {
            match timeout(TIMEOUT, backend.methods(namespace, grpc_service)).await {
                Ok(told) => told.map_err(|error| error.message),
                Err(_) => Err(format!("{grpc_service} did not list its methods within {TIMEOUT:?}")),
            }
        };
        self.0.or(backend, (namespace, grpc_service), KEPT_FOR, ask).await
    }
}
