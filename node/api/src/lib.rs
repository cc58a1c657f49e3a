//! Protocol code that all frontends share.
//!
//! [`checks`] validates client requests. [`status()`] and [`Problem`] encode errors for gRPC and HTTP. [`reflection`] fetches and
//! caches the descriptors of users' gRPC services.

pub mod checks;
mod heartbeat;
#[cfg(test)]
mod limits;
mod pagination;
mod problem;
mod protocol_error;
pub mod records;
#[cfg(test)]
mod reference;
pub mod reflection;
mod status;
mod write_timeout;

pub use heartbeat::{HEARTBEAT_MS_MAX, HEARTBEAT_MS_MIN, HeartbeatTimer, WithHeartbeats};
pub use pagination::{Listed, paginate};
pub use problem::Problem;
pub use protocol_error::ProtocolError;
pub use status::{DOMAIN, from_status, from_told};
pub use status::{status, told};
use weft_cluster_base::caller::Caller;
pub use weft_cluster_base::errors::over;
pub use weft_cluster_base::errors::{code_of, error, reason, retry_name, row_of};
pub use write_timeout::WriteTimeoutWaiver;

/// The caller that the listener stored in the request's extensions, or the anonymous caller if there is none.
pub fn caller<T>(request: &tonic::Request<T>) -> Caller {
    request.extensions().get().cloned().unwrap_or_else(Caller::anonymous)
}
