//! Files over HTTP: plain, multipart and resumable uploads to a topic, and downloads.

mod disposition;
mod download;
mod form;
mod range;
#[cfg(test)]
mod tests;
mod tus;
mod upload;

use axum::Router;
use axum::routing::{get, post};
use http::header::{CONTENT_DISPOSITION, HeaderName, LOCATION};
use weft_api::Problem;
use weft_broker::files::{CHUNK_BYTES, FileId, FileStore};
use weft_cluster::registry::names::shown;
use weft_net::budget::{MemoryBudget, MemoryGrant};

use super::body::reserve;
use super::page;
use super::request::RequestContext;
use tus::{TUS_RESUMABLE, UPLOAD_COMPLETE, UPLOAD_LENGTH, UPLOAD_OFFSET};

/// The headers of answers that pages of other origins may see.
pub(super) const SHOWN: [HeaderName; 6] =
    [CONTENT_DISPOSITION, LOCATION, TUS_RESUMABLE, UPLOAD_COMPLETE, UPLOAD_LENGTH, UPLOAD_OFFSET];

/// What the routes need. Cheap to clone.
#[derive(Clone)]
pub(super) struct Transfers {
    pub(super) files: FileStore,
    /// What chunks take that are on their way from or to clients.
    pub(super) memory: MemoryBudget,
}

impl Transfers {
    /// Room for the chunk that a client sends or takes, and for what has come of the next.
    fn room(&self) -> Result<MemoryGrant, Problem> {
        let mut grant = self.memory.grant();
        reserve(&mut grant, 2 * CHUNK_BYTES)?;
        Ok(grant)
    }
}

/// The routes of files.
pub(super) fn routes<S: Clone + Send + Sync + 'static>(transfers: Transfers) -> Router<S> {
    Router::new()
        .route("/v1/topics/{topic}/files", post(upload::begin))
        .route("/v1/uploads/{id}", get(upload::show).patch(upload::resume))
        .route("/v1/files/{id}", get(download::get))
        .method_not_allowed_fallback(page::other_method)
        .with_state(transfers)
}

/// The id in the path.
fn id(asked: &RequestContext) -> Result<FileId, Problem> {
    let text = asked.named("id");
    let nothing = || Problem::of_http(http::StatusCode::NOT_FOUND, format!("there is no file {}", shown(&text)));
    FileId::read(&text).ok_or_else(nothing)
}
