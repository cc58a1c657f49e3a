//! `weft file upload`. It sends the file in one request, and after a failure resumes from the offset that the cluster
//! has stored.
//!
//! Source: <https://tus.io/protocols/resumable-upload>, and docs/events/files.md.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use bytes::Bytes;
use clap::ValueEnum;
use futures::TryStreamExt;
use http::{Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::StreamBody;
use indicatif::ProgressBar;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncSeekExt};
use tokio_util::io::ReaderStream;
use tonic::body::Body;
use weft_cli_base::args::{AckLevel, Upload};
use weft_cli_base::encode;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;

use super::nodes::{FailoverClient, encoded, error_response, json, unwritable};
use super::{progress, size, text};

/// Number of bytes that are read from the file at a time.
const READ_BYTES: usize = 256 << 10;

pub(super) async fn run(upload: Upload, target: &Target, output: &mut Output) -> Result<(), Failure> {
    if !upload.groups.is_empty() && !matches!(upload.ack, AckLevel::Handled) {
        return Err(Failure::invalid("--groups requires --ack handled"));
    }
    // Check the file before connecting, so that a wrong path fails immediately.
    let local = if upload.path == Path::new("-") { None } else { Some(LocalFile::inspect(&upload.path)?) };
    let mut nodes = FailoverClient::of(target).await?;
    let progress = progress(output.json, local.as_ref().map(|local| local.size));
    let stored = match &local {
        Some(local) => send(&mut nodes, &upload, &target.namespace, local, &progress).await,
        None => send_stdin(&mut nodes, &upload, &target.namespace, &progress).await,
    };
    progress.finish_and_clear();
    let stored = stored?;
    output.print_result_lines(&stored, &summary(&stored))?;
    if matches!(upload.ack, AckLevel::Handled) && text(&stored["receipt"], "ack") != "handled" {
        return Err(crate::publish::unhandled("the file", upload.handled_timeout));
    }
    Ok(())
}

/// A local file, with its size and modification time at the start of the upload.
struct LocalFile {
    path: PathBuf,
    size: u64,
    changed: Option<SystemTime>,
}

impl LocalFile {
    fn inspect(path: &Path) -> Result<LocalFile, Failure> {
        let unreadable = |error: std::io::Error| Failure::from(error).context(&path.display().to_string());
        let metadata = std::fs::metadata(path).map_err(unreadable)?;
        if !metadata.is_file() {
            let message = format!(
                "{} is not a regular file; archive a directory with tar, or use - to upload stdin",
                path.display()
            );
            return Err(Failure::invalid(message));
        }
        std::fs::File::open(path).map_err(unreadable)?;
        Ok(LocalFile { path: path.to_owned(), size: metadata.len(), changed: metadata.modified().ok() })
    }

    /// Returns the file's bytes from offset `at`. Fails if the file has changed since the upload began.
    async fn read(&self, at: u64, progress: &ProgressBar) -> Result<Body, Failure> {
        let now = LocalFile::inspect(&self.path)?;
        if (now.size, now.changed) != (self.size, self.changed) {
            return Err(Failure::failed(format!(
                "{} has changed during the upload; upload it again",
                self.path.display()
            )));
        }
        let mut file = tokio::fs::File::open(&self.path).await?;
        file.seek(std::io::SeekFrom::Start(at)).await?;
        progress.set_position(at);
        Ok(body(file.take(self.size.saturating_sub(at)), progress))
    }
}

/// Streams a reader as a request body, and advances the progress bar.
fn body(from: impl AsyncRead + Send + 'static, progress: &ProgressBar) -> Body {
    let progress = progress.clone();
    let read = ReaderStream::with_capacity(from, READ_BYTES);
    let read = read.inspect_ok(move |bytes: &Bytes| progress.inc(bytes.len() as u64));
    Body::new(StreamBody::new(read.map_ok(Frame::data)))
}

