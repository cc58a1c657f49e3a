//! Receives the bytes of a snapshot that a replica lacks, one file at a time. See docs/adr/021-state-transfer.md.
//!
//! `plan` finds those bytes, `incoming` stores them, and `install` switches the replica to the result.

mod incoming;
mod install;
mod plan;

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use weft_batch::HEADER_BYTES;
use weft_cluster_base::Feature;
use weft_cluster_base::ids::{Offset, PartitionId, TopicId};
use weft_proto::internal::v1::SegmentFile;

pub(super) use incoming::ReceivedFiles;
use incoming::{FileKey, IncomingFile};
use install::PendingJoin;
use plan::{Digest, KeptSegment, MissingFile, TransferPlan};

use super::envelope::invalid;
use super::group::StoredReplica;
use super::segment::Extent;
use super::space::SpaceReservation;
use super::{Inner, SegmentInfo, Segments};

/// A snapshot that is being received. If it is dropped before `commit`, the replica's next transfer continues with its files.
pub struct Staging {
    inner: Arc<Inner>,
    group: Arc<StoredReplica>,
    kept: Vec<KeptSegment>,
    /// The first of them is the current file.
    missing: VecDeque<MissingFile>,
    received: ReceivedFiles,
    /// The received files that are proven to belong to this snapshot.
    complete: BTreeSet<FileKey>,
    joins: Vec<PendingJoin>,
    /// The current file and its size, while it is written by `write_salvaged`.
    salvaged: Option<(IncomingFile, u64)>,
    reservation: SpaceReservation,
}

impl Segments {
    /// Starts receiving a snapshot with the files `wanted`, and reserves disk space for the bytes that this replica lacks.
    ///
    /// # Errors
    /// `StorageFull` if those bytes, with all other reservations, would take free space below the watermark.
    pub async fn stage(&self, mut wanted: Vec<SegmentInfo>) -> io::Result<Staging> {
        // Files are compared by their written bytes, so buffered batches would count as missing.
        self.flush().await?;
        let group = Arc::clone(self.group.as_ref().expect("the flush has found the group"));
        let local = group.files.live().into_iter().map(|segment| KeptSegment { extent: segment.written(), segment });
        let local: Vec<KeptSegment> = local.collect();
        wanted.sort_by_key(|file| (file.partition, file.base));
        let TransferPlan { kept, missing } = TransferPlan::new(&local, &wanted);

        let mut received = std::mem::take(&mut *group.received.lock());
        let useful: BTreeSet<FileKey> =
            wanted.iter().map(|file| (file.partition, file.base)).chain(missing.iter().map(key_of)).collect();
        received.files.retain(|key, file| useful.contains(key) && !file.segment.is_damaged());
        let mut staging = Staging {
            inner: Arc::clone(&self.inner),
            group,
            kept,
            missing: missing.into(),
            received,
            complete: BTreeSet::new(),
            joins: Vec::new(),
            salvaged: None,
            reservation: SpaceReservation::new(&self.inner.space),
        };
        staging.reserve()?;
        Ok(staging)
    }
}

/// Identifies the file that holds the fetched part of `file`.
fn key_of(file: &MissingFile) -> FileKey {
    (file.info.partition, file.prefix.segments.last().map_or(file.info.base, |last| last.extent.end))
}

impl Staging {
    /// Returns the current file, to which the other methods apply, or `None` if the snapshot is complete.
    pub fn next_file(&self) -> Option<SegmentInfo> {
        self.missing.front().map(|file| file.info.clone())
    }

    /// Returns the position in the current file at which `write` continues. Drops an incomplete batch.
    pub fn resume(&mut self) -> u64 {
        let Some(current) = self.missing.front() else { return 0 };
        if let Some(file) = self.received.files.get_mut(&key_of(current)) {
            file.drop_partial();
        }
        current.prefix.digest.bytes + self.fetched(current).bytes
    }

