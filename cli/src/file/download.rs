//! `weft file download`: behind a failure from where it was on.

use std::path::{Path, PathBuf};

use futures::TryStreamExt;
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use indicatif::ProgressBar;
use serde_json::json;
use sha2::{Digest, Sha256};
use tokio::io::AsyncWriteExt;
use tonic::body::Body;

use super::nodes::{Nodes, encoded, refusal, unwritable};
use super::{progress, size, text};
use crate::encode;
use crate::failure::Failure;
use crate::output::Output;
use crate::server::Target;

pub(super) async fn run(id: &str, out: Option<&Path>, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let mut nodes = Nodes::of(target).await?;
    let shown = nodes.show(id).await?;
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
    let place = Place::of(out, &name, &id)?;
    let progress = progress(output.json, Some(bytes));
    let mut taken = Download { to: place.open(output).await?, hash: Sha256::new(), bytes: 0 };
    let fetched = fetch(&mut nodes, &id, bytes, &mut taken, &progress).await;
    progress.finish_and_clear();
    let whole = fetched.and_then(|()| {
        let came = encode::hex(&taken.hash.finalize());
        let wrong = || Failure::failed(format!("file {id} is corrupt: its SHA-256 is {came}, expected {sha256}"));
        if came == sha256 { Ok(()) } else { Err(wrong()) }
    });
    if let Err(failure) = whole {
        place.give_up();
        return Err(failure);
    }
    place.keep()?;
    let Place::File { path, .. } = &place else { return Ok(()) };
    let shown = json!({"id": id, "name": name, "path": path.display().to_string(), "size": bytes, "sha256": sha256});
    output.say(&shown, format_args!("saved {} ({})", path.display(), size(bytes)))
}

/// Where a file goes.
enum Place {
    Stdout,
    /// `part`: where it is until it is whole.
    File {
        path: PathBuf,
        part: PathBuf,
    },
}

impl Place {
    fn of(out: Option<&Path>, name: &str, id: &str) -> Result<Place, Failure> {
        if out == Some(Path::new("-")) {
            return Ok(Place::Stdout);
        }
        // A name that leads elsewhere is none.
        let own = Path::new(name).file_name().unwrap_or(id.as_ref());
        let path = match out {
            None if Path::new(own).exists() => {
                let message = format!("{} already exists; choose a path with --out", own.display());
                return Err(Failure::failed(message));
            }
            None => PathBuf::from(own),
            Some(folder) if folder.is_dir() => folder.join(own),
            Some(path) => path.to_owned(),
        };
        // A device or a pipe is written to, not replaced.
        let is_file = path.is_file() || !path.exists();
        let mut part = path.clone().into_os_string();
        if is_file {
            part.push(".part");
        }
        Ok(Place::File { path, part: part.into() })
    }

    async fn open<'a>(&self, output: &'a mut Output) -> Result<Destination<'a>, Failure> {
        let Place::File { part, .. } = self else { return Ok(Destination::Stdout(output)) };
        let file = tokio::fs::File::create(part).await;
        Ok(Destination::File(file.map_err(|error| Failure::from(error).context(&part.display().to_string()))?))
    }

    /// The file is whole.
    fn keep(&self) -> Result<(), Failure> {
        match self {
            Place::File { path, part } if path != part => Ok(std::fs::rename(part, path)?),
            _ => Ok(()),
        }
    }

    /// Nobody shall take a part for the file.
    fn give_up(&self) {
        if let Place::File { path, part } = self
            && path != part
        {
            // The failure that led here is told; this one would say no more.
            let _ = std::fs::remove_file(part);
        }
    }
}

/// What has come of a file.
struct Download<'a> {
    to: Destination<'a>,
    hash: Sha256,
    bytes: u64,
}

/// An open [`Place`].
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

/// Takes a file of `size` bytes, from as many nodes as that needs.
async fn fetch(
    nodes: &mut Nodes,
    id: &str,
    size: u64,
    taken: &mut Download<'_>,
    progress: &ProgressBar,
) -> Result<(), Failure> {
    while taken.bytes < size {
        let before = taken.bytes;
        let failed = part(nodes, id, taken, progress).await.err();
        if taken.bytes > before {
            nodes.came_further();
        }
        if taken.bytes < size {
            nodes.next(failed.unwrap_or_else(|| Failure::lost("the download was interrupted"))).await?;
        }
    }
    taken.to.flush().await
}

/// Takes what one node gives of what is missing.
async fn part(nodes: &mut Nodes, id: &str, taken: &mut Download<'_>, progress: &ProgressBar) -> Result<(), Failure> {
    let request = Request::get(format!("/v1/files/{}", encoded(id)));
    let request = request.header("range", format!("bytes={}-", taken.bytes)).body(Body::empty());
    let response = nodes.ask(request.map_err(unwritable)?).await?;
    if response.status() != StatusCode::PARTIAL_CONTENT {
        return Err(refusal(response).await);
    }
    let mut parts = response.into_body().into_data_stream();
    while let Some(bytes) = parts.try_next().await.map_err(|status| Failure::lost(status.message()))? {
        taken.to.write_all(&bytes).await?;
        taken.hash.update(&bytes);
        taken.bytes += bytes.len() as u64;
        progress.set_position(taken.bytes);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_goes_where_it_is_told_to_and_nowhere_else() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = |out: &Path, name: &str| match Place::of(Some(out), name, "3-0-19").expect("a place") {
            Place::Stdout => None,
            Place::File { path, part } => Some((path, part)),
        };
        assert!(path(Path::new("-"), "a").is_none());
        let within = |name: &str| folder.path().join(name);
        assert_eq!(path(folder.path(), "../../a"), Some((within("a"), within("a.part"))));
        assert_eq!(path(folder.path(), ".."), Some((within("3-0-19"), within("3-0-19.part"))));
        assert_eq!(path(&within("b"), "a"), Some((within("b"), within("b.part"))));
        let device = PathBuf::from("/dev/null");
        assert_eq!(path(&device, "a"), Some((device.clone(), device.clone())));
        assert!(Place::of(None, "src", "3-0-19").is_err_and(|failure| failure.message.contains("--out")));
    }
}
