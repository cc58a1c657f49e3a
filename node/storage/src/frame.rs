//! Journal frames. One group commit writes one frame.
//!
//! A frame starts on a 4 KiB boundary and is striped over 512-byte sectors. Each sector starts with a stamp: the
//! frame's LSN, with the top bit set in the first sector. On any disk that writes sectors atomically, this
//! distinguishes a torn write (stamps are missing) from corruption (all stamps are present, but a CRC is wrong).
//! Without the stamps, the layout is:
//!
//! ```text
//! header     magic u32 | ver u8 flags u8 hdr_len u16 | records u32 | rsv u32 | body_len u64 | lsn u64
//!            | prev_crc u32 | directory_crc u32 | rsv u32 | header_crc u32                       48 bytes
//! directory  per record: len u32 | crc u32 | kind u8 flags u8 rsv u16 | rsv u32 | group u64 | index u64 | term u64
//! body       the records' payloads
//! ```
//!
//! `prev_crc` is the header CRC of the previous frame, which chains the frames. The directory has its own CRC, so the
//! affected groups are still known if a payload is corrupt.

use bytes::Bytes;

use super::envelope::{u32_at, u64_at};
use super::split_entry::{self, BodyRow};

/// Frames start at multiples of this.
pub(super) const ALIGN_BYTES: usize = weft_host::BLOCK_BYTES;
/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;
pub(super) const STAMP_BYTES: usize = 8;
const STRIPE_BYTES: usize = SECTOR_BYTES - STAMP_BYTES;
const HEADER_BYTES: usize = 48;
/// Bytes of one record's directory entry.
pub(super) const RECORD_BYTES: usize = 40;
const MAGIC: u32 = 0x4a46_5457;
const VERSION: u8 = 1;
const FIRST: u64 = 1 << 63;
/// The maximum size of a frame's directory and of its body, checked before a reader allocates.
const FRAME_BYTES_MAX: u64 = 1 << 31;

/// The type of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Kind {
    /// A log entry.
    Entry = 1,
    /// A vote: term; index = the replica voted for. Flags: VOTED_FOR, VOTE_COMMITTED.
    Vote = 2,
    /// The commit position.
    Committed = 3,
    /// Removes all entries after (index, term), or all entries if the flag `SOME` is not set.
    Truncate = 4,
    /// Purges all entries up to (index, term).
    Purge = 5,
    /// Creates the group. The index is its replica ID.
    Create = 6,
    /// Deletes the group.
    Delete = 7,
    /// Has no effect. It follows the last frame of a run of writes, so that frame is not mistaken for a torn tail.
    Seal = 8,
    /// Switches the replica to a received snapshot at (index, term). The payload is a `meta::Switch`.
    Install = 9,
    /// A log entry whose large batch bodies are in body files. See `split_entry`.
    SplitEntry = 10,
}

impl Kind {
    fn of(byte: u8) -> Option<Kind> {
        use Kind::{Committed, Create, Delete, Entry, Install, Purge, Seal, SplitEntry, Truncate, Vote};
        [Entry, Vote, Committed, Truncate, Purge, Create, Delete, Seal, Install, SplitEntry]
            .into_iter()
            .find(|kind| *kind as u8 == byte)
    }
}

/// Flag of `Vote`: index is a replica.
pub(super) const VOTED_FOR: u8 = 1;
/// Flag of `Vote`: the replica is known to lead.
pub(super) const VOTE_COMMITTED: u8 = 2;
/// Flag of `Truncate`: there is a last entry.
pub(super) const SOME: u8 = 1;

/// A record's directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) kind: Kind,
    pub(super) flags: u8,
    pub(super) group: u64,
    pub(super) index: u64,
    pub(super) term: u64,
    /// The payload's length.
    pub(super) bytes: u32,
    /// The payload's CRC-32C.
    pub(super) crc: u32,
}

/// Where a payload is in the journal.
#[derive(Clone, Debug)]
pub(super) struct JournalPosition {
    /// The journal file.
    pub(super) slot: u32,
    /// The frame's position in the file.
    pub(super) frame: u64,
    /// The payload's position in the frame, not counting stamps.
    pub(super) at: u32,
    /// The frame's LSN.
    pub(super) lsn: u64,
}

