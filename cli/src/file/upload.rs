//! `weft file upload`: in one piece, and behind a failure from where the cluster has it on.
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

use super::nodes::{Nodes, encoded, json, refusal, unwritable};
use super::{progress, size, text};
use crate::args::{AckLevel, Upload};
use crate::encode;
use crate::failure::Failure;
use crate::output::Output;
use crate::server::Target;

/// Read of the file at once, bytes.
const READ_BYTES: usize = 256 << 10;

pub(super) async fn run(upload: Upload, target: &Target, output: &mut Output) -> Result<(), Failure> {
    if !upload.groups.is_empty() && !matches!(upload.ack, AckLevel::Handled) {
        return Err(Failure::invalid("--groups requires --ack handled"));
    }
    // The file is looked at before the cluster is: a wrong name is told at once.
    let local = if upload.path == Path::new("-") { None } else { Some(Local::look(&upload.path)?) };
    let mut nodes = Nodes::of(target).await?;
    let progress = progress(output.json, local.as_ref().map(|local| local.size));
    let stored = match &local {
        Some(local) => send(&mut nodes, &upload, &target.namespace, local, &progress).await,
        None => pass(&mut nodes, &upload, &target.namespace, &progress).await,
    };
    progress.finish_and_clear();
    let stored = stored?;
    output.say_lines(&stored, &summary(&stored, matches!(upload.ack, AckLevel::Handled)))
}

/// A file on this machine, as it was when its upload began.
struct Local {
    path: PathBuf,
    size: u64,
    changed: Option<SystemTime>,
}

impl Local {
    fn look(path: &Path) -> Result<Local, Failure> {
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
        Ok(Local { path: path.to_owned(), size: metadata.len(), changed: metadata.modified().ok() })
    }

