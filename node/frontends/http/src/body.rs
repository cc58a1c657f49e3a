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

/// An answer's body, counted until the client has taken it.
struct Answer {
    bytes: Vec<u8>,
    _grant: MemoryGrant,
}

impl AsRef<[u8]> for Answer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The bytes of an answer, which hold what `grant` has of the node's memory until they are sent.
///
/// # Errors
/// 429 without memory.
pub(crate) fn counted(bytes: Vec<u8>, mut grant: MemoryGrant) -> Result<Bytes, Problem> {
    reserve(&mut grant, bytes.len())?;
    Ok(Bytes::from_owner(Answer { bytes, _grant: grant }))
}

/// Has `grant` hold so many bytes.
///
/// # Errors
/// 429 without memory.
pub(crate) fn reserve(grant: &mut MemoryGrant, bytes: usize) -> Result<(), Problem> {
    if grant.resize(bytes as u64) {
        return Ok(());
    }
    const LIMIT: &str = "api.memory_max";
    let message = format!("there is no memory for this request ({LIMIT})");
    Err(over(ErrorCode::Overloaded, LIMIT, grant.budget().bytes_max().unsigned_abs(), message).into())
}

/// Reads a body to its end, as long as `memory` has room for it. `bytes_max`: `api.message_bytes_max`.
///
/// # Errors
/// 413 beyond `bytes_max`, 429 without memory, 408 when nothing more comes, 400 for a body that is broken.
pub(crate) async fn read(memory: &MemoryBudget, bytes_max: u64, mut body: Body) -> Result<BufferedBody, Problem> {
    let mut grant = memory.grant();
    // One that says so itself is refused before it comes.
    check(body.size_hint().lower(), bytes_max)?;
    let mut bytes = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.map_err(|error| broken(&error))?.into_data() else { continue };
        let size = bytes.len() + data.len();
        check(size as u64, bytes_max)?;
        reserve(&mut grant, size)?;
        bytes.extend_from_slice(&data);
    }
    Ok(BufferedBody { bytes: bytes.freeze(), _grant: grant })
}

/// Removes a leading UTF-8 byte order mark, which Windows tools write and JSON parsers reject.
pub(crate) fn without_bom(text: Bytes) -> Bytes {
    text.strip_prefix("\u{feff}".as_bytes()).map_or_else(|| text.clone(), |rest| text.slice_ref(rest))
}

fn check(bytes: u64, bytes_max: u64) -> Result<(), Problem> {
    if bytes <= bytes_max {
        return Ok(());
    }
    const LIMIT: &str = "api.message_bytes_max";
    let message = format!("the request's body is larger than {LIMIT} ({bytes_max})");
    Err(over(ErrorCode::TooLarge, LIMIT, bytes_max, message).into())
}

/// What a client is told whose body does not come to its end.
pub(super) fn broken(error: &axum::Error) -> Problem {
    let mut source = error.source();
    while let Some(error) = source {
        if error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::TimedOut) {
            return Problem::of_http(StatusCode::REQUEST_TIMEOUT, error.to_string());
        }
        source = error.source();
    }
    Problem::of_http(StatusCode::BAD_REQUEST, format!("the request's body cannot be read: {error}"))
}
