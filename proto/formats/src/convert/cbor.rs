//! CBOR. Read header by header, since ciborium's own values have no limit.

use ciborium_ll::{Decoder, Error, Header};

use super::value::{Value, ValueBudget};
use super::{Output, Unconvertible};

/// Text and bytes are read in pieces of this size, whatever length they claim.
const PIECE_BYTES: usize = 4 << 10;

pub(super) fn read(data: &[u8]) -> Result<Value, Unconvertible> {
    let mut reader = Reader { decoder: Decoder::from(data), room: ValueBudget::new(), piece: vec![0; PIECE_BYTES] };
    let value = reader.value(0)?;
    match data.len() - reader.decoder.offset().min(data.len()) {
        0 => Ok(value),
        more => Err(Unconvertible(format!("{more} bytes follow its value"))),
    }
}

pub(super) fn write(value: &Value, output: &mut Output) -> Result<(), Unconvertible> {
    ciborium::into_writer(value, output).map_err(Unconvertible::new)
}

struct Reader<'a> {
    decoder: Decoder<&'a [u8]>,
    room: ValueBudget,
    piece: Vec<u8>,
}

fn broken(error: Error<std::io::Error>) -> Unconvertible {
    match error {
        Error::Io(_) => Unconvertible::new("it is truncated"),
        Error::Syntax(at) => Unconvertible(format!("it is malformed at byte {at}")),
    }
}

impl Reader<'_> {
    fn value(&mut self, depth: usize) -> Result<Value, Unconvertible> {
        let header = self.decoder.pull().map_err(broken)?;
        self.after(header, depth)
    }

    fn after(&mut self, header: Header, depth: usize) -> Result<Value, Unconvertible> {
        /// Tags 2 to 5: big and decimal numbers, in bytes or parts.
        const NUMBERS: std::ops::RangeInclusive<u64> = 2..=5;
        self.room.take(depth)?;
        Ok(match header {
            Header::Positive(number) => Value::Unsigned(number),
            Header::Negative(inverted) => i64::try_from(inverted)
                .map(|number| Value::Signed(!number))
                .map_err(|_| Unconvertible::new("a number does not fit into 64 bits"))?,
            Header::Float(number) => Value::Float(number),
            Header::Simple(value @ 20..=21) => Value::Bool(value == 21),
            Header::Simple(22..=23) => Value::Null,
            Header::Text(bytes) => Value::Text(self.text(bytes)?),
            Header::Bytes(bytes) => Value::Bytes(self.bytes(bytes)?),
            Header::Array(count) => {
                let mut values = Vec::new();
                while let Some(header) = self.next(values.len(), count)? {
                    values.push(self.after(header, depth + 1)?);
                }
                Value::List(values)
            }
            Header::Map(count) => {
                let mut members = Vec::new();
                while let Some(header) = self.next(members.len(), count)? {
                    members.push((self.after(header, depth + 1)?, self.value(depth + 1)?));
                }
                Value::Map(members)
            }
            Header::Tag(tag) if NUMBERS.contains(&tag) => {
                return Err(Unconvertible::new("a number does not fit into 64 bits"));
            }
            // A tag says how to take what follows, and no other format has one.
            Header::Tag(_) => self.value(depth + 1)?,
            Header::Simple(_) | Header::Break => return Err(Unconvertible::new("it has an unsupported value")),
        })
    }

    /// The header of the next of `count` items, or of those before a break.
    fn next(&mut self, read: usize, count: Option<usize>) -> Result<Option<Header>, Unconvertible> {
        if count == Some(read) {
            return Ok(None);
        }
        let header = self.decoder.pull().map_err(broken)?;
        Ok(Some(header).filter(|header| count.is_some() || *header != Header::Break))
    }

    fn text(&mut self, bytes: Option<usize>) -> Result<String, Unconvertible> {
        let mut text = String::new();
        let mut segments = self.decoder.text(bytes);
        while let Some(mut segment) = segments.pull().map_err(broken)? {
            while let Some(piece) = segment.pull(&mut self.piece).map_err(broken)? {
                text.push_str(piece);
            }
        }
        Ok(text)
    }

    fn bytes(&mut self, bytes: Option<usize>) -> Result<Vec<u8>, Unconvertible> {
        let mut read = Vec::new();
        let mut segments = self.decoder.bytes(bytes);
        while let Some(mut segment) = segments.pull().map_err(broken)? {
            while let Some(piece) = segment.pull(&mut self.piece).map_err(broken)? {
                read.extend_from_slice(piece);
            }
        }
        Ok(read)
    }
}
