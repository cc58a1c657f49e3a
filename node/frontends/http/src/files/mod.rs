//! Files over HTTP: plain, multipart and resumable uploads to a topic, and downloads.

mod disposition;
mod download;
mod form;
mod range;
mod resumable;
#[cfg(test)]
mod tests;
mod tus;
mod upload;

use axum::Router;
use axum::middleware::{from_fn, from_fn_with_state};
use axum::routing::{MethodRouter, any_service, get, post};
use http::header::{CONTENT_DISPOSITION, HeaderName, LOCATION};
use tower::Layer;
use weft_api::Problem;
use weft_cluster_registry::registry::names::shown;
use weft_files::{CHUNK_BYTES, FileId, FileStore};
use weft_net::budget::{MemoryBudget, MemoryGrant};

use super::body::reserve;
use super::request::RequestContext;
use super::{cors, page};

/// The response headers that CORS exposes to other origins.
pub(super) const EXPOSED_HEADERS: [HeaderName; 11] = [
    CONTENT_DISPOSITION,
    LOCATION,
    tus::TUS_EXTENSION,
    tus::TUS_MAX_SIZE,
    tus::TUS_RESUMABLE,
    tus::TUS_VERSION,
    resumable::UPLOAD_COMPLETE,
    resumable::UPLOAD_DEFER_LENGTH,
    resumable::UPLOAD_LENGTH,
    resumable::UPLOAD_METADATA,
    resumable::UPLOAD_OFFSET,
];

/// The state of the file routes. Cheap to clone.
#[derive(Clone)]
pub(super) struct FilesState {
    pub(super) files: FileStore,
    /// The budget for chunks in transit from or to clients.
    pub(super) memory: MemoryBudget,
}

impl FilesState {
    /// Reserves memory for one transfer: the current chunk, and the start of the next.
    fn reserve_chunks(&self) -> Result<MemoryGrant, Problem> {
        let mut grant = self.memory.grant();
        reserve(&mut grant, 2 * CHUNK_BYTES)?;
        Ok(grant)
    }
}

/// Returns the routes for files, with their own CORS protection. `origins` is `api.cors_origins`.
pub(super) fn routes(transfers: FilesState, origins: &[String]) -> Router {
    let negotiated = |methods: MethodRouter<FilesState>| {
        let methods: MethodRouter = methods.fallback(page::method_not_allowed).with_state(transfers.clone());
        any_service(from_fn(tus::negotiate).layer(methods))
    };
    let uploads = Router::new()
        .route("/v1/topics/{topic}/files", negotiated(post(upload::begin)))
        .route("/v1/uploads/{id}", negotiated(get(upload::show).patch(upload::resume)));
    let uploads =
        cors::guard(uploads, origins).layer(from_fn_with_state(transfers.files.file_bytes_max(), tus::advertise));
    let downloads = Router::new()
        .route("/v1/files/{id}", get(download::get))
        .method_not_allowed_fallback(page::method_not_allowed)
        .with_state(transfers);
    uploads.merge(cors::guard(downloads, origins))
}

/// Parses the file ID in the path. Returns 404 if it is malformed.
fn id(context: &RequestContext) -> Result<FileId, Problem> {
    let text = context.path_parameter("id");
    let not_found =
        || Problem::from_http_status(http::StatusCode::NOT_FOUND, format!("there is no file {}", shown(&text)));
    FileId::parse(&text).ok_or_else(not_found)
}
