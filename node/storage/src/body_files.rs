//! Body files, which hold the bodies of large batches so that they are written only once. See
//! docs/adr/027-write-once.md.
//!
//! The journal task appends a body and syncs it before it writes the log entry. The entry and, once it is applied, a
//! segment then refer to that copy. Body files are only appended to, so a reference stays valid whether its entry is
//! committed, rejected or truncated. A file is deleted when no entry and no segment refers to it.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use weft_cluster_base::ids::PartitionId;

use super::files::Files;
use super::segment::partition_dir;
use super::space::sync_error;

/// The directories between a body file and the data directory, inclusive.
const PARENT_DIRS: usize = 4;

/// An append-only file of bodies of one partition. It is kept while an `Arc` to it exists outside [`BodyFiles`].
pub(super) struct BodyFile {
    pub(super) partition: PartitionId,
    /// The LSN of the journal frame for which the file was created. LSNs are never reused.
    pub(super) id: u64,
    pub(super) path: PathBuf,
    /// The position of the next body. Only the journal task changes it.
    end: AtomicU64,
    is_claimed: AtomicBool,
}

pub(super) fn body_path(dir: &Path, partition: PartitionId, id: u64) -> PathBuf {
    partition_dir(dir, partition).join(format!("{id:020}.bodies"))
}

impl BodyFile {
    /// Describes a file of `bytes` bytes below the replica's directory `dir`.
    pub(super) fn new(dir: &Path, partition: PartitionId, id: u64, bytes: u64) -> Arc<BodyFile> {
        let path = body_path(dir, partition, id);
        Arc::new(BodyFile { partition, id, path, end: AtomicU64::new(bytes), is_claimed: AtomicBool::new(false) })
    }

    pub(super) fn bytes(&self) -> u64 {
        self.end.load(Ordering::Relaxed)
    }

    /// Reserves the file for one segment, so that retention frees both together. Returns false if it was reserved before.
    pub(super) fn claim(&self) -> bool {
        !self.is_claimed.swap(true, Ordering::Relaxed)
    }

    /// Creates the empty file. Its name is durable on return.
    pub(super) fn create(&self, files: &Files) -> io::Result<()> {
        files.create(&self.path)?;
        let mut dirs = self.path.ancestors().skip(1).take(PARENT_DIRS);
        let synced = dirs.try_for_each(|dir| files.disk.sync_dir(dir).map_err(sync_error(dir)));
        synced.inspect_err(|_| files.remove(&self.path))
    }

    /// Appends bodies and syncs them. Returns the position of the first.
    ///
    /// # Errors
    /// If `is_full` is true for the error, no durable data was changed. Any other error is fatal.
    pub(super) fn append(&self, files: &Files, bodies: &[Bytes]) -> io::Result<u64> {
        let file = files.open(&self.path)?;
        let start = self.bytes();
        let slices: Vec<_> = bodies.iter().map(|body| IoSlice::new(body)).collect();
        file.write_parts_at(&slices, start)?;
        file.sync_data().map_err(sync_error(&self.path))?;
        self.end.fetch_add(bodies.iter().map(|body| body.len() as u64).sum(), Ordering::Relaxed);
        Ok(start)
    }
}

/// The body files of one replica.
#[derive(Default)]
pub(super) struct BodyFiles(Mutex<BTreeMap<(PartitionId, u64), Arc<BodyFile>>>);

impl BodyFiles {
    pub(super) fn insert(&self, file: &Arc<BodyFile>) {
        self.0.lock().insert((file.partition, file.id), Arc::clone(file));
    }

    pub(super) fn get(&self, partition: PartitionId, id: u64) -> Option<Arc<BodyFile>> {
        self.0.lock().get(&(partition, id)).cloned()
    }

    /// Returns the partition's newest file, unless a segment has claimed it.
    pub(super) fn unclaimed(&self, partition: PartitionId) -> Option<Arc<BodyFile>> {
        let files = self.0.lock();
        let (_, newest) = files.range((partition, 0)..=(partition, u64::MAX)).next_back()?;
        (!newest.is_claimed.load(Ordering::Relaxed)).then(|| Arc::clone(newest))
    }

    /// The partition and ID of each file.
    pub(super) fn keys(&self) -> Vec<(PartitionId, u64)> {
        self.0.lock().keys().copied().collect()
    }

    /// Forgets the files that nothing refers to, and returns their paths.
    pub(super) fn take_unreferenced(&self) -> Vec<PathBuf> {
        let mut files = self.0.lock();
        files.extract_if(.., |_, file| Arc::strong_count(file) == 1).map(|(_, file)| file.path.clone()).collect()
    }
}
