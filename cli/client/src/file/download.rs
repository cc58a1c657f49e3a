//! `weft file download`. After a failure, it resumes from the last byte received.

use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use futures::TryStreamExt;
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use indicatif::ProgressBar;
use serde_json::json;
use sha2::{Digest, Sha256};
use tokio::io::AsyncWriteExt;
use tonic::body::Body;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;

use super::nodes::{FailoverClient, encoded, error_response, unwritable};
use super::{progress, size, text};

pub(super) async fn run(id: &str, out: Option<&Path>, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let mut nodes = FailoverClient::of(target).await?;
    let shown = nodes.describe(id).await?;
    let file = &shown["file"];
    if file.is_null() {
        return Err(Failure::failed(format!(
            "upload {id} is not complete; see its progress with `weft file describe {id}`"
        )));
    }
    let id = text(file, "id");
    let name = text(file, "name");
    let sha256 = text(file, "sha256");
    let bytes = file["size"].as_u64().unwrap_or_default();
    let target_path = DownloadTarget::of(out, &name, &id)?;
    let progress = progress(output.json, Some(bytes));
    let mut download = Download { to: target_path.open(output).await?, hash: Sha256::new(), bytes: 0 };
    let fetched = fetch(&mut nodes, &id, bytes, &mut download, &progress).await;
    progress.finish_and_clear();
    let whole = fetched.and_then(|()| {
        let actual = HEXLOWER.encode(&download.hash.finalize());
        let corrupt = || Failure::failed(format!("file {id} is corrupt: its SHA-256 is {actual}, expected {sha256}"));
        if actual == sha256 { Ok(()) } else { Err(corrupt()) }
    });
    if let Err(failure) = whole {
        target_path.discard();
        return Err(failure);
    }
    target_path.commit()?;
    let DownloadTarget::File { path, .. } = &target_path else { return Ok(()) };
    let shown = json!({"id": id, "name": name, "path": path.display().to_string(), "size": bytes, "sha256": sha256});
    output.print_result(&shown, format_args!("saved {} ({})", path.display(), size(bytes)))
}

/// The destination of a download.
enum DownloadTarget {
    Stdout,
    /// The data is written to `part`, and renamed to `path` once it is complete.
    File {
        path: PathBuf,
        part: PathBuf,
    },
}

impl DownloadTarget {
    fn of(out: Option<&Path>, name: &str, id: &str) -> Result<DownloadTarget, Failure> {
        if out == Some(Path::new("-")) {
            return Ok(DownloadTarget::Stdout);
        }
        // Use only the last component of the name, so that it cannot point outside the target directory.
        let own = Path::new(name).file_name().unwrap_or(id.as_ref());
        let path = match out {
            None if Path::new(own).exists() => {
                let message = format!("{} already exists; choose a path with --out", own.display());
                return Err(Failure::failed(message));
            }
            None => PathBuf::from(own),
            Some(directory) if directory.is_dir() => directory.join(own),
            Some(path) => path.to_owned(),
        };
        // A device or a pipe is written to, not replaced.
        let is_file = path.is_file() || !path.exists();
        let mut part = path.clone().into_os_string();
        if is_file {
            part.push(".part");
        }
        Ok(DownloadTarget::File { path, part: part.into() })
    }

    async fn open<'a>(&self, output: &'a mut Output) -> Result<Destination<'a>, Failure> {
        let DownloadTarget::File { part, .. } = self else { return Ok(Destination::Stdout(output)) };
        let file = tokio::fs::File::create(part).await;
        Ok(Destination::File(file.map_err(|error| Failure::from(error).context(&part.display().to_string()))?))
    }

    /// Moves the complete file to its final path.
    fn commit(&self) -> Result<(), Failure> {
        match self {
            DownloadTarget::File { path, part } if path != part => Ok(std::fs::rename(part, path)?),
            _ => Ok(()),
        }
    }

    /// Deletes the partial file, so that it is not mistaken for the complete one.
    fn discard(&self) {
        if let DownloadTarget::File { path, part } = self
            && path != part
        {
            // The failure that caused this is reported, and an error here would add nothing.
            let _ = std::fs::remove_file(part);
        }
    }
}

/// The progress of a download: its destination, and the hash and count of the bytes received.
struct Download<'a> {
    to: Destination<'a>,
    hash: Sha256,
    bytes: u64,
}

/// An open [`DownloadTarget`].
enum Destination<'a> {
    Stdout(&'a mut Output),
    File(tokio::fs::File),
}

impl Destination<'_> {
    async fn write_all(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        match self {
            Destination::Stdout(output) => output.payload(bytes),
            Destination::File(file) => Ok(file.write_all(bytes).await?),
        }
    }

    async fn flush(&mut self) -> Result<(), Failure> {
        match self {
            Destination::Stdout(output) => output.flush(),
            Destination::File(file) => Ok(file.flush().await?),
        }
    }
}

/// Downloads a file of `size` bytes, and resumes on the next node after each failure.
async fn fetch(
    nodes: &mut FailoverClient,
    id: &str,
    size: u64,
    download: &mut Download<'_>,
    progress: &ProgressBar,
) -> Result<(), Failure> {
    while download.bytes < size {
        let before = download.bytes;
        let failed = part(nodes, id, download, progress).await.err();
        if download.bytes > before {
            nodes.record_progress();
        }
        if download.bytes < size {
            nodes.fail_over(failed.unwrap_or_else(|| Failure::lost("the download was interrupted"))).await?;
        }
    }
    download.to.flush().await
}

/// Downloads as much of the remainder as the current node delivers.
async fn part(
    nodes: &mut FailoverClient,
    id: &str,
    download: &mut Download<'_>,
    progress: &ProgressBar,
) -> Result<(), Failure> {
    let request = Request::get(format!("/v1/files/{}", encoded(id)));
    let request = request.header("range", format!("bytes={}-", download.bytes)).body(Body::empty());
    let response = nodes.send(request.map_err(unwritable)?).await?;
    if response.status() != StatusCode::PARTIAL_CONTENT {
        return Err(error_response(response).await);
    }
    let mut parts = response.into_body().into_data_stream();
    while let Some(bytes) = parts.try_next().await.map_err(|status| Failure::lost(status.message()))? {
        download.to.write_all(&bytes).await?;
        download.hash.update(&bytes);
        download.bytes += bytes.len() as u64;
        progress.set_position(download.bytes);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_name_cannot_escape_target_directory() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = |out: &Path, name: &str| match DownloadTarget::of(Some(out), name, "3-0-19").expect("a target") {
            DownloadTarget::Stdout => None,
            DownloadTarget::File { path, part } => Some((path, part)),
        };
        assert!(path(Path::new("-"), "a").is_none());
        let within = |name: &str| directory.path().join(name);
        assert_eq!(path(directory.path(), "../../a"), Some((within("a"), within("a.part"))));
        assert_eq!(path(directory.path(), ".."), Some((within("3-0-19"), within("3-0-19.part"))));
        assert_eq!(path(&within("b"), "a"), Some((within("b"), within("b.part"))));
        let device = PathBuf::from("/dev/null");
        assert_eq!(path(&device, "a"), Some((device.clone(), device.clone())));
        assert!(DownloadTarget::of(None, "src", "3-0-19").is_err_and(|failure| failure.message.contains("--out")));
    }
}
