//! Split entries: log entries whose large batch bodies are in body files instead of the journal.
//!
//! The payload of a `SplitEntry` record is a table of the removed bodies, followed by the rest of the entry:
//!
//! ```text
//! table  count u32 | per body: at u32 | bytes u32 | crc u32 | topic u32 | partition u32 | file u64 | position u64
//! ```

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::{Buf, BufMut, Bytes};
use weft_cluster_base::ids::{PartitionId, TopicId};

use super::body_files::BodyFile;
use super::envelope::invalid;
use super::files::Files;
use weft_host::DiskFile;

const COUNT_BYTES: usize = 4;
const ROW_BYTES: usize = 36;

/// A body's position in a body file.
pub(super) struct Placement {
    pub(super) file: Arc<BodyFile>,
    pub(super) position: u64,
}

/// The body of one large batch in a log entry.
pub(super) struct LargeBody {
    pub(super) partition: PartitionId,
    /// The body's position in the entry.
    at: u32,
    bytes: u32,
    crc: u32,
    /// Set once the body is synced in a body file, or to `None` once it is certain to stay in the journal.
    pub(super) placement: OnceLock<Option<Placement>>,
    /// Whether a stored batch uses this body.
    is_applied: AtomicBool,
}

/// A row of the table, which describes one body on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BodyRow {
    pub(super) at: u32,
    pub(super) bytes: u32,
    pub(super) crc: u32,
    pub(super) partition: PartitionId,
    pub(super) file: u64,
    pub(super) position: u64,
}

/// The large bodies of one log entry, in the order of their positions.
pub(super) struct EntryBodies(pub(super) Vec<Arc<LargeBody>>);

impl LargeBody {
    fn new(partition: PartitionId, at: u32, bytes: u32, crc: u32) -> LargeBody {
        LargeBody { partition, at, bytes, crc, placement: OnceLock::new(), is_applied: AtomicBool::new(false) }
    }

    /// Restores a body that recovery found in `file`.
    pub(super) fn restore(row: &BodyRow, file: Arc<BodyFile>) -> Arc<LargeBody> {
        let placement = OnceLock::from(Some(Placement { file, position: row.position }));
        Arc::new(LargeBody { placement, ..LargeBody::new(row.partition, row.at, row.bytes, row.crc) })
    }

    pub(super) fn range(&self) -> Range<usize> {
        self.at as usize..self.at as usize + self.bytes as usize
    }

    fn key(&self) -> (PartitionId, u32, u32) {
        (self.partition, self.bytes, self.crc)
    }

    fn row(&self) -> Option<(BodyRow, &BodyFile)> {
        let Placement { file, position } = self.placement.get()?.as_ref()?;
        let LargeBody { partition, at, bytes, crc, .. } = *self;
        Some((BodyRow { at, bytes, crc, partition, file: file.id, position: *position }, file))
    }
}

impl EntryBodies {
    /// Describes `bodies`, which are slices of `entry` in ascending order. Returns `None` if the entry must stay whole.
    pub(super) fn locate(entry: &Bytes, bodies: &[(PartitionId, Bytes)]) -> Option<EntryBodies> {
        let mut located: Vec<Arc<LargeBody>> = Vec::with_capacity(bodies.len());
        for (partition, slice) in bodies {
            let at = slice.as_ptr().addr().checked_sub(entry.as_ptr().addr())?;
            let previous_end = located.last().map_or(0, |previous| previous.range().end);
            if at < previous_end || at + slice.len() > entry.len() {
                return None;
            }
            let body = LargeBody::new(*partition, at as u32, slice.len() as u32, crc32c::crc32c(slice));
            // `take` tells bodies apart by their CRCs, which a publisher can make collide.
            if located.iter().any(|other| other.key() == body.key() && entry[other.range()] != slice[..]) {
                return None;
            }
            located.push(Arc::new(body));
        }
        (!located.is_empty()).then_some(EntryBodies(located))
    }

    /// Returns the body of a batch that is being stored, unless another batch already uses it.
    pub(super) fn take(&self, partition: PartitionId, bytes: u32, crc: u32) -> Option<Arc<LargeBody>> {
        let mut equal = self.0.iter().filter(|body| body.key() == (partition, bytes, crc));
        equal.find(|body| !body.is_applied.swap(true, Ordering::Relaxed)).cloned()
    }

    fn rows(&self) -> impl Iterator<Item = (BodyRow, &BodyFile)> {
        self.0.iter().filter_map(|body| body.row())
    }

