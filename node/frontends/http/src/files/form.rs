//! Multipart form uploads. Each file is stored separately, with all the form's other fields. No file is announced before the form
//! ends.
//!
//! Source: RFC 7578.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Poll, ready};

use axum::BoxError;
use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures::future::join_all;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use http::StatusCode;
use http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use multer::{Field, Multipart};
use serde_json::{Value, json};
use weft_api::checks::{FORM_FIELDS_BYTES_MAX, FORM_FILES_MAX};
use weft_api::{Problem, over};
use weft_cluster_registry::registry::names::shown;
use weft_files::{FileUpload, HandledWait};
use weft_proto::v1::ErrorCode;

use super::upload::{file_metadata, json_of, stored};
use super::{FilesState, disposition};
use crate::body::read_error;
use crate::events::publish::{is_unhandled, unhandled_response};
use crate::request::{RequestContext, invalid};

/// The maximum number of bytes to scan for the next part of a form, or for the end of a part's headers.
const HEAD_BYTES_MAX: usize = 1 << 20;

/// Stores all files of a form.
pub(super) async fn receive(
    frontend: &FilesState,
    context: &RequestContext,
    handling: &HandledWait,
    body: Body,
) -> Result<Response, Problem> {
    let boundary = multer::parse_boundary(context.header(CONTENT_TYPE)).map_err(unreadable)?;
    let unread = Arc::new(AtomicUsize::new(0));
    let mut form = Multipart::new(paced_stream(body, unread.clone()), boundary);
    let mut uploads = Vec::<FileUpload>::new();
    let mut fields = BTreeMap::new();
    while let Some(mut field) = form.next_field().await.map_err(unreadable)? {
        unread.store(0, Ordering::Relaxed);
        let header = field.headers().get(CONTENT_DISPOSITION);
        let Some(name) = header.and_then(|header| disposition::read(header.as_bytes())) else {
            add_text(&mut fields, field, &unread).await?;
            continue;
        };
        // The first chunk is empty only if the whole field is.
        let first = field.chunk().await.map_err(unreadable)?.filter(|first| !first.is_empty());
        if name.is_empty() && first.is_none() {
            // Browsers send this for a file input with no file selected.
            continue;
        }
        if uploads.len() == FORM_FILES_MAX {
            let message = format!("the form has more than {FORM_FILES_MAX} files (form_files_max)");
            return Err(over(ErrorCode::TooLarge, "form_files_max", FORM_FILES_MAX as u64, message).into());
        }
        let kind = field.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
        let about = file_metadata(&name, kind);
        let mut upload = frontend.files.begin(&context.caller, &context.topic(), (about, None), handling).await?;
        let rest = field.map_err(unreadable).inspect(|_| unread.store(0, Ordering::Relaxed));
        upload.receive(stream::iter(first).map(Ok::<Bytes, Problem>).chain(rest)).await?;
        upload.flush().await?;
        uploads.push(upload);
    }
    if uploads.is_empty() {
        return Err(invalid("the form has no file: send at least one field with a file name"));
    }
    let finishing = uploads.into_iter().map(|mut upload| {
        upload.set_fields(&fields);
        frontend.files.finish(upload, handling.clone())
    });
    let finished = join_all(finishing).await;
    let files = finished.into_iter().map(|done| done.map(|(file, receipt)| stored(&file, Some(&receipt))));
    let files = files.collect::<Result<Vec<Value>, _>>()?;
    if files.iter().any(|file| is_unhandled(&file["receipt"], handling.ack)) {
        return Ok(unhandled_response("files", files.into()));
    }
    Ok(json_of(StatusCode::CREATED, Body::from(json!({ "files": files }).to_string())))
}

/// Reads a text field into `fields`.
async fn add_text(
    fields: &mut BTreeMap<String, String>,
    mut field: Field<'static>,
    unread: &AtomicUsize,
) -> Result<(), Problem> {
    let name = field.name().unwrap_or_default().to_owned();
    let others: usize = fields.iter().map(|(name, value)| name.len() + value.len()).sum();
    let mut value = Vec::new();
    while let Some(part) = field.chunk().await.map_err(unreadable)? {
        unread.store(0, Ordering::Relaxed);
        value.extend_from_slice(&part);
        if others + name.len() + value.len() > FORM_FIELDS_BYTES_MAX {
            let message = format!("the form's non-file fields have more than {FORM_FIELDS_BYTES_MAX} bytes");
            return Err(
                over(ErrorCode::TooLarge, "form_fields_bytes_max", FORM_FIELDS_BYTES_MAX as u64, message).into()
            );
        }
    }
    let value =
        String::from_utf8(value).map_err(|_| invalid(format!("the form field {} is not UTF-8", shown(&name))))?;
    if fields.contains_key(&name) {
        return Err(invalid(format!("the form field {} appears more than once: use distinct names", shown(&name))));
    }
    fields.insert(name, value);
    Ok(())
}

/// Yields after each piece of the body, because multer buffers everything that is ready before it parses any of it.
/// `unread` counts the bytes since the parser last made progress.
fn paced_stream(body: Body, unread: Arc<AtomicUsize>) -> impl Stream<Item = Result<Bytes, BoxError>> + Send + 'static {
    let mut body = body.into_data_stream();
    let mut should_yield = false;
    stream::poll_fn(move |cx| {
        if std::mem::take(&mut should_yield) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let data = ready!(body.poll_next_unpin(cx));
        should_yield = data.is_some();
        Poll::Ready(data.map(|data| {
            let data = data?;
            if unread.fetch_add(data.len(), Ordering::Relaxed) > HEAD_BYTES_MAX {
                return Err(io::Error::other(format!("no part begins within {HEAD_BYTES_MAX} bytes")).into());
            }
            Ok(data)
        }))
    })
}

fn unreadable(error: multer::Error) -> Problem {
    match error {
        multer::Error::StreamReadFailed(cause) => match cause.downcast::<axum::Error>() {
            Ok(cause) => read_error(&cause),
            Err(cause) => invalid(format!("the form cannot be read: {cause}")),
        },
        error => invalid(format!("the form cannot be read: {error}")),
    }
}