    /// Its bytes from `at` on.
    async fn read(&self, at: u64, progress: &ProgressBar) -> Result<Body, Failure> {
        let now = Local::look(&self.path)?;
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

/// What is read, as it is read.
fn body(from: impl AsyncRead + Send + 'static, progress: &ProgressBar) -> Body {
    let progress = progress.clone();
    let read = ReaderStream::with_capacity(from, READ_BYTES);
    let read = read.inspect_ok(move |bytes: &Bytes| progress.inc(bytes.len() as u64));
    Body::new(StreamBody::new(read.map_ok(Frame::data)))
}

/// What a node says of an upload.
enum Told {
    /// All of it is there: the file.
    Stored(Value),
    /// It goes on at this byte of the upload with this id.
    At(u64, Option<String>),
}

/// Uploads a file; one that fails on the way goes on at another node.
async fn send(
    nodes: &mut Nodes,
    upload: &Upload,
    namespace: &str,
    local: &Local,
    progress: &ProgressBar,
) -> Result<Value, Failure> {
    let id = match &upload.resume {
        Some(id) => id.clone(),
        None => match begin(nodes, upload, namespace, local.size).await? {
            Told::Stored(file) => return Ok(file),
            Told::At(_, id) => id.ok_or_else(|| Failure::failed("the node did not return an upload ID"))?,
        },
    };
    let path = format!("/v1/uploads/{}?{}", encoded(&id), handling(upload));
    // Where an upload is that has failed is not known: the node is asked that first, by a piece without a byte.
    let mut at = 0;
    let mut is_known = upload.resume.is_none();
    loop {
        let piece = if is_known { local.read(at, progress).await? } else { Body::empty() };
        let request = Request::patch(&path).header("tus-resumable", "1.0.0").header("upload-offset", at).body(piece);
        match tell(nodes, request.map_err(unwritable)?, Some(at)).await {
            Ok(Told::Stored(file)) => return Ok(file),
            Ok(Told::At(offset, _)) if offset > local.size => {
                let path = local.path.display();
                let size = local.size;
                return Err(Failure::invalid(format!(
                    "{path} ({size} bytes) is shorter than upload {id} ({offset} bytes); resume with the \
                 original file"
                )));
            }
            Ok(Told::At(offset, _)) if is_known && offset == at => {
                return Err(Failure::failed(format!("{} is shorter than its reported size", local.path.display())));
            }
            Ok(Told::At(offset, _)) => {
                if offset > at {
                    nodes.came_further();
                }
                (at, is_known) = (offset, true);
            }
            Err(failure) => {
                is_known = false;
                nodes
                    .next(failure)
                    .await
                    .map_err(|failure| failure.and(&format!("resume the upload with --resume {id}")))?;
            }
        }
    }
}

/// Announces a file of `size` bytes.
async fn begin(nodes: &mut Nodes, upload: &Upload, namespace: &str, size: u64) -> Result<Told, Failure> {
    loop {
        let request = announce(upload, namespace).header("upload-length", size).body(Body::empty());
        match tell(nodes, request.map_err(unwritable)?, None).await {
            Ok(told) => return Ok(told),
            Err(failure) => nodes.next(failure).await?,
        }
    }
}

/// Uploads stdin, which can be read but once.
async fn pass(nodes: &mut Nodes, upload: &Upload, namespace: &str, progress: &ProgressBar) -> Result<Value, Failure> {
    if upload.resume.is_some() {
        return Err(Failure::invalid("--resume requires a file; an upload from stdin cannot be resumed"));
    }
    let request = announce(upload, namespace).header("upload-complete", "?1").body(body(tokio::io::stdin(), progress));
    match tell(nodes, request.map_err(unwritable)?, None).await? {
        Told::Stored(file) => Ok(file),
        Told::At(offset, _) => {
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
    let path = format!("/v1/topics/{}/files?{named}&{}", encoded(&upload.topic), handling(upload));
    let kind = format!("filetype {}", encode::encode(upload.media_type.as_bytes()));
    Request::post(path).header("tus-resumable", "1.0.0").header("upload-metadata", kind)
}

/// Whom the answer waits for, as a query.
fn handling(upload: &Upload) -> String {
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

/// Sends a piece, which begins at `asked`, and reads what the node says of the upload.
async fn tell(nodes: &mut Nodes, request: Request<Body>, asked: Option<u64>) -> Result<Told, Failure> {
    let response = nodes.ask(request).await?;
    let is_complete = header(&response, "upload-complete") == "?1";
    let offset = header(&response, "upload-offset").parse().ok();
    match (response.status(), offset) {
        (StatusCode::OK | StatusCode::CREATED, _) if is_complete => Ok(Told::Stored(json(response).await?)),
        (StatusCode::CREATED | StatusCode::NO_CONTENT, Some(offset)) => {
            let id = header(&response, "location").strip_prefix("/v1/uploads/").map(str::to_owned);
            Ok(Told::At(offset, id))
        }
        (StatusCode::CONFLICT, Some(offset)) if asked != Some(offset) => Ok(Told::At(offset, None)),
        _ => Err(refusal(response).await),
    }
}

fn header<'a>(response: &'a Response<Body>, name: &str) -> &'a str {
    response.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Describes the result of an upload, with one line for each group. `waits` is set with `--ack handled`.
fn summary(stored: &Value, waits: bool) -> Vec<String> {
    let bytes = size(stored["size"].as_u64().unwrap_or_default());
    let mut sentence = format!("uploaded {} ({bytes}): id {}", text(stored, "name"), text(stored, "id"));
    if waits && text(&stored["receipt"], "ack") != "handled" {
        sentence += "; NOT handled by all groups yet";
    }
    let mut lines = vec![sentence];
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
    fn what_groups_have_made_of_a_file_is_told() {
        let handled =
            json!([{"group": "scan", "outcome": "acked", "result": "clean"}, {"group": "b", "outcome": "parked"}]);
        let mut stored =
            json!({"id": "3-0-19", "name": "a.pdf", "size": 10, "receipt": {"ack": "handled", "handled": handled}});
        assert_eq!(summary(&stored, true), ["uploaded a.pdf (10 B): id 3-0-19", "scan: acked: clean", "b: parked"]);
        stored["receipt"] = json!({"ack": "committed"});
        assert_eq!(summary(&stored, true), ["uploaded a.pdf (10 B): id 3-0-19; NOT handled by all groups yet"]);
        assert_eq!(summary(&stored, false), ["uploaded a.pdf (10 B): id 3-0-19"]);
    }

    #[test]
    fn a_file_that_changes_is_not_gone_on_with() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("file");
        std::fs::write(&path, "one").expect("it is written");
        let local = Local::look(&path).expect("it is there");
        std::fs::write(&path, "other").expect("it is written again");
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let refused = runtime.block_on(local.read(0, &ProgressBar::hidden())).expect_err("it is another");
        assert!(refused.message.contains("has changed"), "{}", refused.message);
        assert!(Local::look(folder.path()).is_err_and(|failure| failure.message.contains("tar")));
    }
}
