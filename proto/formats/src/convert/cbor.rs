//! CBOR. It is decoded header by header, because ciborium's own `Value` has no size limit.

use ciborium_ll::{Decoder, Error, Header};

use super::value::{Value, ValueBudget};
use super::{CONVERTED_BYTES_MAX, Output, Unconvertible};

/// Text and bytes are read in pieces of this size, whatever length they claim.
const PIECE_BYTES: usize = 4 << 10;

/// Tags of string references. Source: <http://cbor.schmorp.de/stringref>.
const STRING_NAMESPACE: u64 = 256;
const STRING_REFERENCE: u64 = 25;

pub(super) fn read(data: &[u8]) -> Result<Value, Unconvertible> {
    let mut reader = Reader {
        decoder: Decoder::from(data),
        budget: ValueBudget::new(),
        piece: vec![0; PIECE_BYTES],
        strings: None,
        referenced_bytes: 0,
    };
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
    budget: ValueBudget,
    piece: Vec<u8>,
    /// The strings that can be referenced, inside a string namespace.
    strings: Option<Vec<Value>>,
    /// Bytes copied for string references.
    referenced_bytes: usize,
}

/// Returns whether a tag only labels its content, which is the value itself: times, encoding hints, URIs, UUIDs, sets and the like.
///
/// Source: the IANA registry of CBOR tags.
fn is_label(tag: u64) -> bool {
    matches!(tag, 0 | 1 | 21..=24 | 28 | 32..=37 | 64 | 100 | 258 | 259 | 1004 | 55799)
}

fn string_bytes(value: &Value) -> usize {
    match value {
        Value::Text(text) => text.len(),
        Value::Bytes(bytes) => bytes.len(),
        _ => 0,
    }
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
        self.budget.take(depth)?;
        Ok(match header {
            Header::Positive(number) => Value::Unsigned(number),
            Header::Negative(inverted) => i64::try_from(inverted)
                .map(|number| Value::Signed(!number))
                .map_err(|_| Unconvertible::new("a number does not fit into 64 bits"))?,
            Header::Float(number) => Value::Float(number),
            Header::Simple(value @ 20..=21) => Value::Bool(value == 21),
            Header::Simple(22) => Value::Null,
            Header::Text(len) => self.text(len).map(|text| self.index_string(Value::Text(text), len))?,
            Header::Bytes(len) => self.bytes(len).map(|bytes| self.index_string(Value::Bytes(bytes), len))?,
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
            Header::Tag(STRING_NAMESPACE) => {
                let outer = self.strings.replace(Vec::new());
                let value = self.value(depth + 1)?;
                self.strings = outer;
                value
            }
            Header::Tag(STRING_REFERENCE) => self.referenced_string()?,
            Header::Tag(tag) if is_label(tag) => self.value(depth + 1)?,
            Header::Tag(tag) => return Err(Unconvertible(format!("it has the tag {tag}, which other formats lack"))),
            Header::Simple(_) | Header::Break => return Err(Unconvertible::new("it has an unsupported value")),
        })
    }

    /// Gives a string the next index, if it has a definite length and is no shorter than a reference to it.
    fn index_string(&mut self, string: Value, len: Option<usize>) -> Value {
        if let (Some(strings), Some(len)) = (&mut self.strings, len) {
            let reference_bytes = match strings.len() {
                0..24 => 3,
                24..256 => 4,
                256..65_536 => 5,
                _ => 7,
            };
            if len >= reference_bytes {
                strings.push(string.clone());
            }
        }
        string
    }

    fn referenced_string(&mut self) -> Result<Value, Unconvertible> {
        let index = match self.decoder.pull().map_err(broken)? {
            Header::Positive(index) => usize::try_from(index).ok(),
            _ => None,
        };
        let string = self.strings.as_ref().zip(index).and_then(|(strings, index)| strings.get(index));
        let string = string.ok_or_else(|| Unconvertible::new("a string reference has no target"))?;
        self.referenced_bytes += string_bytes(string);
        if self.referenced_bytes > CONVERTED_BYTES_MAX {
            return Err(Unconvertible(format!("it would have more than {CONVERTED_BYTES_MAX} bytes")));
        }
        Ok(string.clone())
    }

    /// Reads the next item's header. Returns `None` after `count` items, or at the break of an indefinite-length
    /// container.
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