/// The state of an upload, as a node reports it.
enum UploadState {
    /// The upload is complete. Holds the file's description.
    Stored(Value),
    /// The upload continues at this offset. Holds the upload's ID if the response has one.
    At(u64, Option<String>),
}

/// Uploads a file, and resumes on another node after a failure.
async fn send(
    nodes: &mut FailoverClient,
    upload: &Upload,
    namespace: &str,
    local: &LocalFile,
    progress: &ProgressBar,
) -> Result<Value, Failure> {
    let id = match &upload.resume {
        Some(id) => id.clone(),
        None => match begin(nodes, upload, namespace, local.size).await? {
            UploadState::Stored(file) => return Ok(file),
            UploadState::At(_, id) => id.ok_or_else(|| Failure::failed("the node did not return an upload ID"))?,
        },
    };
    let path = format!("/v1/uploads/{}?{}", encoded(&id), ack_query(upload));
    // After a failure or with `--resume`, the stored offset is unknown, so an empty request queries it first.
    let mut at = 0;
    let mut is_known = upload.resume.is_none();
    loop {
        let piece = if is_known { local.read(at, progress).await? } else { Body::empty() };
        let request = Request::patch(&path).header("tus-resumable", "1.0.0").header("upload-offset", at).body(piece);
        match exchange(nodes, request.map_err(unwritable)?, Some(at)).await {
            Ok(UploadState::Stored(file)) => return Ok(file),
            Ok(UploadState::At(offset, _)) if offset > local.size => {
                let path = local.path.display();
                let size = local.size;
                return Err(Failure::invalid(format!(
                    "{path} ({size} bytes) is shorter than upload {id} ({offset} bytes); resume with the \
                 original file"
                )));
            }
            Ok(UploadState::At(offset, _)) if is_known && offset == at => {
                return Err(Failure::failed(format!("{} is shorter than its reported size", local.path.display())));
            }
            Ok(UploadState::At(offset, _)) => {
                if offset > at {
                    nodes.record_progress();
                }
                at = offset;
                is_known = true;
            }
            Err(failure) => {
                is_known = false;
                nodes
                    .fail_over(failure)
                    .await
                    .map_err(|failure| failure.and(&format!("resume the upload with --resume {id}")))?;
            }
        }
    }
}

/// Creates an upload of `size` bytes.
async fn begin(
    nodes: &mut FailoverClient,
    upload: &Upload,
    namespace: &str,
    size: u64,
) -> Result<UploadState, Failure> {
    loop {
        let request = announce(upload, namespace).header("upload-length", size).body(Body::empty());
        match exchange(nodes, request.map_err(unwritable)?, None).await {
            Ok(state) => return Ok(state),
            Err(failure) => nodes.fail_over(failure).await?,
        }
    }
}

/// Uploads stdin. It can be read only once, so the upload is not retried.
async fn send_stdin(
    nodes: &mut FailoverClient,
    upload: &Upload,
    namespace: &str,
    progress: &ProgressBar,
) -> Result<Value, Failure> {
    if upload.resume.is_some() {
        return Err(Failure::invalid("--resume requires a file; an upload from stdin cannot be resumed"));
    }
    let request = announce(upload, namespace).header("upload-complete", "?1").body(body(tokio::io::stdin(), progress));
    match exchange(nodes, request.map_err(unwritable)?, None).await? {
        UploadState::Stored(file) => Ok(file),
        UploadState::At(offset, _) => {
            Err(Failure::failed(format!("the upload is incomplete: the node stored only {} from stdin", size(offset))))
        }
    }
}

fn announce(upload: &Upload, namespace: &str) -> http::request::Builder {
    let own = || upload.path.file_name().map(|name| name.to_string_lossy().into_owned()).filter(|name| name != "-");
    let name = upload.name.clone().or_else(own).unwrap_or_default();
    let named = form_urlencoded::Serializer::new(String::new())
        .append_pair("namespace", namespace)
        .append_pair("name", &name)
        .finish();
    let path = format!("/v1/topics/{}/files?{named}&{}", encoded(&upload.topic), ack_query(upload));
    let kind = format!("filetype {}", encode::encode(upload.media_type.as_bytes()));
    Request::post(path).header("tus-resumable", "1.0.0").header("upload-metadata", kind)
}

