//! Parses, validates and reads a packed batch.

use std::borrow::Cow;
use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use weft_proto::v1::{Compression, Event};

use crate::compact_table::{self, CompactTable};
use crate::compression::{compress, decompress};
use crate::{
    BATCH_BYTES_MAX, BatchError, ENVELOPE_BYTES, EVENT_BYTES_MAX, Envelope, HEADER_BYTES, Header, Producer, Stamp,
    TIME_BYTES_MAX,
};

/// A flag in a batch's origin codec: the topic's size limit was applied to the batch as its Kafka producer compressed it, so only
/// [`EVENT_BYTES_MAX`] limits its events. Set from feature level 7.
pub const LIMITED_COMPRESSED: u8 = 0x80;

/// A batch whose header and envelope table have been checked. Cheap to clone: the bytes are shared.
///
/// The records may be compressed. Only the methods that read them, such as `plain`, `records` and `decode`, decompress.
#[derive(Clone, Debug)]
pub struct Batch {
    header: Header,
    bytes: Bytes,
    sizes: Sizes,
}

/// Uncompressed record sizes, taken from the envelopes.
#[derive(Clone, Copy, Debug)]
struct Sizes {
    /// Total bytes of all records.
    records: usize,
    /// Bytes of the largest record.
    record_max: u32,
    /// Bytes of the table if it is compact, otherwise 0.
    compact_table: u32,
}

impl Batch {
    /// Validates the header and the envelope table in one pass. `bytes` must be exactly one batch. Neither the records
    /// nor the body CRC are checked: see [`Batch::check_body`].
    pub fn parse(bytes: Bytes) -> Result<Batch, BatchError> {
        let header = Header::read(&bytes)?;
        let sizes = check_table(&header, &bytes)?;
        Ok(Batch { header, bytes, sizes })
    }

    /// Verifies the body CRC.
    pub fn check_body(&self) -> Result<(), BatchError> {
        check_crc(&self.header, &self.bytes)
    }

    /// The header.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Events in the batch, at least 1.
    pub fn count(&self) -> u32 {
        self.header.count
    }

    /// The complete batch, as passed to [`Batch::parse`].
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Envelope table and records; shared, not copied.
    pub fn body(&self) -> Bytes {
        self.bytes.slice(HEADER_BYTES..)
    }

    /// Bytes of the whole batch without compression, at most [`BATCH_BYTES_MAX`].
    pub fn plain_len(&self) -> usize {
        HEADER_BYTES + self.header.table_bytes() + self.sizes.records
    }

    /// Returns the uncompressed batch, which is a cheap clone if it is not compressed.
    ///
    /// # Errors
    /// `BodyCrc` or `Decompress` if the compressed body is corrupt.
    pub fn plain(&self) -> Result<Batch, BatchError> {
        if self.header.compression == Compression::None {
            return Ok(self.clone());
        }
        self.check_body()?;
        let records = HEADER_BYTES + self.header.table_bytes();
        let mut bytes = BytesMut::zeroed(self.plain_len());
        bytes[HEADER_BYTES..records].copy_from_slice(&self.standard_table());
        decompress(self.header.compression, self.block(), &mut bytes[records..])?;
        let header = Header {
            len: u32::try_from(bytes.len()).expect("at most BATCH_BYTES_MAX"),
            body_crc: crc32c::crc32c(&bytes[HEADER_BYTES..]),
            compression: Compression::None,
            ..self.header
        };
        bytes[..HEADER_BYTES].copy_from_slice(&header.write());
        Ok(Batch { header, bytes: bytes.freeze(), sizes: Sizes { compact_table: 0, ..self.sizes } })
    }

    /// Whether the batch has the compact envelope table, which only nodes use.
    pub fn has_compact_table(&self) -> bool {
        self.sizes.compact_table > 0
    }

    /// The ID of the codec that a Kafka producer used, or 0 if none is recorded.
    pub fn origin_codec(&self) -> u8 {
        self.origin() & !LIMITED_COMPRESSED
    }

    fn origin(&self) -> u8 {
        self.compact_table().map_or(0, |table| table.origin())
    }

    /// Returns the batch as nodes store it from feature level 5 on, with `origin_codec` recorded. That can include
    /// [`LIMITED_COMPRESSED`].
    ///
    /// An uncompressed or corrupt batch is returned unchanged, as is one that would gain nothing.
    pub fn with_compact_table(&self, origin_codec: u8) -> Batch {
        if self.header.compression == Compression::None || self.has_compact_table() || self.check_body().is_err() {
            return self.clone();
        }
        let table = compact_table::encode(self.envelopes(), origin_codec);
        let len_max = if origin_codec == 0 { self.bytes.len() } else { self.plain_len() };
        if HEADER_BYTES + table.len() + self.block().len() >= len_max {
            return self.clone();
        }
        self.with_table(&table, Sizes { compact_table: table.len() as u32, ..self.sizes })
    }

