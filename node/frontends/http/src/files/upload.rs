//! Uploads: `POST /v1/topics/{topic}/files` starts one, and `PATCH /v1/uploads/{id}` resumes it on any node.

use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use futures::TryStreamExt;
use http::header::{CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_TYPE, HeaderValue, LOCATION};
use http::{Method, StatusCode};
use http_body::Body as _;
use serde_json::{Value, json};
use weft_api::Problem;
use weft_files::{FileMetadata, FileUpload, HandledWait, ResumedUpload, StoredFile, UploadStatus, sanitize_file_name};
use weft_proto::v1::{Ack, Receipt};

use super::resumable::{UPLOAD_DEFER_LENGTH, UPLOAD_METADATA, UploadHeaders, write_progress};
use super::tus::TUS_RESUMABLE;
use super::{FilesState, disposition, form, id};
use crate::body::read_error;
use crate::events::publish::{TIMEOUT_MAX, ack, is_unhandled, receipt, unhandled_response};
use crate::request::{RequestContext, invalid};

/// The default media type of a file.
pub(super) const OCTETS: &str = "application/octet-stream";

/// Receives a file or the files of a form, or creates a resumable upload.
pub(super) async fn begin(
    State(frontend): State<FilesState>,
    request: RequestContext,
    body: Body,
) -> Result<Response, Problem> {
    request.check_parameters(&["ack", "groups", "name", "namespace", "timeout"])?;
    request.check_encoding()?;
    let handling = handling(&request)?;
    let mut headers = UploadHeaders::of_creation(&request)?;
    let _memory = frontend.reserve_chunks()?;
    let content_type = request.header(CONTENT_TYPE).trim();
    if !headers.is_resumable && content_type.to_ascii_lowercase().starts_with("multipart/form-data") {
        return form::receive(&frontend, &request, &handling, body).await;
    }

    let named = || request.headers.get(CONTENT_DISPOSITION).and_then(|header| disposition::read(header.as_bytes()));
    let name = request.get("name").map(str::to_owned).or(headers.name.clone()).or_else(named);
    let media_type = headers.media_type.as_deref().unwrap_or(if headers.is_resumable { OCTETS } else { content_type });
    let about =
        FileMetadata { tus_metadata: headers.metadata.clone(), ..file_metadata(&name.unwrap_or_default(), media_type) };
    if !headers.is_resumable {
        headers.length = body.size_hint().exact();
        headers.complete = Some(true);
    }
    let upload = frontend.files.begin(&request.caller, &request.topic(), (about, headers.length), &handling).await?;
    let upload_id = upload.id();
    let mut response = receive(&frontend, upload, &headers, handling, body, StatusCode::CREATED).await?;
    if headers.is_tus {
        // A tus client sends HEAD to this URL, also if the upload is already complete.
        response.headers_mut().insert(LOCATION, location("uploads", upload_id));
    }
    Ok(response)
}

/// Receives the next piece of a file.
pub(super) async fn resume(
    State(frontend): State<FilesState>,
    request: RequestContext,
    body: Body,
) -> Result<Response, Problem> {
    request.check_parameters(&["ack", "groups", "timeout"])?;
    request.check_encoding()?;
    let handling = handling(&request)?;
    let headers = UploadHeaders::of_patch(&request)?;
    let offset = headers
        .offset
        .ok_or_else(|| invalid("the header Upload-Offset is missing: get its value with a HEAD request"))?;
    let _memory = frontend.reserve_chunks()?;
    match frontend.files.resume(&request.caller, id(&request)?, offset, &handling).await? {
        ResumedUpload::File(file, _) if offset != file.bytes() => Ok(wrong_offset(offset, file.bytes(), true)),
        ResumedUpload::File(..) if body.size_hint().lower() > 0 => {
            Err(invalid(format!("the upload is already complete with {offset} bytes, and accepts no more data")))
        }
        ResumedUpload::File(file, receipt) => {
            Ok(finished(completion_status(&headers), &file, receipt.as_ref(), handling.ack))
        }
        ResumedUpload::OffsetMismatch(bytes) => Ok(wrong_offset(offset, bytes, false)),
        ResumedUpload::Upload(mut upload) => {
            if let Some(length) = headers.length {
                upload.declare_length(length).await?;
            }
            receive(&frontend, *upload, &headers, handling, body, StatusCode::NO_CONTENT).await
        }
    }
}

/// Returns an upload's progress.
pub(super) async fn show(
    State(frontend): State<FilesState>,
    method: Method,
    request: RequestContext,
) -> Result<Response, Problem> {
    let id = id(&request)?;
    let status = if request.headers.contains_key(TUS_RESUMABLE) {
        frontend.files.status_and_complete(&request.caller, id).await?
    } else {
        frontend.files.status(&request.caller, id).await?
    };
    let (bytes, length, metadata, file) = match &status {
        UploadStatus::Upload { bytes, length, metadata } => (*bytes, *length, metadata, None),
        UploadStatus::File(file) => (file.bytes(), Some(file.bytes()), file.metadata(), Some(file.json())),
    };
    let is_complete = file.is_some();
    let body = if method == Method::HEAD { Body::empty() } else { progress(id, bytes, length, file) };

    let mut response = json_of(StatusCode::OK, body);
    let headers = response.headers_mut();
    write_progress(headers, bytes, length, is_complete);
    if length.is_none() {
        headers.insert(UPLOAD_DEFER_LENGTH, HeaderValue::from_static("1"));
    }
    if let Some(metadata) = HeaderValue::from_str(&metadata.tus_metadata).ok().filter(|value| !value.is_empty()) {
        headers.insert(UPLOAD_METADATA, metadata);
    }
    Ok(response)
}

