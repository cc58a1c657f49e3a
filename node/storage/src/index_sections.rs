//! The framing that index files and key files share: a series of checked envelopes.
//!
//! These files are derived from their segment, so they are never synced, and one that fails a check is built again.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use weft_host::{Disk, DiskFile, OpenMode};

use super::envelope::{self, HEADER_BYTES, Magic, invalid, u64_at};
use super::is_full;

const VERSION: u32 = 1;

pub(super) fn index_path(segment: &Path) -> PathBuf {
    segment.with_extension("idx")
}

pub(super) fn keys_path(segment: &Path) -> PathBuf {
    segment.with_extension("keys")
}

/// Returns the files that are derived from the file at `path`. Only a segment has any.
pub(super) fn derived_paths(path: &Path) -> impl Iterator<Item = PathBuf> {
    let is_segment = path.extension().is_some_and(|extension| extension == "seg");
    is_segment.then(|| [index_path(path), keys_path(path)]).into_iter().flatten()
}

pub(super) fn seal_section(magic: &Magic, content: &impl Serialize) -> io::Result<Vec<u8>> {
    envelope::seal(magic, VERSION, content)
}

/// Reads the sections of a file in order.
pub(super) struct SectionReader {
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    bytes: u64,
    /// The position of the next section.
    pub(super) at: u64,
}

impl SectionReader {
    pub(super) fn open(disk: &dyn Disk, path: PathBuf) -> io::Result<SectionReader> {
        let file = disk.open(&path, OpenMode::Read)?;
        Ok(SectionReader { bytes: file.len()?, path, file, at: 0 })
    }

    pub(super) fn read<T: DeserializeOwned>(&mut self, magic: &Magic) -> io::Result<T> {
        let header = self.take(HEADER_BYTES as u64)?;
        let content = self.take(u64_at(&header, 16))?;
        envelope::unseal(&self.path, magic, VERSION, &[header, content].concat())
    }

    fn take(&mut self, bytes: u64) -> io::Result<bytes::Bytes> {
        if bytes > self.bytes.saturating_sub(self.at) {
            return Err(invalid(format!("{} is truncated", self.path.display())));
        }
        let data = self.file.read_exact_at(bytes as usize, self.at)?;
        self.at += bytes;
        Ok(data)
    }
}

/// The error for an intact file that describes other data.
pub(super) fn stale() -> io::Error {
    invalid("it does not match its segment".to_owned())
}

/// Deletes a file that cannot be used because of `error`. Returns the error instead if a retry can succeed.
pub(super) fn discard(disk: &dyn Disk, path: &Path, error: io::Error) -> io::Result<()> {
    if is_full(&error) {
        return Err(error);
    }
    if disk.remove(path).is_ok() {
        tracing::warn!(path = %path.display(), %error, "an index file cannot be used; it is built again from its segment");
    }
    Ok(())
}
