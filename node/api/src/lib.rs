//! What all doors share: how errors leave and come in, and the checks of what clients send.

pub mod checks;
#[cfg(test)]
mod errors_page;
#[cfg(test)]
mod limits;
mod problem;
mod protocol_error;
pub mod reflection;
mod status;

pub use problem::Problem;
pub use protocol_error::ProtocolError;
pub use status::{DOMAIN, from_status, from_told};
pub use status::{status, told};
use weft_cluster::caller::Caller;
pub use weft_cluster::errors::over;
pub use weft_cluster::errors::{code_of, error, reason, retry_name, row_of};

/// Who asks: the door puts it into each own request's extensions.
pub fn caller<T>(request: &tonic::Request<T>) -> Caller {
    request.extensions().get().cloned().unwrap_or_else(Caller::anonymous)
}