/// Bytes on disk of a frame with `records` records and `payload` bytes of payload.
pub(super) fn frame_bytes(records: usize, payload: usize) -> u64 {
    let sectors = (HEADER_BYTES + records * RECORD_BYTES + payload).div_ceil(STRIPE_BYTES);
    (sectors * SECTOR_BYTES).next_multiple_of(ALIGN_BYTES) as u64
}

/// Builds frames in a reusable buffer.
#[derive(Default)]
pub(super) struct Encoder {
    out: Vec<u8>,
    directory: Vec<u8>,
}

impl Encoder {
    /// Encodes a frame; returns its bytes and its header CRC, the next frame's `prev_crc`.
    pub(super) fn encode<'a, I: Iterator<Item = &'a (Record, Bytes)>>(
        &mut self,
        lsn: u64,
        prev_crc: u32,
        count: usize,
        records: impl Fn() -> I,
    ) -> (&[u8], u32) {
        self.directory.clear();
        let mut body_bytes = 0u64;
        for (record, payload) in records() {
            assert_eq!(record.bytes as usize, payload.len(), "payload length must match its record");
            let out = &mut self.directory;
            out.extend_from_slice(&record.bytes.to_le_bytes());
            out.extend_from_slice(&record.crc.to_le_bytes());
            out.extend_from_slice(&[record.kind as u8, record.flags, 0, 0, 0, 0, 0, 0]);
            for word in [record.group, record.index, record.term] {
                out.extend_from_slice(&word.to_le_bytes());
            }
            body_bytes += payload.len() as u64;
        }
        let mut header = [0u8; HEADER_BYTES];
        header[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        header[4] = VERSION;
        header[6..8].copy_from_slice(&(HEADER_BYTES as u16).to_le_bytes());
        header[8..12].copy_from_slice(&(count as u32).to_le_bytes());
        header[16..24].copy_from_slice(&body_bytes.to_le_bytes());
        header[24..32].copy_from_slice(&lsn.to_le_bytes());
        header[32..36].copy_from_slice(&prev_crc.to_le_bytes());
        header[36..40].copy_from_slice(&crc32c::crc32c(&self.directory).to_le_bytes());
        let crc = crc32c::crc32c(&header[..44]);
        header[44..48].copy_from_slice(&crc.to_le_bytes());

        let bytes = frame_bytes(count, body_bytes as usize) as usize;
        // The bytes before the frame are never written, so the previous ones can stay there.
        self.out.truncate(ALIGN_BYTES);
        self.out.reserve(bytes + ALIGN_BYTES - self.out.len());
        // Align the frame in memory too, so that direct I/O can write it without a copy.
        let start = self.out.as_ptr().addr().wrapping_neg() % ALIGN_BYTES;
        self.out.resize(start, 0);
        stripe(&mut self.out, start, lsn, &header);
        stripe(&mut self.out, start, lsn, &self.directory);
        for (_, payload) in records() {
            stripe(&mut self.out, start, lsn, payload);
        }
        self.out.resize(start + (self.out.len() - start).next_multiple_of(ALIGN_BYTES), 0);
        (&self.out[start..], crc)
    }
}

/// Appends `data` to the frame that begins at `start`, with a stamp at the start of each sector.
fn stripe(out: &mut Vec<u8>, start: usize, lsn: u64, mut data: &[u8]) {
    while !data.is_empty() {
        if (out.len() - start).is_multiple_of(SECTOR_BYTES) {
            let stamp = if out.len() == start { lsn | FIRST } else { lsn };
            out.extend_from_slice(&stamp.to_le_bytes());
        }
        let sector_left = SECTOR_BYTES - (out.len() - start) % SECTOR_BYTES;
        let (now, later) = data.split_at(sector_left.min(data.len()));
        out.extend_from_slice(now);
        data = later;
    }
}

/// Returns the sectors that hold the `bytes` bytes at position `at` of a frame, as (offset in the frame, length).
pub(super) fn span(at: u32, bytes: u32) -> (u64, usize) {
    let first = at as usize / STRIPE_BYTES;
    let last = (at as usize + (bytes as usize).max(1) - 1) / STRIPE_BYTES;
    ((first * SECTOR_BYTES) as u64, (last - first + 1) * SECTOR_BYTES)
}

/// Extracts `bytes` bytes from the sectors that `span` selected. Returns `None` if a stamp is missing.
pub(super) fn unstripe(sectors: &[u8], lsn: u64, at: u32, bytes: u32) -> Option<Bytes> {
    let mut skip = at as usize % STRIPE_BYTES;
    let mut out = Vec::with_capacity(bytes as usize);
    for sector in sectors.chunks(SECTOR_BYTES) {
        if sector.len() < STAMP_BYTES || u64_at(sector, 0) & !FIRST != lsn {
            return None;
        }
        let from = sector.len().min(STAMP_BYTES + skip);
        let count = (sector.len() - from).min(bytes as usize - out.len());
        out.extend_from_slice(&sector[from..from + count]);
        skip = 0;
    }
    (out.len() == bytes as usize).then(|| out.into())
}

/// A frame read back.
pub(super) struct Frame {
    pub(super) lsn: u64,
    pub(super) prev_crc: u32,
    pub(super) crc: u32,
    /// The frame's position in its file. `bytes` is its size on disk.
    pub(super) start: u64,
    pub(super) bytes: u64,
    /// Each record, with the position of its payload in the frame.
    pub(super) records: Vec<(Record, u32)>,
    /// The decoded payloads, each with its index in `records`. Those of whole entries are omitted.
    pub(super) payloads: Vec<(usize, RecordPayload)>,
}

/// The part of a record's payload that recovery needs.
pub(super) enum RecordPayload {
    Bytes(Bytes),
    /// The table of a `SplitEntry` and the size of the whole entry. Without the rest of the payload, a scan holds little memory.
    Table(Vec<BodyRow>, u32),
}

/// The result of decoding a frame at one position of a journal file.
pub(super) enum DecodeOutcome {
    /// A complete, verified frame.
    Complete(Frame),
    /// A frame whose write did not finish: the header is valid, but later sectors are missing.
    Torn {
        /// LSN of the first sector.
        lsn: u64,
        /// The frame's records, if its directory is intact. A lost sector looks like one that was never written.
        remains: Option<Frame>,
    },
    /// A frame that fails verification for a reason other than missing sectors.
    Corrupt {
        /// The frame's LSN.
        lsn: u64,
        /// The groups whose payloads are damaged, if the frame's directory is intact.
        groups: Option<Vec<u64>>,
        /// The frame's size on disk, if its header is intact.
        bytes: Option<u64>,
        /// The frame's records, if its directory is intact.
        remains: Option<Frame>,
    },
    /// No frame starts at this position.
    Nothing,
}

/// Returns the LSN in the stamp at the start of a sector, which is 0 if the sector was never written.
pub(super) fn stamped_lsn(sector: &[u8]) -> u64 {
    u64_at(sector, 0) & !FIRST
}

/// Reads the frame at `start` of a journal file's bytes.
pub(super) fn decode(file: &[u8], start: u64) -> DecodeOutcome {
    let Some(rest) = file.get(start as usize..).filter(|rest| rest.len() >= SECTOR_BYTES) else {
        return DecodeOutcome::Nothing;
    };
    let stamp = u64_at(rest, 0);
    let lsn = stamp & !FIRST;
    if stamp & FIRST == 0 || lsn == 0 {
        return DecodeOutcome::Nothing;
    }
    let header = &rest[STAMP_BYTES..STAMP_BYTES + HEADER_BYTES];
    let crc = crc32c::crc32c(&header[..44]);
    if u32_at(header, 44) != crc || u32_at(header, 0) != MAGIC {
        return DecodeOutcome::Corrupt { lsn, groups: None, bytes: None, remains: None };
    }
    // Unlike the stamp, the header's LSN has a checksum.
    if u64_at(header, 24) != lsn {
        return DecodeOutcome::Corrupt { lsn: u64_at(header, 24), groups: None, bytes: None, remains: None };
    }
    let count = u32_at(header, 8) as usize;
    let body_bytes = u64_at(header, 16);
    let bytes = match body_bytes < FRAME_BYTES_MAX && count as u64 * (RECORD_BYTES as u64) < FRAME_BYTES_MAX {
        true => frame_bytes(count, body_bytes as usize),
        false => u64::MAX,
    };
    if header[4] != VERSION || bytes > rest.len() as u64 {
        return DecodeOutcome::Corrupt { lsn, groups: None, bytes: None, remains: None };
    }
    let total = HEADER_BYTES + count * RECORD_BYTES + body_bytes as usize;
    let sectors = &rest[..total.div_ceil(STRIPE_BYTES) * SECTOR_BYTES];
    let (whole, is_torn) = match unstripe(sectors, lsn, 0, total as u32) {
        Some(whole) => (whole, false),
        None => (without_stamps(sectors, total), true),
    };
    match (decode_records(&whole, start, bytes), is_torn) {
        (records, true) => DecodeOutcome::Torn { lsn, remains: records.map(|(frame, _)| frame) },
        (None, false) => DecodeOutcome::Corrupt { lsn, groups: None, bytes: Some(bytes), remains: None },
        (Some((frame, damaged)), false) if damaged.is_empty() => DecodeOutcome::Complete(frame),
        (Some((frame, damaged)), false) => {
            DecodeOutcome::Corrupt { lsn, groups: Some(damaged), bytes: Some(bytes), remains: Some(frame) }
        }
    }
}

/// Returns the first `bytes` bytes of a frame, whatever its sectors' stamps are.
fn without_stamps(sectors: &[u8], bytes: usize) -> Bytes {
    let stripes: Vec<&[u8]> = sectors.chunks(SECTOR_BYTES).map(|sector| &sector[STAMP_BYTES..]).collect();
    Bytes::from(stripes.concat()).slice(..bytes)
}

/// Decodes a frame whose header is verified, omitting damaged payloads. Also returns the groups of those.
/// Returns `None` if the directory is damaged.
fn decode_records(whole: &Bytes, start: u64, bytes: u64) -> Option<(Frame, Vec<u64>)> {
    let header = &whole[..HEADER_BYTES];
    let count = u32_at(header, 8) as usize;
    let directory = &whole[HEADER_BYTES..HEADER_BYTES + count * RECORD_BYTES];
    if crc32c::crc32c(directory) != u32_at(header, 36) {
        return None;
    }
    let mut frame = Frame {
        lsn: u64_at(header, 24),
        prev_crc: u32_at(header, 32),
        crc: u32_at(header, 44),
        start,
        bytes,
        records: Vec::with_capacity(count),
        payloads: Vec::new(),
    };
    let mut at = HEADER_BYTES + count * RECORD_BYTES;
    let mut damaged = Vec::new();
    for entry in directory.as_chunks::<RECORD_BYTES>().0 {
        let length = u32_at(entry, 0);
        let crc = u32_at(entry, 4);
        let end = at + length as usize;
        let kind = Kind::of(entry[8])?;
        let is_intact = crc32c::crc32c(whole.get(at..end)?) == crc;
        let record = Record {
            kind,
            flags: entry[9],
            group: u64_at(entry, 16),
            index: u64_at(entry, 24),
            term: u64_at(entry, 32),
            bytes: length,
            crc,
        };
        if !is_intact {
            damaged.push(record.group);
        }
        let payload = match kind {
            _ if !is_intact => None,
            Kind::Entry => None,
            Kind::SplitEntry => {
                split_entry::decode_table(&whole[at..end]).map(|(rows, bytes)| RecordPayload::Table(rows, bytes))
            }
            _ => (length > 0).then(|| RecordPayload::Bytes(whole.slice(at..end))),
        };
        frame.payloads.extend(payload.map(|payload| (frame.records.len(), payload)));
        frame.records.push((record, at as u32));
        at = end;
    }
    Some((frame, damaged))
}

impl Record {
    /// A record without payload.
    pub(super) fn bare(kind: Kind, flags: u8, group: u64, index: u64, term: u64) -> (Record, Bytes) {
        (Record { kind, flags, group, index, term, bytes: 0, crc: 0 }, Bytes::new())
    }

    /// A record with a payload. Payloads are limited to u32 bytes by their writers.
    pub(super) fn with(kind: Kind, group: u64, index: u64, term: u64, payload: Bytes) -> (Record, Bytes) {
        let bytes = payload.len() as u32;
        (Record { kind, flags: 0, group, index, term, bytes, crc: crc32c::crc32c(&payload) }, payload)
    }
}

/// The position of the first payload in a frame with `records` records.
pub(super) fn payload_start(records: usize) -> u32 {
    (HEADER_BYTES + records * RECORD_BYTES) as u32
}
