//! HEAD and HEAD.copy record the journal's newest file, so that missing frames are not mistaken for the journal's end.
//!
//! The loss of any other file breaks the CRC chain. The record is overwritten in place once per journal file, after the file's first
//! frame is durable and before that frame is acknowledged. It therefore needs neither free space nor a file descriptor.
//!
//! Release 0.6 ignores the record. It keeps the recorded file until the floor has passed it, so a stale record remains true.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use weft_cluster_base::Feature;
use weft_host::{Disk, DiskFile, OpenMode};

use super::envelope::{self, Magic};
use super::space::sync_error;

const MAGIC: &Magic = b"WEFTHEAD";
const VERSION: u32 = 1;
const FILES: [&str; 2] = ["HEAD", "HEAD.copy"];

/// A durable frame in the newest journal file. The encoding has a fixed size and fits one sector, so overwriting it is atomic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Head {
    /// The frame's LSN, or 0 if the journal is empty.
    #[serde(with = "postcard::fixint::le")]
    pub(super) lsn: u64,
    /// The number of the frame's file.
    #[serde(with = "postcard::fixint::le")]
    pub(super) slot: u32,
    /// The preallocated size of that file.
    #[serde(with = "postcard::fixint::le")]
    pub(super) file_bytes: u64,
    /// See `Storage::has_lost_frames`.
    pub(super) has_lost_frames: bool,
}

/// Whether a directory at `level` must have the record. Below that, release 0.6 may have been the last to open it.
pub(super) fn is_required(level: u32) -> bool {
    level >= Feature::RecordedFiles.level()
}

/// Returns the newer of the readable copies, and adds the others to `problems`.
///
/// # Errors
/// No copy is readable, but one may be intact.
pub(super) fn read(disk: &dyn Disk, dir: &Path, level: u32, problems: &mut Vec<String>) -> io::Result<Option<Head>> {
    let mut heads: Vec<Head> = Vec::new();
    let mut failure = None;
    for path in FILES.map(|name| dir.join(name)) {
        match envelope::read_file(disk, &path).and_then(|bytes| envelope::unseal(&path, MAGIC, VERSION, &bytes)) {
            Ok(head) => heads.push(head),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if is_required(level) {
                    problems.push(format!("{} is missing", path.display()));
                }
            }
            Err(error) => {
                problems.push(error.to_string());
                if error.kind() != io::ErrorKind::InvalidData {
                    failure = Some(error);
                }
            }
        }
    }

    match (heads.into_iter().max_by_key(|head| (head.lsn, head.has_lost_frames)), failure) {
        (None, Some(error)) => Err(error),
        (head, _) => Ok(head),
    }
}

/// The open copies of the record.
pub(super) struct HeadFiles {
    disk: Arc<dyn Disk>,
    state: Mutex<HeadState>,
}

struct HeadState {
    head: Head,
    copies: Vec<(PathBuf, Arc<dyn DiskFile>)>,
}

impl HeadFiles {
    /// Replaces both copies. Durable on return.
    pub(super) fn create(disk: &Arc<dyn Disk>, dir: &Path, head: Head) -> io::Result<HeadFiles> {
        let bytes = envelope::seal(MAGIC, VERSION, &head)?;
        let mut copies = Vec::new();
        for path in FILES.map(|name| dir.join(name)) {
            let file = replace(&**disk, &path, &bytes)?;
            copies.push((path, file));
        }
        Ok(HeadFiles { disk: Arc::clone(disk), state: Mutex::new(HeadState { head, copies }) })
    }

    /// Records that the durable frame `lsn` starts a journal file. Durable on return.
    ///
    /// # Errors
    /// If `is_full` is true for the error, the call can be retried. Any other error is fatal.
    pub(super) fn advance(&self, lsn: u64, slot: u32, file_bytes: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        state.head = Head { lsn, slot, file_bytes, ..state.head };
        let bytes = envelope::seal(MAGIC, VERSION, &state.head)?;
        for (_, file) in &state.copies {
            file.write_at(&bytes, 0)?;
        }
        // All writes wait for this, so only one copy is synced. A power loss can leave the other stale, but true.
        let (path, file) = &state.copies[0];
        file.sync_data().map_err(sync_error(path))
    }

    /// Writes the copies that were deleted, replaced or changed again.
    pub(super) fn restore(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        let bytes = envelope::seal(MAGIC, VERSION, &state.head)?;
        for (path, file) in &mut state.copies {
            let is_linked = !file.is_unlinked() && self.disk.exists(path);
            let is_intact = file.len()? == bytes.len() as u64
                && file.read_exact_at(bytes.len(), 0).is_ok_and(|stored| stored == bytes);
            if !is_linked || !is_intact {
                tracing::error!(path = %path.display(), "the record of the journal's newest file is damaged; writing it again");
                *file = replace(&*self.disk, path, &bytes)?;
            }
        }
        Ok(())
    }
}

fn replace(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<Arc<dyn DiskFile>> {
    envelope::replace(disk, path, bytes)?;
    disk.open(path, OpenMode::Write)
}