/// Returns the query string that selects the acknowledgement level and the groups to wait for.
fn ack_query(upload: &Upload) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    if let Some(ack) = upload.ack.to_possible_value() {
        query.append_pair("ack", ack.get_name());
    }
    if matches!(upload.ack, AckLevel::Handled) {
        query.append_pair("timeout", &format!("{}ms", upload.handled_timeout.as_millis()));
        if !upload.groups.is_empty() {
            query.append_pair("groups", &upload.groups.join(","));
        }
    }
    query.finish()
}

/// Sends a request, and returns the upload's state. `sent_offset` is the offset at which the request's body starts.
async fn exchange(
    nodes: &mut FailoverClient,
    request: Request<Body>,
    sent_offset: Option<u64>,
) -> Result<UploadState, Failure> {
    let response = nodes.send(request).await?;
    let is_complete = header(&response, "upload-complete") == "?1";
    let offset = header(&response, "upload-offset").parse().ok();
    match (response.status(), offset) {
        (StatusCode::OK | StatusCode::CREATED, _) if is_complete => Ok(UploadState::Stored(json(response).await?)),
        // The groups have not handled the file in time, which its receipt shows.
        (StatusCode::GATEWAY_TIMEOUT, _) if is_complete => {
            Ok(UploadState::Stored(json(response).await?["file"].take()))
        }
        (StatusCode::CREATED | StatusCode::NO_CONTENT, Some(offset)) => {
            let id = header(&response, "location").strip_prefix("/v1/uploads/").map(str::to_owned);
            Ok(UploadState::At(offset, id))
        }
        (StatusCode::CONFLICT, Some(offset)) if sent_offset != Some(offset) => Ok(UploadState::At(offset, None)),
        _ => Err(error_response(response).await),
    }
}

fn header<'a>(response: &'a Response<Body>, name: &str) -> &'a str {
    response.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Describes the result of an upload, with one line for each group.
fn summary(stored: &Value) -> Vec<String> {
    let bytes = size(stored["size"].as_u64().unwrap_or_default());
    let mut lines = vec![format!("uploaded {} ({bytes}): id {}", text(stored, "name"), text(stored, "id"))];
    for handled in stored["receipt"]["handled"].as_array().into_iter().flatten() {
        let group = text(handled, "group");
        let outcome = text(handled, "outcome");
        let more = [text(handled, "result"), text(handled, "reason")].concat();
        let more = if more.is_empty() { more } else { format!(": {more}") };
        lines.push(format!("{group}: {outcome}{more}"));
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn summary_lists_outcome_of_each_group() {
        let handled =
            json!([{"group": "scan", "outcome": "acked", "result": "clean"}, {"group": "b", "outcome": "parked"}]);
        let mut stored =
            json!({"id": "3-0-19", "name": "a.pdf", "size": 10, "receipt": {"ack": "handled", "handled": handled}});
        assert_eq!(summary(&stored), ["uploaded a.pdf (10 B): id 3-0-19", "scan: acked: clean", "b: parked"]);
        stored["receipt"] = json!({"ack": "committed"});
        assert_eq!(summary(&stored), ["uploaded a.pdf (10 B): id 3-0-19"]);
    }

    #[test]
    fn changed_file_is_not_resumed() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("file");
        std::fs::write(&path, "one").expect("it is written");
        let local = LocalFile::inspect(&path).expect("it is there");
        std::fs::write(&path, "other").expect("it is written again");
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let refused = runtime.block_on(local.read(0, &ProgressBar::hidden())).expect_err("the file has changed");
        assert!(refused.message.contains("has changed"), "{}", refused.message);
        assert!(LocalFile::inspect(directory.path()).is_err_and(|failure| failure.message.contains("tar")));
    }
}
