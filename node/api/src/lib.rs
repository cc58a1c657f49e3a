//! Protocol code that all frontends share, so that every protocol validates requests and reports errors in the same
//! way.
//!
//! - [`checks`] validates client requests, and defines their fixed limits.
//! - [`status()`] and [`Problem`] encode a `weft.v1.Error` for gRPC and HTTP. Both take the status and the retry class
//!   from the table in `weft_cluster_base::errors`.
//! - [`reflection`] fetches and caches the descriptors of users' gRPC services.
//! - [`paginate`] and [`HeartbeatTimer`] implement list calls and stream heartbeats.
//! - [`records`] converts registry records to the messages that clients see.
//!
//! The crate starts no tasks, and only [`reflection`] makes requests. Its tests generate `docs/reference/errors.md` and
//! `docs/reference/limits.md`, and fail if either is stale.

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

use weft_cluster_base::caller::Caller;

pub use heartbeat::{HEARTBEAT_MS_MAX, HEARTBEAT_MS_MIN, HeartbeatTimer, WithHeartbeats};
pub use pagination::{Listed, paginate};
pub use problem::{CloseConnection, Problem};
pub use protocol_error::ProtocolError;
pub use status::{DOMAIN, from_reflection_message, from_status};
pub use status::{status, to_reflection_message};
pub use weft_cluster_base::errors::over;
pub use weft_cluster_base::errors::{code_of, error, reason, retry_name, row_of};
pub use write_timeout::WriteTimeoutWaiver;

/// The caller that the listener stored in the request's extensions, or the anonymous caller if there is none.
pub fn caller<T>(request: &tonic::Request<T>) -> Caller {
    request.extensions().get().cloned().unwrap_or_else(Caller::anonymous)
}

/// Returns the namespace for a request to Weft's API that names none: its `weft-namespace` header, which the listener sets for a
/// caller with an agent. Empty means `default`. A value that is not text yields an invalid name, so the request fails.
pub fn header_namespace(headers: &http::HeaderMap) -> String {
    let value = headers.get("weft-namespace").map(http::HeaderValue::as_bytes);
    String::from_utf8_lossy(value.unwrap_or_default()).into_owned()
}
