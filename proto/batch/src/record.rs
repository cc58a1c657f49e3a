//! Checks an encoded event without decoding or allocating. Every packed record passes through here on its way in and out.

use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use weft_proto::v1::Event;

use crate::{
    ATTRIBUTE_BYTES_MAX, HEADER_NAME_BYTES_MAX, HEADERS_BYTES_MAX, HEADERS_MAX, KEY_BYTES_MAX, RAW_HEADERS_MAX,
};

/// Header entries that a record may have and still be decoded for an exact check. An entry of 2 bytes decodes to about 100.
const DECODED_HEADERS_MAX: usize = 4 * HEADERS_MAX + RAW_HEADERS_MAX;

/// The result of [`scan_record`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordScan {
    /// It decodes as an `Event` whose key, attributes and headers are within the limits of every feature level.
    Valid,
    /// It is malformed, over a limit or unusual. Decoding it to find out which is cheap.
    Suspect,
    /// It has far more headers than [`HEADERS_MAX`] and [`RAW_HEADERS_MAX`] allow.
    TooManyHeaders,
}

/// Scans an encoded `weft.v1.Event`.
pub fn scan_record(mut record: &[u8]) -> RecordScan {
    let mut scanner = Scanner::default();
    while !record.is_empty() {
        if scanner.field(&mut record).is_none() {
            return RecordScan::Suspect;
        }
        if scanner.headers > DECODED_HEADERS_MAX {
            return RecordScan::TooManyHeaders;
        }
    }
    if scanner.is_suspect || scanner.headers > HEADERS_MAX || scanner.header_bytes > HEADERS_BYTES_MAX {
        return RecordScan::Suspect;
    }
    RecordScan::Valid
}

/// Returns whether a stored record decodes as an `Event`, whatever its size. Older releases stored packed records unchecked.
pub fn is_event(record: &[u8]) -> bool {
    scan_record(record) == RecordScan::Valid || Event::decode(record).is_ok()
}

#[derive(Default)]
struct Scanner {
    headers: usize,
    header_bytes: usize,
    is_suspect: bool,
}

impl Scanner {
    /// Consumes one field. Returns `None` only where the decoder fails too.
    fn field(&mut self, record: &mut &[u8]) -> Option<()> {
        match decode_key(record).ok()? {
            (1, WireType::LengthDelimited) => self.is_suspect |= delimited(record)?.len() > KEY_BYTES_MAX,
            (2, WireType::LengthDelimited) => _ = delimited(record)?,
            (3..=7, WireType::LengthDelimited) => self.is_suspect |= text_len(record)? > ATTRIBUTE_BYTES_MAX,
            (8 | 60 | 61, WireType::Varint) => _ = decode_varint(record).ok()?,
            (9, WireType::LengthDelimited) => {
                self.headers += 1;
                self.is_suspect |= self.header(delimited(record)?).is_none();
            }
            // Whether `empty_key` and `null_data` are legal depends on other fields.
            (130 | 131, WireType::Varint) => self.is_suspect |= decode_varint(record).ok()? != 0,
            (132, WireType::LengthDelimited) => {
                self.headers += 1;
                self.is_suspect |= self.raw_header(delimited(record)?).is_none();
            }
            (1..=9 | 60 | 61 | 130..=132, _) => return None,
            (number, wire_type) => skip_field(wire_type, number, record, DecodeContext::default()).ok()?,
        }
        Some(())
    }

    /// Reads a map entry. Returns `None` unless it is a legal name and a value.
    fn header(&mut self, mut entry: &[u8]) -> Option<()> {
        let mut name_bytes = 0;
        while !entry.is_empty() {
            match decode_key(&mut entry).ok()? {
                (1, WireType::LengthDelimited) => name_bytes = text_len(&mut entry)?,
                (2, WireType::LengthDelimited) => self.header_bytes += text_len(&mut entry)?,
                _ => return None,
            }
        }
        self.header_bytes += name_bytes;
        (1..=HEADER_NAME_BYTES_MAX).contains(&name_bytes).then_some(())
    }

    /// Reads a `RawHeader`. Returns `None` unless it is legal.
    #[cold]
    fn raw_header(&mut self, mut entry: &[u8]) -> Option<()> {
        let mut name_bytes = 0;
        while !entry.is_empty() {
            match decode_key(&mut entry).ok()? {
                (1, WireType::LengthDelimited) => name_bytes = text_len(&mut entry)?,
                (2, WireType::LengthDelimited) => self.header_bytes += delimited(&mut entry)?.len(),
                _ => return None,
            }
        }
        self.header_bytes += name_bytes;
        (name_bytes <= HEADER_NAME_BYTES_MAX).then_some(())
    }
}

#[inline]
pub(crate) fn delimited<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(decode_varint(bytes).ok()?).ok()?;
    let (value, rest) = bytes.split_at_checked(len)?;
    *bytes = rest;
    Some(value)
}

fn text_len(bytes: &mut &[u8]) -> Option<usize> {
    std::str::from_utf8(delimited(bytes)?).ok().map(str::len)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Batch, Limits, Packer, check_event};

    /// Sets every field by name, so that a new field fails to compile here until the scanner knows it.
    fn full_event() -> Event {
        Event {
            key: "k".into(),
            data: "d".into(),
            id: "é".into(),
            source: "s".into(),
            r#type: "t".into(),
            subject: "u".into(),
            datacontenttype: "c".into(),
            time_ms: -1,
            headers: [("a".to_owned(), "é".to_owned()), ("b".to_owned(), String::new())].into(),
            ttl_s: 1,
            deliver_at_ms: 1,
            empty_key: false,
            null_data: false,
            raw_headers: vec![weft_proto::v1::RawHeader { name: "r".into(), value: Some(vec![0xff].into()) }],
        }
    }

    #[test]
    fn scanning_a_valid_batch_does_not_allocate() {
        let mut packer = Packer::new(Limits::default());
        (0..100).for_each(|_| packer.push(&full_event(), 1).unwrap());
        let batch = Batch::parse(packer.finish(None, None).unwrap()).unwrap();
        let valid = || batch.record_slices().unwrap().filter(|it| scan_record(it) == RecordScan::Valid).count();
        assert_eq!(allocation_counter::measure(|| assert_eq!(valid(), 100)).count_total, 0);
    }

    #[test]
    fn fuzz_scan_agrees_with_the_decoder() {
        let unknown_fields = vec![0x78, 1, 0x7b, 0x78, 1, 0x7c, 0x4a, 5, 0x0a, 1, b'a', 0x18, 1];
        weft_fuzz::run(&[full_event().encode_to_vec(), unknown_fields], |record| {
            let decoded = Event::decode(record);
            assert_eq!(is_event(record), decoded.is_ok());
            if scan_record(record) == RecordScan::Valid {
                assert!(check_event(&decoded.unwrap()).is_ok());
            }
        });
    }
}