    /// Reverses [`Batch::with_compact_table`], byte for byte.
    ///
    /// # Errors
    /// `BodyCrc` if the body is corrupt.
    pub fn with_standard_table(&self) -> Result<Batch, BatchError> {
        if !self.has_compact_table() {
            return Ok(self.clone());
        }
        self.check_body()?;
        Ok(self.with_table(&self.standard_table(), Sizes { compact_table: 0, ..self.sizes }))
    }

    fn with_table(&self, table: &[u8], sizes: Sizes) -> Batch {
        let mut bytes = [&[0; HEADER_BYTES][..], table, self.block()].concat();
        let len = u32::try_from(bytes.len()).expect("at most BATCH_BYTES_MAX");
        let header = Header { len, body_crc: crc32c::crc32c(&bytes[HEADER_BYTES..]), ..self.header };
        bytes[..HEADER_BYTES].copy_from_slice(&header.write());
        Batch { header, bytes: bytes.into(), sizes }
    }

    fn compact_table(&self) -> Option<CompactTable<'_>> {
        let read = || CompactTable::read(&self.bytes[HEADER_BYTES..], self.count()).expect("it was parsed before").0;
        self.has_compact_table().then(read)
    }

    fn standard_table(&self) -> Cow<'_, [u8]> {
        match self.has_compact_table() {
            true => self.envelopes().map(|envelope| envelope.write()).collect::<Vec<_>>().into_flattened().into(),
            false => self.bytes[HEADER_BYTES..HEADER_BYTES + self.header.table_bytes()].into(),
        }
    }

    /// The records as they are stored.
    fn block(&self) -> &[u8] {
        let table =
            if self.has_compact_table() { self.sizes.compact_table as usize } else { self.header.table_bytes() };
        &self.bytes[HEADER_BYTES + table..]
    }

    /// Bytes of the largest record.
    pub fn record_bytes_max(&self) -> u32 {
        self.sizes.record_max
    }

    /// Whether no event is larger than `event_bytes_max`. The time that a packer fills in does not count, nor do the
    /// headers of a dead letter that exceeds [`EVENT_BYTES_MAX`] only because of them. A batch with [`LIMITED_COMPRESSED`]
    /// has passed its topic's limit already.
    pub fn fits(&self, event_bytes_max: u32) -> bool {
        let max = if self.origin() & LIMITED_COMPRESSED == 0 { event_bytes_max as usize } else { EVENT_BYTES_MAX };
        let is_copy = || self.decode(0).is_ok_and(|event| crate::is_copy_of_largest(&event, max));
        self.sizes.record_max as usize <= max + TIME_BYTES_MAX
            || (max >= EVENT_BYTES_MAX && self.count() == 1 && is_copy())
    }

    /// The envelopes, in order.
    pub fn envelopes(&self) -> Envelopes<'_> {
        if self.has_compact_table() {
            return Envelopes { rows: [].iter(), compact: self.compact_table() };
        }
        let table = &self.bytes[HEADER_BYTES..HEADER_BYTES + self.header.table_bytes()];
        Envelopes { rows: table.as_chunks().0.iter(), compact: None }
    }

    /// The records (encoded `weft.v1.Event`s) with their index in the batch, in order; shared, not copied, unless they were
    /// compressed.
    ///
    /// # Errors
    /// See [`Batch::plain`].
    pub fn records(&self) -> Result<Records<'_>, BatchError> {
        let at = HEADER_BYTES + self.header.table_bytes();
        Ok(Records { bytes: self.plain()?.bytes, envelopes: self.envelopes(), index: 0, at })
    }

    /// Borrows the records, in order. Returns `None` if they are compressed.
    pub fn record_slices(&self) -> Option<impl Iterator<Item = &[u8]>> {
        let mut rest = self.block();
        let records = self.envelopes().map_while(move |envelope| rest.split_off(..envelope.len as usize));
        (self.header.compression == Compression::None).then_some(records)
    }

    /// Decodes one event. Each call walks the preceding envelopes and decompresses the batch, so use [`Batch::records`]
    /// to read several.
    ///
    /// # Errors
    /// `Event` if the record is missing or malformed. See also [`Batch::plain`].
    pub fn decode(&self, index: u32) -> Result<Event, BatchError> {
        let fail = |reason: String| BatchError::Event { index: index as usize, reason };
        let record = self.records()?.nth(index as usize);
        let (_, record) = record.ok_or_else(|| fail(format!("the batch has {}", self.count())))?;
        Event::decode(record).map_err(|error| fail(error.to_string()))
    }

    /// Extracts ranges of a stored batch's events as separate batches, so that the other events can be removed. The
    /// parts keep their offsets, times, producer sequences and compression.
    ///
    /// `runs` holds non-empty ranges of event indexes in this batch.
    ///
    /// # Errors
    /// See [`Batch::plain`].
    pub fn parts(&self, runs: &[Range<u32>]) -> Result<Vec<Bytes>, BatchError> {
        if self.has_compact_table() {
            let compact = |part: Bytes| Ok(Batch::parse(part)?.with_compact_table(self.origin()).bytes);
            return self.with_standard_table()?.parts(runs)?.into_iter().map(compact).collect();
        }
        let plain = self.plain()?.bytes;
        let mut at = HEADER_BYTES + self.header.table_bytes();
        // Record boundaries are computed once, because there may be one run for every two events.
        let mut begins = vec![at];
        begins.extend(self.envelopes().map(|envelope| {
            at += envelope.len as usize;
            at
        }));
        let part = |run: &Range<u32>| self.part(run, &plain[begins[run.start as usize]..begins[run.end as usize]]);
        Ok(runs.iter().map(part).collect())
    }

    /// Builds a batch of the events at `indexes` from their uncompressed `records`.
    fn part(&self, indexes: &Range<u32>, records: &[u8]) -> Bytes {
        assert!(
            indexes.start < indexes.end && indexes.end <= self.count(),
            "the range is non-empty and within the batch"
        );
        let first = indexes.start as usize;
        let end = indexes.end as usize;
        let block = compress(self.header.compression, records);
        let mut part = BytesMut::new();
        part.put_bytes(0, HEADER_BYTES);
        part.put_slice(&self.bytes[HEADER_BYTES + first * ENVELOPE_BYTES..HEADER_BYTES + end * ENVELOPE_BYTES]);
        part.put_slice(block.as_deref().unwrap_or(records));
        let skipped = u64::from(indexes.start);
        let numbered = |it: Producer| Producer { first_sequence: it.first_sequence + skipped, ..it };
        let header = Header {
            len: u32::try_from(part.len()).expect("at most BATCH_BYTES_MAX"),
            body_crc: crc32c::crc32c(&part[HEADER_BYTES..]),
            compression: block.map_or(Compression::None, |_| self.header.compression),
            base_offset: self.header.base_offset + skipped,
            count: indexes.end - indexes.start,
            producer: self.header.producer.map(numbered),
            ..self.header
        };
        part[..HEADER_BYTES].copy_from_slice(&header.write());
        part.freeze()
    }

    /// Returns the batch without the events at `indexes`, which are sorted, or `None` if no event remains.
    ///
    /// The result is not compressed, because replicas must store the same bytes whatever their versions of the codecs.
    ///
    /// # Errors
    /// See [`Batch::plain`].
    pub fn without(&self, indexes: &[u32]) -> Result<Option<Batch>, BatchError> {
        let mut bytes = vec![0; HEADER_BYTES];
        let mut records = Vec::new();
        let mut count = 0;
        for (envelope, (index, record)) in self.envelopes().zip(self.records()?) {
            if indexes.binary_search(&index).is_err() {
                bytes.extend_from_slice(&envelope.write());
                records.extend_from_slice(&record);
                count += 1;
            }
        }
        if count == 0 {
            return Ok(None);
        }

        bytes.append(&mut records);
        let header = Header {
            len: u32::try_from(bytes.len()).expect("at most BATCH_BYTES_MAX"),
            body_crc: crc32c::crc32c(&bytes[HEADER_BYTES..]),
            compression: Compression::None,
            count,
            ..self.header
        };
        bytes[..HEADER_BYTES].copy_from_slice(&header.write());
        Batch::parse(bytes.into()).map(Some)
    }

    /// Encodes the header with the shard's fields filled in. The stored batch is this header followed by
    /// [`Batch::body`].
    pub fn stamp(&self, stamp: Stamp) -> Bytes {
        Bytes::copy_from_slice(&self.header.stamped(stamp).write())
    }
}