    /// Whether `is_wanted` accepts the partition and ID of one of the entry's body files.
    pub(super) fn uses(&self, is_wanted: impl Fn(&(PartitionId, u64)) -> bool) -> bool {
        self.rows().any(|(row, _)| is_wanted(&(row.partition, row.file)))
    }

    /// Returns the record's payload for `entry`, or `None` if no body is in a body file.
    pub(super) fn split(&self, entry: &[u8]) -> Option<Bytes> {
        let rows: Vec<BodyRow> = self.rows().map(|(row, _)| row).collect();
        if rows.is_empty() {
            return None;
        }
        let mut payload = Vec::with_capacity(self.record_bytes(entry.len() as u32) as usize);
        payload.put_u32_le(rows.len() as u32);
        for row in &rows {
            for word in [row.at, row.bytes, row.crc, row.partition.topic.0, row.partition.index] {
                payload.put_u32_le(word);
            }
            payload.put_u64_le(row.file);
            payload.put_u64_le(row.position);
        }
        let mut at = 0;
        for row in &rows {
            payload.extend_from_slice(&entry[at..row.at as usize]);
            at = (row.at + row.bytes) as usize;
        }
        payload.extend_from_slice(&entry[at..]);
        Some(payload.into())
    }

    /// The size of the record's payload, for an entry of `entry_bytes`.
    pub(super) fn record_bytes(&self, entry_bytes: u32) -> u32 {
        self.rows().fold(entry_bytes + COUNT_BYTES as u32, |bytes, (row, _)| bytes + ROW_BYTES as u32 - row.bytes)
    }

    /// Reads the bodies back, and restores the entry from them and the record's verified payload.
    ///
    /// # Errors
    /// `InvalidData` if a body is corrupt or missing.
    pub(super) fn join(&self, payload: &[u8], files: &Files) -> io::Result<Bytes> {
        let mut rest = &payload[COUNT_BYTES + self.rows().count() * ROW_BYTES..];
        let mut entry = Vec::with_capacity(rest.len() + self.rows().map(|(row, _)| row.bytes as usize).sum::<usize>());
        for (row, file) in self.rows() {
            let (before, after) = rest.split_at(row.at as usize - entry.len());
            entry.extend_from_slice(before);
            entry.extend_from_slice(&row.read(&file.path, |path| files.open(path))?);
            rest = after;
        }
        entry.extend_from_slice(rest);
        Ok(entry.into())
    }
}

impl BodyRow {
    /// Reads the body from the body file at `path`, and verifies it.
    ///
    /// # Errors
    /// `InvalidData` if the body is corrupt or missing.
    pub(super) fn read(
        &self,
        path: &Path,
        open: impl FnOnce(&Path) -> io::Result<Arc<dyn DiskFile>>,
    ) -> io::Result<Bytes> {
        let corrupt =
            |reason: &str| invalid(format!("{} is corrupt at byte {}: {reason}", path.display(), self.position));
        match open(path).and_then(|file| file.read_exact_at(self.bytes as usize, self.position)) {
            Ok(body) if crc32c::crc32c(&body) == self.crc => Ok(body),
            Ok(_) => Err(corrupt("the body's CRC does not match")),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(corrupt("it is truncated")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(corrupt("the file is missing")),
            Err(error) => Err(error),
        }
    }
}

/// Decodes the table of a record's payload. Returns its rows and the size of the whole entry, or `None` if the rows do
/// not fit the payload.
pub(super) fn decode_table(mut payload: &[u8]) -> Option<(Vec<BodyRow>, u32)> {
    let count = payload.try_get_u32_le().ok()? as usize;
    let (table, rest) = payload.split_at_checked(count.checked_mul(ROW_BYTES)?)?;
    let decode = |mut row: &[u8]| BodyRow {
        at: row.get_u32_le(),
        bytes: row.get_u32_le(),
        crc: row.get_u32_le(),
        partition: PartitionId { topic: TopicId(row.get_u32_le()), index: row.get_u32_le() },
        file: row.get_u64_le(),
        position: row.get_u64_le(),
    };
    let rows: Vec<BodyRow> = table.as_chunks::<ROW_BYTES>().0.iter().map(|row| decode(row)).collect();
    let entry_bytes = rows.iter().try_fold(u32::try_from(rest.len()).ok()?, |sum, row| sum.checked_add(row.bytes))?;
    let end = rows.iter().try_fold(0, |end, row| row.at.checked_add(row.bytes).filter(|_| row.at >= end))?;
    (count > 0 && end <= entry_bytes).then_some((rows, entry_bytes))
}
