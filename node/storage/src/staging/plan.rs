//! Decides, from sizes and CRCs alone, which bytes of a snapshot a replica already has.
//!
//! Replicas can end their segments at different offsets, so files are compared in runs that start at the same offset on both sides.

use std::sync::Arc;

use crc32c::crc32c_combine;

use crate::SegmentInfo;
use crate::segment::{Extent, Segment};

/// A local segment, with its length when the transfer began.
#[derive(Clone)]
pub(super) struct KeptSegment {
    pub(super) segment: Arc<Segment>,
    pub(super) extent: Extent,
}

/// The size and CRC of consecutive bytes.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Digest {
    pub(super) bytes: u64,
    pub(super) crc: u32,
}

impl Digest {
    pub(super) fn of_file(file: &SegmentInfo) -> Digest {
        Digest { bytes: file.bytes, crc: file.crc }
    }

    pub(super) fn of_extent(extent: Extent) -> Digest {
        Digest { bytes: extent.bytes, crc: extent.crc }
    }

    /// Returns the digest of these bytes followed by `next`.
    pub(super) fn then(self, next: Digest) -> Digest {
        if self.bytes == 0 {
            return next;
        }
        let crc = crc32c_combine(self.crc, next.crc, next.bytes as usize);
        Digest { bytes: self.bytes.saturating_add(next.bytes), crc }
    }

    /// Returns the digest of the bytes after `prefix`. The inverse of `then`, because a CRC is linear.
    fn after(self, prefix: Digest) -> Digest {
        let bytes = self.bytes - prefix.bytes;
        Digest { bytes, crc: self.crc ^ prefix.then(Digest { bytes, crc: 0 }).crc }
    }
}

/// Local segments that seem to end within a file of the snapshot. The CRC of that file proves it, once its rest has arrived.
#[derive(Default)]
pub(super) struct LocalPrefix {
    pub(super) segments: Vec<KeptSegment>,
    /// The earlier files of the snapshot that these segments cover.
    pub(super) covered: Vec<SegmentInfo>,
    /// Their part of the file.
    pub(super) digest: Digest,
}

/// A file of which some or all bytes must be fetched.
pub(super) struct MissingFile {
    pub(super) info: SegmentInfo,
    pub(super) prefix: LocalPrefix,
}

impl MissingFile {
    pub(super) fn whole(info: &SegmentInfo) -> MissingFile {
        MissingFile { info: info.clone(), prefix: LocalPrefix::default() }
    }
}

/// A snapshot's files, divided into those that the replica has and those that it lacks.
#[derive(Default)]
pub(super) struct TransferPlan {
    pub(super) kept: Vec<KeptSegment>,
    pub(super) missing: Vec<MissingFile>,
}

impl TransferPlan {
    /// Both lists must be ordered by partition and base offset.
    pub(super) fn new(local: &[KeptSegment], wanted: &[SegmentInfo]) -> TransferPlan {
        let position = |file: &SegmentInfo| {
            local.binary_search_by_key(&(file.partition, file.base), |it| (it.segment.partition, it.segment.base)).ok()
        };
        let mut plan = TransferPlan::default();
        let mut runs =
            wanted.chunk_by(|one, next| one.partition == next.partition && position(next).is_none()).peekable();
        while let Some(run) = runs.next() {
            let partition = run[0].partition;
            let next = runs.peek().filter(|next| next[0].partition == partition).and_then(|next| position(&next[0]));
            let end = next.unwrap_or_else(|| local.partition_point(|it| it.segment.partition <= partition));
            let segments = &local[position(&run[0]).unwrap_or(end)..end];

            let reused = plan.reuse(segments, run, next.is_none());
            plan.missing.extend(run[reused..].iter().map(MissingFile::whole));
        }
        plan
    }

    /// Uses `segments` for the first of `files`, and returns for how many. Only a partition's last segments can be incomplete.
    fn reuse(&mut self, segments: &[KeptSegment], files: &[SegmentInfo], is_last: bool) -> usize {
        let local = segments.iter().map(|it| Digest::of_extent(it.extent)).fold(Digest::default(), Digest::then);
        let mut before = Digest::default();
        for (index, file) in files.iter().enumerate() {
            if before.bytes >= local.bytes {
                break;
            }
            let through = before.then(Digest::of_file(file));
            if through == local {
                self.kept.extend_from_slice(segments);
                return index + 1;
            }
            if through.bytes > local.bytes && is_last {
                let covered = files[..index].to_vec();
                let prefix = LocalPrefix { segments: segments.to_vec(), covered, digest: local.after(before) };
                self.missing.push(MissingFile { info: file.clone(), prefix });
                return index + 1;
            }
            before = through;
        }
        0
    }
}
