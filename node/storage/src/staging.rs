//! Receives a snapshot into files with new names, and switches to them with one journal record.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use weft_cluster_base::ids::{LogPosition, Offset, PartitionId};

use super::envelope::invalid;
use super::group::StoredReplica;
use super::meta::{self, Meta, MetaRef, Switch};
use super::segment::{Extent, Segment, scan, segment_path};
use super::space::sync_error;
use super::{Inner, SegmentInfo, is_full};
use weft_host::DiskFile;

/// A snapshot that is ready to install: its segments, the Install record's payload, and the guard that blocks
/// checkpoints.
type PreparedSnapshot<'a> = (Staging, (Vec<Arc<Segment>>, Switch), tokio::sync::MutexGuard<'a, ()>);

/// Received files are read back in pieces of this size.
const CHECK_BYTES: usize = 1 << 20;

/// A snapshot that is being received. If it is dropped before `commit`, its files are scheduled for deletion.
pub struct Staging {
    /// The files that must be received in full, by partition and base offset.
    pub missing: Vec<SegmentInfo>,
    inner: Arc<Inner>,
    group: Arc<StoredReplica>,
    kept: Vec<Arc<Segment>>,
    number: u64,
    /// The files that have been created.
    begun: BTreeMap<(PartitionId, Offset), PathBuf>,
    /// The files that were verified since their last write.
    checked: BTreeSet<(PartitionId, Offset)>,
    committed: bool,
}

impl Staging {
    pub(super) fn start(inner: &Arc<Inner>, group: &Arc<StoredReplica>, wanted: &[SegmentInfo]) -> Staging {
        let mut missing = Vec::new();
        let mut kept = Vec::new();
        for info in wanted {
            let same = |segment: &Arc<Segment>| {
                let written = segment.written();
                (written.bytes, written.crc) == (info.bytes, info.crc)
            };
            match group.files.find(info).filter(same) {
                Some(segment) => kept.push(segment),
                None => missing.push(info.clone()),
            }
        }
        missing.sort_by_key(|info| (info.partition, info.base));
        Staging {
            missing,
            inner: Arc::clone(inner),
            group: Arc::clone(group),
            kept,
            number: inner.meta_number(),
            begun: BTreeMap::new(),
            checked: BTreeSet::new(),
            committed: false,
        }
    }

    /// Writes a part of a missing file.
    ///
    /// # Errors
    /// `InvalidInput` if the file is not in `missing` or the data extends past its end, or a disk error.
    pub async fn write(&mut self, file: &SegmentInfo, at: u64, data: Bytes) -> io::Result<()> {
        let key = (file.partition, file.base);
        let found = self.missing.binary_search_by_key(&key, |info| (info.partition, info.base));
        if !found.is_ok_and(|index| self.missing[index] == *file) || at.saturating_add(data.len() as u64) > file.bytes {
            let message = format!("{} bytes at {at} are not part of a missing file", data.len());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        let path = segment_path(&self.group.files.dir, file.partition, file.base, self.number);
        // Record the file before creating it, so that it is deleted even if this future is dropped.
        let is_new = self.begun.insert(key, path.clone()).is_none();
        self.checked.remove(&key);
        self.inner.metrics.fetched_bytes.inc_by(data.len() as u64);
        let files = Arc::clone(&self.group.files.files);
        let write = move || {
            let file = if is_new { files.create(&path) } else { files.open(&path) };
            file?.write_at(&data, at)
        };
        self.inner.host.run_blocking(write).await
    }

    /// Verifies, ahead of `commit`, that a missing file was received intact.
    ///
    /// # Errors
    /// `InvalidData` if the file is incomplete or corrupt. It can then be written again.
    pub async fn check(&mut self, file: &SegmentInfo) -> io::Result<()> {
        let path = segment_path(&self.group.files.dir, file.partition, file.base, self.number);
        let files = Arc::clone(&self.group.files.files);
        let info = file.clone();
        self.inner.host.run_blocking(move || check(&*files.open(&path)?, &info)).await?;
        self.checked.insert((file.partition, file.base));
        Ok(())
    }

    fn received(&self, info: &SegmentInfo) -> io::Result<(&PathBuf, Arc<dyn DiskFile>)> {
        let missing = || invalid(format!("{} at offset {} was not received", info.partition, info.base));
        let path = self.begun.get(&(info.partition, info.base)).ok_or_else(missing)?;
        Ok((path, self.group.files.files.open(path)?))
    }

    fn check_file(&self, info: &SegmentInfo) -> io::Result<()> {
        let (path, file) = self.received(info)?;
        check(&*file, info).map_err(|error| invalid(format!("{}: {error}", path.display())))
    }

    /// Verifies and syncs the files, then switches the replica to them, `state` and `at` with one journal record. After
    /// a crash the replica has either the old or the new state, never a mixture. The log is purged up to `at`.
    ///
    /// # Errors
    /// `InvalidData` if a file is incomplete or does not match its CRC. The replica is then unchanged.
    pub async fn commit(self, at: LogPosition, state: Bytes) -> io::Result<()> {
        let inner = Arc::clone(&self.inner);
        let (mut this, (segments, switch), _exclusive) = self.prepare_with_retries(&inner, at, state).await?;
        let payload = postcard::to_allocvec(&switch).map_err(io::Error::other)?;
        let (done, durable) = tokio::sync::oneshot::channel();
        // From here on the files stay, and the switch happens even if this future is dropped.
        this.committed = true;
        let switched = {
            let group = Arc::clone(&this.group);
            let inner = Arc::clone(&inner);
            move |result: io::Result<()>| {
                if result.is_ok() {
                    switch_to(&group, &inner, segments, switch.meta);
                }
                drop(done.send(result));
            }
        };
        this.group.install(&inner, at, payload.into(), Box::new(switched));
        durable.await.unwrap_or_else(|_| Err(io::ErrorKind::BrokenPipe.into()))
    }

    /// Runs `prepare`, retrying for as long as the disk is full. The returned guard blocks checkpoints.
    async fn prepare_with_retries(
        mut self,
        inner: &Inner,
        at: LogPosition,
        state: Bytes,
    ) -> io::Result<PreparedSnapshot<'_>> {
        loop {
            let exclusive = inner.checkpoint_lock.lock().await;
            let state = state.clone();
            let (this, prepared) = inner
                .host
                .run_blocking(move || {
                    let prepared = self.prepare(at, state);
                    (self, prepared)
                })
                .await;
            match prepared {
                Err(error) if is_full(&error) => drop(exclusive),
                prepared => return Ok((this, prepared?, exclusive)),
            }
            inner.wait_for_space().await?;
            self = this;
        }
    }

