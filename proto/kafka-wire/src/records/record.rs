//! Reads the records of a batch without allocating.

use super::{RecordBatch, RecordsError, varint};

/// One record. A null key or value is `None`.
#[derive(Clone, Debug)]
pub struct Record<'a> {
    pub offset: i64,
    /// Unix time in milliseconds, or -1 if the record has no timestamp.
    pub timestamp: i64,
    pub key: Option<&'a [u8]>,
    pub value: Option<&'a [u8]>,
    pub headers: RecordHeaders<'a>,
}

/// A header of a record. A null value is `None`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordHeader<'a> {
    pub name: &'a str,
    pub value: Option<&'a [u8]>,
}

impl RecordHeader<'_> {
    /// Stands for a name that is not UTF-8, which Kafka accepts. [`RecordHeaders::as_bytes`] has the original.
    pub const BINARY_NAME: &'static str = "\u{fffd}";
}

/// The validated headers of a record, in order.
#[derive(Clone, Debug, Default)]
pub struct RecordHeaders<'a> {
    bytes: &'a [u8],
    remaining: usize,
}

/// The records of a batch, in order. Ends after the first error.
#[derive(Clone, Debug)]
pub struct Records<'a> {
    bytes: &'a [u8],
    base_offset: i64,
    base_timestamp: i64,
    index: u32,
    count: u32,
}

impl<'a> Records<'a> {
    pub(super) fn new(batch: &RecordBatch<'_>, bytes: &'a [u8]) -> Records<'a> {
        let RecordBatch { base_offset, base_timestamp, count, .. } = *batch;
        Records { bytes, base_offset, base_timestamp, index: 0, count }
    }

    #[inline]
    fn read(&mut self) -> Option<Record<'a>> {
        let record = nullable_bytes(&mut self.bytes)??;
        // The first byte holds attributes, none of which are defined.
        let mut fields = record.get(1..)?;
        let timestamp = self.base_timestamp.wrapping_add(varint::read(&mut fields)?);
        let offset = self.base_offset.wrapping_add(varint::read(&mut fields)?);
        let key = nullable_bytes(&mut fields)?;
        let value = nullable_bytes(&mut fields)?;

        let remaining = usize::try_from(varint::read(&mut fields)?).ok()?;
        let headers = RecordHeaders { bytes: fields, remaining };
        for _ in 0..remaining {
            header(&mut fields)?;
        }
        fields.is_empty().then_some(Record { offset, timestamp, key, value, headers })
    }

    #[cold]
    fn fail(&mut self, error: RecordsError) -> RecordsError {
        self.bytes = &[];
        self.index = self.count;
        error
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = Result<Record<'a>, RecordsError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        match (self.index == self.count, self.bytes.is_empty()) {
            (true, true) => None,
            (false, false) => {
                let index = self.index;
                self.index += 1;
                Some(self.read().ok_or_else(|| self.fail(RecordsError::Record(index))))
            }
            _ => Some(Err(self.fail(RecordsError::Count))),
        }
    }
}

impl<'a> RecordHeaders<'a> {
    /// Validates the result of [`Self::as_bytes`].
    pub fn parse(bytes: &'a [u8]) -> Option<RecordHeaders<'a>> {
        let mut rest = bytes;
        let mut remaining = 0;
        while !rest.is_empty() {
            header(&mut rest)?;
            remaining += 1;
        }
        Some(RecordHeaders { bytes, remaining })
    }

    /// Returns the remaining headers as they are encoded in a record, without their count.
    pub fn as_bytes(&self) -> &'a [u8] {
        self.bytes
    }
}

impl<'a> Iterator for RecordHeaders<'a> {
    type Item = RecordHeader<'a>;

    fn next(&mut self) -> Option<RecordHeader<'a>> {
        self.remaining = self.remaining.checked_sub(1)?;
        let (name, value) = header(&mut self.bytes)?;
        Some(RecordHeader { name: std::str::from_utf8(name).unwrap_or(RecordHeader::BINARY_NAME), value })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining, Some(self.remaining))
    }
}

impl ExactSizeIterator for RecordHeaders<'_> {}

/// Consumes a header, and returns its name and value.
fn header<'a>(bytes: &mut &'a [u8]) -> Option<(&'a [u8], Option<&'a [u8]>)> {
    Some((nullable_bytes(bytes)??, nullable_bytes(bytes)?))
}

/// Consumes a length and that many bytes. Returns `None` if they are malformed, and `Some(None)` for null.
#[inline]
fn nullable_bytes<'a>(bytes: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    match varint::read(bytes)? {
        -1 => Some(None),
        length => bytes.split_off(..usize::try_from(length).ok()?).map(Some),
    }
}