/// Returns an upload's progress as JSON. `file` is the description of the complete file.
fn progress(id: impl std::fmt::Display, bytes: u64, length: Option<u64>, file: Option<Value>) -> Body {
    let is_complete = file.is_some();
    let shown = json!({"id": id.to_string(), "offset": bytes, "length": length, "complete": is_complete, "file": file});
    Body::from(shown.to_string())
}

/// Appends the body to the upload. `status` is the response's status if the file remains incomplete.
async fn receive(
    frontend: &FilesState,
    mut upload: FileUpload,
    headers: &UploadHeaders,
    handling: HandledWait,
    body: Body,
    status: StatusCode,
) -> Result<Response, Problem> {
    let received = upload.receive(body.into_data_stream().map_err(|error| read_error(&error))).await;
    let is_end = headers.complete.unwrap_or_else(|| upload.length() == Some(upload.bytes()));
    if received.is_ok() && is_end {
        let ack = handling.ack;
        let (file, receipt) = frontend.files.finish(upload, handling).await?;
        let status = if status == StatusCode::CREATED { status } else { completion_status(headers) };
        return Ok(finished(status, &file, Some(&receipt), ack));
    }
    // Keep the received bytes even after an error, so that the client can resume after them.
    upload.flush().await?;
    let mut response = match received {
        Ok(()) if status == StatusCode::CREATED => {
            json_of(status, progress(upload.id(), upload.bytes(), upload.length(), None))
        }
        Ok(()) => status.into_response(),
        Err(problem) => problem.into_response(),
    };
    let headers = response.headers_mut();
    headers.insert(LOCATION, location("uploads", upload.id()));
    write_progress(headers, upload.bytes(), upload.length(), false);
    Ok(response)
}

/// Returns the status of the `PATCH` that completes a file. tus requires 204.
fn completion_status(headers: &UploadHeaders) -> StatusCode {
    if headers.is_tus { StatusCode::NO_CONTENT } else { StatusCode::OK }
}

/// Returns the response to a piece that does not start at the upload's offset.
fn wrong_offset(offset: u64, bytes: u64, is_complete: bool) -> Response {
    let message = format!("the request starts at byte {offset}, but the upload is at {bytes}: resume from there");
    let mut response = Problem::from_http_status(StatusCode::CONFLICT, message).into_response();
    write_progress(response.headers_mut(), bytes, is_complete.then_some(bytes), is_complete);
    response
}

/// Returns the response for a complete file.
fn finished(status: StatusCode, file: &StoredFile, receipt: Option<&Receipt>, ack: Ack) -> Response {
    let description = stored(file, receipt);
    let mut response = match status {
        _ if receipt.is_some() && is_unhandled(&description["receipt"], ack) => unhandled_response("file", description),
        StatusCode::NO_CONTENT => status.into_response(),
        _ => json_of(status, Body::from(description.to_string())),
    };
    let headers = response.headers_mut();
    headers.insert(LOCATION, location("files", file.id()));
    write_progress(headers, file.bytes(), Some(file.bytes()), true);
    response
}

/// Describes a stored file as JSON, with the receipt of the event that announced it.
pub(super) fn stored(file: &StoredFile, announcement: Option<&Receipt>) -> Value {
    let mut description = file.json();
    if let Some(announcement) = announcement {
        description["receipt"] = receipt(announcement);
    }
    description
}

pub(super) fn json_of(status: StatusCode, body: Body) -> Response {
    let headers = [
        (CONTENT_TYPE, HeaderValue::from_static("application/json")),
        (CACHE_CONTROL, HeaderValue::from_static("no-store")),
    ];
    (status, headers, body).into_response()
}

fn location(collection: &str, id: impl std::fmt::Display) -> HeaderValue {
    HeaderValue::try_from(format!("/v1/{collection}/{id}")).expect("ids are plain text")
}

/// Builds sanitized metadata from the name and media type that a client sent.
pub(super) fn file_metadata(name: &str, media_type: &str) -> FileMetadata {
    let is_type = media_type.contains('/') && media_type.len() <= 255 && HeaderValue::from_str(media_type).is_ok();
    let media_type = if is_type { media_type } else { OCTETS };
    FileMetadata { name: sanitize_file_name(name), media_type: media_type.to_owned(), ..FileMetadata::default() }
}

/// Parses `ack`, `groups` and `timeout`, which work as for publishing events.
fn handling(context: &RequestContext) -> Result<HandledWait, Problem> {
    let timeout = context.duration("timeout", TIMEOUT_MAX)?.map_or(0, |timeout| timeout.as_millis());
    let groups = context.get("groups").unwrap_or_default().split(',').filter(|name| !name.is_empty());
    Ok(HandledWait {
        ack: ack(context.get("ack"))?,
        groups: groups.map(str::to_owned).collect(),
        timeout_ms: u32::try_from(timeout).unwrap_or(u32::MAX),
    })
}
