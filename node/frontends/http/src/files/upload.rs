//! Uploads: `POST /v1/topics/{topic}/files` starts one, and `PATCH /v1/uploads/{id}` resumes it on any node.

use axum::body::Body;
use axum::extract::State as With;
use axum::response::{IntoResponse, Response};
use futures::TryStreamExt;
use http::header::{CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_TYPE, HeaderValue, LOCATION};
use http::{Method, StatusCode};
use http_body::Body as _;
use serde_json::{Value, json};
use weft_api::Problem;
use weft_broker::files::{FileMetadata, FileUpload, HandledWait, ResumedUpload, StoredFile, UploadStatus, cleaned};
use weft_proto::v1::Receipt;

use super::tus::{self, Announced};
use super::{Transfers, disposition, form, id};
use crate::body::broken;
use crate::events::publish::{TIMEOUT_MAX, ack, receipt};
use crate::request::{RequestContext, invalid};

/// The type of a file whose client names none.
pub(super) const OCTETS: &str = "application/octet-stream";

/// Takes a file, the files of a form, or the beginning of one that comes in pieces.
pub(super) async fn begin(
    With(frontend): With<Transfers>,
    asked: RequestContext,
    body: Body,
) -> Result<Response, Problem> {
    asked.takes(&["ack", "groups", "name", "namespace", "timeout"])?;
    asked.check_encoding()?;
    let (handling, announced) = (handling(&asked)?, Announced::of(&asked)?);
    let _room = frontend.room()?;
    let kind = asked.header(CONTENT_TYPE).trim();
    if !announced.is_resumable && kind.to_ascii_lowercase().starts_with("multipart/form-data") {
        return form::take(&frontend, &asked, &handling, body).await;
    }
    let named = || asked.headers.get(CONTENT_DISPOSITION).and_then(|header| disposition::read(header.as_bytes()));
    let name = asked.get("name").map(str::to_owned).or(announced.name.clone()).or_else(named);
    let media_type = announced.media_type.as_deref().unwrap_or(if announced.is_resumable { OCTETS } else { kind });
    let about = about(&name.unwrap_or_default(), media_type);
    let length = if announced.is_resumable { announced.length } else { body.size_hint().exact() };
    let upload = frontend.files.begin(&asked.caller, &asked.topic(), (about, length), &handling).await?;
    let announced =
        Announced { complete: announced.complete.or((!announced.is_resumable).then_some(true)), ..announced };
    take(&frontend, upload, (&announced, handling), body, StatusCode::CREATED).await
}

/// Takes the next piece of a file.
pub(super) async fn resume(
    With(frontend): With<Transfers>,
    asked: RequestContext,
    body: Body,
) -> Result<Response, Problem> {
    asked.takes(&["ack", "groups", "timeout"])?;
    asked.check_encoding()?;
    let (handling, announced) = (handling(&asked)?, Announced::of(&asked)?);
    let offset = announced
        .offset
        .ok_or_else(|| invalid("the header Upload-Offset is missing: get its value with a HEAD request"))?;
    let _room = frontend.room()?;
    match frontend.files.resume(&asked.caller, id(&asked)?, offset, &handling).await? {
        ResumedUpload::File(file, _) if offset != file.bytes() => Ok(elsewhere(offset, file.bytes(), true)),
        ResumedUpload::File(file, receipt) => Ok(finished(StatusCode::OK, &file, receipt.as_ref())),
        ResumedUpload::Elsewhere(bytes) => Ok(elsewhere(offset, bytes, false)),
        ResumedUpload::Upload(mut upload) => {
            if let Some(length) = announced.length {
                upload.announce(length)?;
            }
            take(&frontend, *upload, (&announced, handling), body, StatusCode::NO_CONTENT).await
        }
    }
}

/// Says how far an upload is, as the log has it.
pub(super) async fn show(
    With(frontend): With<Transfers>,
    method: Method,
    asked: RequestContext,
) -> Result<Response, Problem> {
    let id = id(&asked)?;
    let (bytes, length, file) = match frontend.files.look(&asked.caller, id).await? {
        UploadStatus::Upload { bytes, length } => (bytes, length, None),
        UploadStatus::File(file) => (file.bytes(), Some(file.bytes()), Some(file.json())),
    };
    let is_complete = file.is_some();
    let body = if method == Method::HEAD { Body::empty() } else { progress(id, bytes, length, file) };
    let mut response = json_of(StatusCode::OK, body);
    tus::write(response.headers_mut(), bytes, length, is_complete);
    Ok(response)
}

