//! The files of replicas that no longer run. A fenced replica may have the only intact copy of an event, so its directory is kept,
//! and serves repairs, until its successor is complete.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use weft_cluster_base::ids::{Offset, PartitionId, RaftGroup};
use weft_host::{Disk, OpenMode};

use super::body_files::BodyFile;
use super::intact::{StoredRange, TolerantReader};
use super::segment::Segment;
use super::{Storage, meta};

impl Storage {
    /// Deletes a group's log, but keeps its segments until [`Storage::release_retired`], also across restarts.
    ///
    /// # Errors
    /// The storage is closed.
    pub async fn retire_group(&self, group: RaftGroup) -> io::Result<()> {
        if let Some(replica) = self.inner.group(group) {
            self.inner.retired.lock().insert(replica.files.dir.clone(), group);
        }
        self.inner.remove_group(group).await.map(drop)
    }

    /// Returns the groups that have retired replicas.
    pub fn retired_groups(&self) -> Vec<RaftGroup> {
        self.inner.retired.lock().values().copied().collect()
    }

    /// Schedules the files of a group's retired replicas for deletion.
    pub fn release_retired(&self, group: RaftGroup) {
        let released: Vec<_> = self.inner.retired.lock().extract_if(.., |_, of| *of == group).collect();
        released.into_iter().for_each(|(dir, _)| self.inner.discard_dir(dir));
    }

    /// Reads from the checkpointed segments of a group's fenced and retired replicas. Their logs may have diverged from the group's,
    /// so the caller must prove that the batches are the right ones.
    ///
    /// # Errors
    /// See [`super::Segments::read_intact`].
    pub async fn read_retired(
        &self,
        group: RaftGroup,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> io::Result<StoredRange> {
        let fenced = self.inner.group(group).filter(|replica| !replica.is_usable());
        let mut dirs: Vec<PathBuf> = self.inner.retired_dirs(group);
        dirs.extend(fenced.map(|replica| replica.files.dir.clone()));
        let disk = Arc::clone(&self.inner.disk);
        let work = move || {
            let mut missing_below = u64::MAX;
            for dir in dirs {
                match read_dir(&*disk, &dir, partition, from, bytes_max)? {
                    StoredRange::MissingBelow(end) => missing_below = missing_below.min(end),
                    batches => return Ok(batches),
                }
            }
            Ok(StoredRange::MissingBelow(missing_below))
        };
        self.inner.host.run_blocking(work).await
    }
}

fn read_dir(
    disk: &dyn Disk,
    dir: &Path,
    partition: PartitionId,
    from: Offset,
    bytes_max: usize,
) -> io::Result<StoredRange> {
    let files = meta::read_newest_meta(disk, dir).map(|meta| meta.files).unwrap_or_default();
    let later = files.iter().filter(|file| file.partition() == partition && from.0 < file.end);
    let Some(record) = later.min_by_key(|file| file.base) else { return Ok(StoredRange::MissingBelow(u64::MAX)) };
    if from.0 < record.base {
        return Ok(StoredRange::MissingBelow(record.base));
    }
    let bodies = record.bodies.map(|bodies| BodyFile::new(dir, partition, bodies.file, bodies.body_bytes));
    let segment = Segment::open(dir, record, bodies);
    let mut reader = TolerantReader::open(&segment, &|path| disk.open(path, OpenMode::Read))?;
    let map = reader.map();
    reader.read(&map, from.0, bytes_max)
}