/// Validates a stored batch without decoding it: the header, the envelope table and both CRCs. `bytes` must be exactly
/// one batch.
pub fn check(bytes: &[u8]) -> Result<Header, BatchError> {
    let header = Header::read(bytes)?;
    check_table(&header, bytes)?;
    check_crc(&header, bytes)?;
    Ok(header)
}

/// Like [`Batch::has_compact_table`], for the bytes of a batch with this header. It does not read the table.
pub fn has_compact_table(header: &Header, bytes: &[u8]) -> bool {
    header.compression != Compression::None && bytes.get(HEADER_BYTES..).is_some_and(compact_table::is_marked)
}

fn check_crc(header: &Header, bytes: &[u8]) -> Result<(), BatchError> {
    let computed = crc32c::crc32c(&bytes[HEADER_BYTES..]);
    if computed == header.body_crc { Ok(()) } else { Err(BatchError::BodyCrc { stated: header.body_crc, computed }) }
}

fn check_table(header: &Header, bytes: &[u8]) -> Result<Sizes, BatchError> {
    if bytes.len() != header.len as usize {
        return Err(BatchError::Length { stated: header.len as usize, have: bytes.len() });
    }
    let body = &bytes[HEADER_BYTES..];
    let mut sum = 0u64;
    let mut largest = 0u32;
    let mut add = |envelope: Envelope| {
        sum += u64::from(envelope.len);
        largest = largest.max(envelope.len);
    };
    let is_compact = has_compact_table(header, bytes);
    let table_bytes = if is_compact {
        let (mut table, table_bytes) = CompactTable::read(body, header.count)?;
        for _ in 0..header.count {
            add(table.next_after(0).ok_or(BatchError::Range("key_hash"))?);
        }
        table_bytes
    } else {
        let truncated = BatchError::Truncated { needed: HEADER_BYTES + header.table_bytes(), have: bytes.len() };
        let table = body.get(..header.table_bytes()).ok_or(truncated)?;
        table.as_chunks().0.iter().map(Envelope::read).for_each(add);
        table.len()
    };

    let stored = (body.len() - table_bytes) as u64;
    if largest as usize > EVENT_BYTES_MAX + TIME_BYTES_MAX + crate::parked::OVERHEAD_BYTES_MAX {
        return Err(BatchError::EventTooLarge { bytes: largest as usize, max: EVENT_BYTES_MAX });
    }
    if header.compression == Compression::None && sum != stored {
        return Err(BatchError::Table { stated: sum, have: stored });
    }
    // Decompression allocates this many bytes, so they must be bounded.
    let plain = (HEADER_BYTES + header.table_bytes()) as u64 + sum.max(stored);
    if plain > BATCH_BYTES_MAX as u64 {
        return Err(BatchError::TooLarge { bytes: plain as usize, max: BATCH_BYTES_MAX });
    }
    Ok(Sizes {
        records: sum as usize,
        record_max: largest,
        compact_table: if is_compact { table_bytes as u32 } else { 0 },
    })
}

