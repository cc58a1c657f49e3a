//! Reads a whole request body into memory.

use std::error::Error as _;
use std::io;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http::StatusCode;
use http_body::Body as _;
use http_body_util::BodyExt;
use weft_api::{Problem, over};
use weft_net::budget::{MemoryBudget, MemoryGrant};
use weft_proto::v1::ErrorCode;

/// A request body and its memory reservation.
pub struct BufferedBody {
    pub bytes: Bytes,
    _grant: MemoryGrant,
}

/// A response body and its memory reservation, which is released once the body has been sent.
struct ReservedBody {
    bytes: Vec<u8>,
    _grant: MemoryGrant,
}

impl AsRef<[u8]> for ReservedBody {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Resizes `grant` to the size of `bytes`, and holds it until the returned body is dropped.
///
/// # Errors
/// Returns 429 if the memory budget is exhausted.
pub(crate) fn with_reservation(bytes: Vec<u8>, mut grant: MemoryGrant) -> Result<Bytes, Problem> {
    reserve(&mut grant, bytes.len())?;
    Ok(Bytes::from_owner(ReservedBody { bytes, _grant: grant }))
}

/// Resizes `grant` to `bytes`.
///
/// # Errors
/// Returns 429 if the memory budget is exhausted.
pub(crate) fn reserve(grant: &mut MemoryGrant, bytes: usize) -> Result<(), Problem> {
    if grant.resize(bytes as u64) {
        return Ok(());
    }
    const LIMIT: &str = "api.memory_max";
    let message = format!("there is no memory for this request ({LIMIT})");
    Err(over(ErrorCode::Overloaded, LIMIT, grant.budget().bytes_max().unsigned_abs(), message).into())
}

/// Reads a whole body, reserving `memory` as it arrives. `bytes_max` is `api.message_bytes_max`.
///
/// # Errors
/// Returns 413 above `bytes_max`, 429 without free memory, 408 on a timeout, and 400 for a malformed body.
pub(crate) async fn read(memory: &MemoryBudget, bytes_max: u64, mut body: Body) -> Result<BufferedBody, Problem> {
    let mut grant = memory.grant();
    // Reject an oversized `Content-Length` before reading any of the body.
    check(body.size_hint().lower(), bytes_max)?;
    let mut bytes = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.map_err(|error| read_error(&error))?.into_data() else { continue };
        let size = bytes.len() + data.len();
        check(size as u64, bytes_max)?;
        reserve(&mut grant, size)?;
        bytes.extend_from_slice(&data);
    }
    Ok(BufferedBody { bytes: bytes.freeze(), _grant: grant })
}

fn check(bytes: u64, bytes_max: u64) -> Result<(), Problem> {
    if bytes <= bytes_max {
        return Ok(());
    }
    const LIMIT: &str = "api.message_bytes_max";
    let message = format!("the request's body is larger than {LIMIT} ({bytes_max})");
    Err(over(ErrorCode::TooLarge, LIMIT, bytes_max, message).into())
}

/// Converts a failure to read a request body into 408 for a timeout, and 400 otherwise.
pub(super) fn read_error(error: &axum::Error) -> Problem {
    let mut source = error.source();
    while let Some(error) = source {
        if error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::TimedOut) {
            return Problem::from_http_status(StatusCode::REQUEST_TIMEOUT, error.to_string());
        }
        source = error.source();
    }
    Problem::from_http_status(StatusCode::BAD_REQUEST, format!("the request's body cannot be read: {error}"))
}
