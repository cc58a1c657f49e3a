//! `GET /v1/files/{id}`: downloads a file or a byte range.

use std::io;
use std::ops::Range;

use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG,
    IF_NONE_MATCH, IF_RANGE, RANGE, X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use weft_api::Problem;
use weft_files::StoredFile;

use super::range::{RequestedRange, parse_range};
use super::{FilesState, disposition, id};
use crate::request::RequestContext;

/// Streams a file. It is always an attachment, because a rendered file would run as a page of this origin.
pub(super) async fn get(
    State(frontend): State<FilesState>,
    method: Method,
    context: RequestContext,
) -> Result<Response, Problem> {
    let file = frontend.files.open(&context.caller, id(&context)?).await?;
    let tag = format!("\"{}\"", file.sha256());
    let mut headers = headers(&file, &tag);
    if context.header(IF_NONE_MATCH).split(',').any(|it| matches!(it.trim(), "*") || it.trim().ends_with(&tag)) {
        headers.remove(CONTENT_TYPE);
        return Ok((StatusCode::NOT_MODIFIED, headers).into_response());
    }
    let size = file.bytes();
    let if_range = context.header(IF_RANGE);
    let is_same = if_range.is_empty() || if_range == tag;
    let range = match parse_range(if is_same { context.header(RANGE) } else { "" }, size) {
        RequestedRange::Whole => 0..size,
        RequestedRange::Part(range) => {
            let Range { start, end } = range;
            headers.insert(CONTENT_RANGE, text(format!("bytes {start}-{}/{size}", end - 1)));
            range
        }
        RequestedRange::Unsatisfiable => {
            let message = format!("the range is outside the file, which has {size} bytes");
            let mut response = Problem::from_http_status(StatusCode::RANGE_NOT_SATISFIABLE, message).into_response();
            response.headers_mut().insert(CONTENT_RANGE, text(format!("bytes */{size}")));
            return Ok(response);
        }
    };
    let status = if headers.contains_key(CONTENT_RANGE) { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
    headers.insert(CONTENT_LENGTH, (range.end - range.start).into());
    let body = if method == Method::HEAD { Body::empty() } else { body(&frontend, &context, &file, range).await? };
    Ok((status, headers, body).into_response())
}

fn headers(file: &StoredFile, tag: &str) -> HeaderMap {
    let kind = HeaderValue::from_str(&file.metadata().media_type);
    HeaderMap::from_iter([
        (ACCEPT_RANGES, HeaderValue::from_static("bytes")),
        // Content never changes, but the file can be deleted, so caches must revalidate.
        (CACHE_CONTROL, HeaderValue::from_static("private, no-cache")),
        (CONTENT_DISPOSITION, disposition::attachment(&file.metadata().name)),
        (CONTENT_TYPE, kind.unwrap_or(HeaderValue::from_static("application/octet-stream"))),
        (ETAG, text(tag.to_owned())),
        (X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    ])
}

fn text(value: String) -> HeaderValue {
    HeaderValue::try_from(value).unwrap_or(HeaderValue::from_static(""))
}

/// Returns a body that reads `range` as fast as the client consumes it.
async fn body(
    frontend: &FilesState,
    context: &RequestContext,
    file: &StoredFile,
    range: Range<u64>,
) -> Result<Body, Problem> {
    if range.is_empty() {
        return Ok(Body::empty());
    }
    let grant = frontend.reserve_chunks()?;
    let reading = frontend.files.read(&context.caller, file, range).await?;
    let parts = futures::stream::try_unfold((reading, grant), |(mut reading, grant)| async move {
        // An error aborts the body. The client detects the truncation from `Content-Length`.
        let part = reading.next().await.map_err(|error| io::Error::other(error.message))?;
        Ok::<_, io::Error>(part.map(|part| (part, (reading, grant))))
    });
    Ok(Body::from_stream(parts))
}