/// How far an upload is, for those who do not read headers. `file`: what it has become.
fn progress(id: impl std::fmt::Display, bytes: u64, length: Option<u64>, file: Option<Value>) -> Body {
    let is_complete = file.is_some();
    let shown = json!({"id": id.to_string(), "offset": bytes, "length": length, "complete": is_complete, "file": file});
    Body::from(shown.to_string())
}

/// Takes what the body has of a file. `status`: of the answer if the file goes on behind it.
async fn take(
    frontend: &Transfers,
    mut upload: FileUpload,
    (announced, handling): (&Announced, HandledWait),
    body: Body,
    status: StatusCode,
) -> Result<Response, Problem> {
    let received = upload.receive(body.into_data_stream().map_err(|error| broken(&error))).await;
    let is_end = announced.complete.unwrap_or_else(|| upload.length() == Some(upload.bytes()));
    if received.is_ok() && is_end {
        let (file, receipt) = frontend.files.finish(upload, handling).await?;
        let status = if status == StatusCode::CREATED { status } else { StatusCode::OK };
        return Ok(finished(status, &file, Some(&receipt)));
    }
    // What has come is kept: the client may go on behind it.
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
    tus::write(headers, upload.bytes(), upload.length(), false);
    Ok(response)
}

/// The answer to a piece that does not begin where the last one ended.
fn elsewhere(offset: u64, bytes: u64, is_complete: bool) -> Response {
    let message = format!("the request starts at byte {offset}, but the upload is at {bytes}: resume from there");
    let mut response = Problem::of_http(StatusCode::CONFLICT, message).into_response();
    tus::write(response.headers_mut(), bytes, is_complete.then_some(bytes), is_complete);
    response
}

/// The answer when a file is there.
fn finished(status: StatusCode, file: &StoredFile, receipt: Option<&Receipt>) -> Response {
    let mut response = json_of(status, Body::from(stored(file, receipt).to_string()));
    let headers = response.headers_mut();
    headers.insert(LOCATION, location("files", file.id()));
    tus::write(headers, file.bytes(), Some(file.bytes()), true);
    response
}

/// A file as its client is told of it, with the receipt of the event that told others.
pub(super) fn stored(file: &StoredFile, told: Option<&Receipt>) -> Value {
    let mut shown = file.json();
    if let Some(told) = told {
        shown["receipt"] = receipt(told);
    }
    shown
}

pub(super) fn json_of(status: StatusCode, body: Body) -> Response {
    let headers = [
        (CONTENT_TYPE, HeaderValue::from_static("application/json")),
        (CACHE_CONTROL, HeaderValue::from_static("no-store")),
    ];
    (status, headers, body).into_response()
}

fn location(what: &str, id: impl std::fmt::Display) -> HeaderValue {
    HeaderValue::try_from(format!("/v1/{what}/{id}")).expect("ids are plain text")
}

/// What a client says of a file, as it is kept.
pub(super) fn about(name: &str, media_type: &str) -> FileMetadata {
    let is_type = media_type.contains('/') && media_type.len() <= 255 && HeaderValue::from_str(media_type).is_ok();
    let media_type = if is_type { media_type } else { OCTETS };
    FileMetadata { name: cleaned(name), media_type: media_type.to_owned(), ..FileMetadata::default() }
}

/// Whom the answer waits for, as with events.
fn handling(asked: &RequestContext) -> Result<HandledWait, Problem> {
    let timeout = asked.duration("timeout", TIMEOUT_MAX)?.map_or(0, |timeout| timeout.as_millis());
    let groups = asked.get("groups").unwrap_or_default().split(',').filter(|name| !name.is_empty());
    Ok(HandledWait {
        ack: ack(asked.get("ack"))?,
        groups: groups.map(str::to_owned).collect(),
        timeout_ms: u32::try_from(timeout).unwrap_or(u32::MAX),
    })
}