/// The envelopes of a batch, in order.
#[derive(Clone, Debug)]
pub struct Envelopes<'a> {
    rows: std::slice::Iter<'a, [u8; ENVELOPE_BYTES]>,
    /// If it is present, `rows` is empty.
    compact: Option<CompactTable<'a>>,
}

impl Iterator for Envelopes<'_> {
    type Item = Envelope;

    fn next(&mut self) -> Option<Envelope> {
        self.rows.next().map(Envelope::read).or_else(|| self.compact.as_mut()?.next_after(0))
    }

    fn nth(&mut self, n: usize) -> Option<Envelope> {
        self.rows.nth(n).map(Envelope::read).or_else(|| self.compact.as_mut()?.next_after(n))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let remaining = self.compact.as_ref().map_or(self.rows.len(), CompactTable::remaining);
        (remaining, Some(remaining))
    }
}

impl ExactSizeIterator for Envelopes<'_> {}

/// The records of a batch with their index, in order.
#[derive(Clone, Debug)]
pub struct Records<'a> {
    /// The batch without compression.
    bytes: Bytes,
    envelopes: Envelopes<'a>,
    index: u32,
    at: usize,
}

impl Iterator for Records<'_> {
    type Item = (u32, Bytes);

    fn next(&mut self) -> Option<(u32, Bytes)> {
        let end = self.at + self.envelopes.next()?.len as usize;
        let record = self.bytes.slice(self.at..end);
        self.at = end;
        self.index += 1;
        Some((self.index - 1, record))
    }

    fn nth(&mut self, n: usize) -> Option<(u32, Bytes)> {
        for _ in 0..n {
            self.at += self.envelopes.next()?.len as usize;
            self.index += 1;
        }
        self.next()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.envelopes.size_hint()
    }
}

impl ExactSizeIterator for Records<'_> {}