    /// Verifies and writes the next bytes of the current file.
    ///
    /// # Errors
    /// `InvalidData` at a batch that is corrupt or does not fit; the earlier ones are kept. `StorageFull` below the watermark.
    pub async fn write(&mut self, data: Bytes) -> io::Result<()> {
        if !self.inner.space.has_space_for(data.len() as u64) {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "the disk has filled up during a snapshot transfer",
            ));
        }
        let current = self.current()?;
        let bytes_max = current.info.bytes - current.prefix.digest.bytes;
        let bytes = data.len() as u64;
        let written = self.with_file(move |file| file.write(&data, bytes_max)).await;
        // Afterwards, because a check of the free space during the write would count the bytes as written without seeing them.
        self.reservation.consume(bytes);
        written
    }

    /// Makes the current file durable, and continues with the next.
    ///
    /// # Errors
    /// `InvalidData` if it does not have the size and CRC that the snapshot specifies, or a disk error.
    pub async fn finish_file(&mut self) -> io::Result<()> {
        let current = self.current()?;
        if current.prefix.digest.then(self.fetched(current)) != Digest::of_file(&current.info) {
            return Err(invalid("the received data does not match the announced size and CRC".to_owned()));
        }
        let writes_marker = self.inner.identity.lock().level >= Feature::IncrementalTransfers.level();
        self.with_file(move |file| file.persist(writes_marker)).await?;
        self.advance();
        Ok(())
    }

    /// Discards the bytes that were received for the current file.
    pub fn restart_file(&mut self) {
        if let Some(current) = self.missing.front() {
            self.received.files.remove(&key_of(current));
        }
    }

    /// Gives up the local segments that the current file was assumed to continue, so that their offsets are fetched too. This can
    /// change the current file. Returns false if there are no such segments.
    ///
    /// # Errors
    /// See [`Segments::stage`].
    pub fn replace_prefix(&mut self) -> io::Result<bool> {
        let Some(current) = self.missing.front_mut().filter(|it| !it.prefix.segments.is_empty()) else {
            return Ok(false);
        };
        let covered = std::mem::take(&mut current.prefix).covered;
        covered.iter().rev().for_each(|file| self.missing.push_front(MissingFile::whole(file)));
        self.reserve().map(|()| true)
    }

    /// Writes the next intact batches of a file that no replica has whole. `None` stands for lost ones.
    ///
    /// # Errors
    /// A disk error.
    pub async fn write_salvaged(&mut self, batches: Option<Vec<Bytes>>) -> io::Result<()> {
        let key = key_of(self.current()?);
        let (file, at) = self.salvaged.take().unwrap_or_else(|| (self.create_file(key), 0));
        // Readers take an invalid header for damage. Without one, they would take the missing offsets for compacted.
        let batches = batches.unwrap_or_else(|| vec![Bytes::from_static(&[0; HEADER_BYTES])]);
        let end = at + batches.iter().map(|batch| batch.len() as u64).sum::<u64>();
        let file = self.inner.host.run_blocking(move || file.write_unchecked(&batches, at).map(|()| file)).await?;
        self.salvaged = Some((file, end));
        Ok(())
    }

    /// Takes the output of `write_salvaged` as a damaged segment whose offsets end at `end`, and continues with the next file.
    ///
    /// # Errors
    /// A disk error.
    pub async fn finish_salvaged(&mut self, end: Offset) -> io::Result<()> {
        let (mut file, bytes) = self.salvaged.take().ok_or(io::ErrorKind::InvalidInput)?;
        let current = self.current()?;
        let key = key_of(current);
        let extent = Extent { bytes: bytes.max(current.info.bytes), crc: current.info.crc, end };
        let file = self.inner.host.run_blocking(move || file.declare_damaged(extent).map(|()| file)).await?;
        self.received.files.insert(key, file);
        self.advance();
        Ok(())
    }

    fn current(&self) -> io::Result<&MissingFile> {
        self.missing.front().ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "no file is missing"))
    }

    fn advance(&mut self) {
        let Some(file) = self.missing.pop_front() else { return };
        let key = key_of(&file);
        self.complete.insert(key);
        if let Some(last) = file.prefix.segments.last().filter(|last| last.segment.base == file.info.base) {
            self.joins.push(PendingJoin { target: Arc::clone(&last.segment), rest: key });
        }
        self.kept.extend(file.prefix.segments);
    }

    fn fetched(&self, file: &MissingFile) -> Digest {
        self.received.files.get(&key_of(file)).map(|it| Digest::of_extent(it.segment.written())).unwrap_or_default()
    }

    fn create_file(&self, key: FileKey) -> IncomingFile {
        IncomingFile::new(&self.group.files, key, self.inner.meta_number())
    }

    /// Does blocking work on the current file. The work owns the file, so that no later transfer can use it concurrently. A disk
    /// error discards it.
    async fn with_file(
        &mut self,
        work: impl FnOnce(&mut IncomingFile) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let key = key_of(self.current()?);
        let mut file = self.received.files.remove(&key).unwrap_or_else(|| self.create_file(key));
        let (result, file) = self.inner.host.run_blocking(move || (work(&mut file), file)).await;
        if result.as_ref().err().is_none_or(|error| error.kind() == io::ErrorKind::InvalidData) {
            self.received.files.insert(key, file);
        }
        result
    }

    fn reserve(&mut self) -> io::Result<()> {
        let lacking =
            self.missing.iter().map(|it| it.info.bytes.saturating_sub(it.prefix.digest.bytes + self.fetched(it).bytes));
        let bytes = lacking.fold(0, u64::saturating_add);
        if self.reservation.resize(bytes) {
            return Ok(());
        }

        // A transfer that cannot finish must not keep the space that publishes and other transfers need.
        self.received.files.clear();
        let mut message = format!("the disk has no space for a snapshot of {bytes} bytes");
        if let Some(dir) = self.inner.retired_dirs(self.group.id).first() {
            message += &format!("; free some space, or delete the previous replica in {}", dir.display());
        }
        Err(io::Error::new(io::ErrorKind::StorageFull, message))
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if !self.received.files.is_empty() {
            std::mem::take(&mut self.received).keep_for(&self.group);
        }
    }
}

impl From<&SegmentFile> for SegmentInfo {
    fn from(file: &SegmentFile) -> SegmentInfo {
        let partition = PartitionId { topic: TopicId(file.topic), index: file.partition };
        SegmentInfo { partition, base: Offset(file.base_offset), bytes: file.bytes, crc: file.crc }
    }
}

impl From<&SegmentInfo> for SegmentFile {
    fn from(&SegmentInfo { partition, base, bytes, crc }: &SegmentInfo) -> SegmentFile {
        SegmentFile { topic: partition.topic.0, partition: partition.index, base_offset: base.0, bytes, crc }
    }
}