    fn prepare(&self, at: LogPosition, state: Bytes) -> io::Result<(Vec<Arc<Segment>>, Switch)> {
        let files = &self.group.files;
        let mut segments = self.kept.clone();
        let mut dirs = BTreeSet::new();
        for info in &self.missing {
            if !self.checked.contains(&(info.partition, info.base)) {
                self.check_file(info)?;
            }
            let (path, file) = self.received(info)?;
            let mut end = info.base;
            let read = |bytes, at| file.read_exact_at(bytes, at);
            scan(read, path, 0..info.bytes, |header, _| end = Offset(header.base_offset + u64::from(header.count)))?;
            file.sync_data().map_err(sync_error(path))?;
            dirs.extend(path.ancestors().skip(1).take(4));
            let extent = Extent { bytes: info.bytes, crc: info.crc, end };
            segments.push(Segment::new(&files.dir, info.partition, info.base, self.number, extent));
        }
        // In reverse, each directory is synced before its parent.
        dirs.into_iter().rev().try_for_each(|dir| files.files.disk.sync_dir(dir))?;
        files.sync()?;
        files.files.disk.create_dir_all(&files.dir)?;
        let meta = Meta {
            group: self.group.id.0,
            replica: self.group.replica,
            term: at.term,
            index: at.index,
            files: segments.iter().map(|segment| segment.record(segment.written())).collect(),
            state: state.into(),
        };
        let meta = meta::write_meta(&*files.files.disk, &files.dir, self.number, &meta)?;
        for dir in files.dir.ancestors().skip(1).take(2) {
            files.files.disk.sync_dir(dir)?;
        }
        Ok((segments, Switch { meta }))
    }
}

/// Switches the replica's segments and checkpoint to the snapshot, once the Install record is durable.
fn switch_to(group: &StoredReplica, inner: &Inner, segments: Vec<Arc<Segment>>, meta: MetaRef) {
    group.files.switch(segments);
    if let Some(old) = group.log.lock().checkpoint.replace(meta) {
        let path = meta::meta_path(&group.files.dir, old.number);
        let mut counts = inner.checkpoints.lock();
        let number = counts.number;
        counts.meta_garbage.push((path, number));
    }
}

fn check(file: &dyn DiskFile, info: &SegmentInfo) -> io::Result<()> {
    if file.len()? != info.bytes {
        return Err(invalid(format!("{} of {} bytes were received", file.len()?, info.bytes)));
    }
    let mut at = 0;
    let mut crc = 0;
    while at < info.bytes {
        let piece = file.read_exact_at((info.bytes - at).min(CHECK_BYTES as u64) as usize, at)?;
        crc = crc32c::crc32c_append(crc, &piece);
        at += piece.len() as u64;
    }
    if crc != info.crc {
        return Err(invalid("the received data does not match the announced CRC".to_owned()));
    }
    Ok(())
}

impl Drop for Staging {
    fn drop(&mut self) {
        if !self.committed {
            std::mem::take(&mut self.begun).into_values().for_each(|path| self.group.files.files.discard(path));
        }
    }
}
