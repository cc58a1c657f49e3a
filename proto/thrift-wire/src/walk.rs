//! An incremental parser that yields a struct's values one at a time.

use crate::cursor::Cursor;
use crate::value::{Kind, Value};
use crate::{Error, Limits, binary, compact};

/// The two encodings that can be fully interpreted without the IDL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    Binary,
    Compact,
}

/// The parser's state. When input runs out, it stops before the incomplete value and resumes there, so a message that
/// arrives in small pieces is not rescanned from the start.
#[derive(Debug)]
pub(crate) struct Walk {
    encoding: Encoding,
    limits: Limits,
    at: usize,
    top: Open,
    /// The structs and containers that enclose `top`, outermost first.
    below: Vec<Open>,
}

/// A struct or container that is being parsed.
#[derive(Clone, Copy, Debug)]
enum Open {
    Struct { last_id: i16 },
    Elements { kind: Kind, left: u32 },
    Entries { key: Kind, value: Kind, left: u32, at_value: bool },
}

/// The next item in a struct.
pub(crate) enum Step<'a> {
    /// A value, with its id if it is a field.
    Value(Option<i16>, Value<'a>),
    /// The end of a struct. The flag is `true` for the outermost one.
    End(bool),
}

impl Walk {
    /// Starts at the struct at offset `at`.
    pub(crate) fn new(encoding: Encoding, at: usize, limits: Limits) -> Self {
        Walk { encoding, limits, at, top: Open::Struct { last_id: 0 }, below: Vec::new() }
    }

    /// Returns the offset after the last step.
    pub(crate) fn at(&self) -> usize {
        self.at
    }

    /// Skips to the end of the struct, and returns its end offset.
    pub(crate) fn end(&mut self, bytes: &[u8]) -> Result<usize, Error> {
        while !matches!(self.next(bytes)?, Step::End(true)) {
            self.skip_fixed(bytes);
        }
        Ok(self.at)
    }

    /// Skips the available fixed-width elements of a list or set without parsing them.
    fn skip_fixed(&mut self, bytes: &[u8]) {
        if let Open::Elements { kind, left } = &mut self.top
            && self.encoding == Encoding::Binary
            && let Some(width) = binary::width(*kind)
        {
            let count = (bytes.len().saturating_sub(self.at) / width).min(*left as usize);
            *left -= count as u32;
            self.at += count * width;
        }
    }

    /// Parses the next item. `bytes` must hold everything received so far, from the start of the message.
    pub(crate) fn next<'a>(&mut self, bytes: &'a [u8]) -> Result<Step<'a>, Error> {
        while let Open::Elements { left: 0, .. } | Open::Entries { left: 0, .. } = self.top {
            self.top = self.below.pop().expect("a container is in a struct");
        }
        let mut cursor = Cursor::new(bytes, self.at, self.limits.message_bytes_max);
        let mut now = self.top;
        let (id, value) = match &mut now {
            Open::Struct { last_id } => {
                let Some((kind, id, known)) = self.field(&mut cursor, *last_id)? else {
                    self.at = cursor.at;
                    return Ok(Step::End(self.close()));
                };
                *last_id = id;
                let value = match known {
                    Some(value) => Value::Bool(value),
                    None => self.value(kind, &mut cursor)?,
                };
                (Some(id), value)
            }
            Open::Elements { kind, left } => {
                *left -= 1;
                (None, self.value(*kind, &mut cursor)?)
            }
            Open::Entries { key, value, left, at_value } => {
                let kind = if *at_value { *value } else { *key };
                *left -= u32::from(*at_value);
                *at_value = !*at_value;
                (None, self.value(kind, &mut cursor)?)
            }
        };
        self.top = now;
        self.open(&value)?;
        self.at = cursor.at;
        Ok(Step::Value(id, value))
    }

    fn field(&self, cursor: &mut Cursor<'_>, last_id: i16) -> Result<Option<(Kind, i16, Option<bool>)>, Error> {
        match self.encoding {
            Encoding::Binary => Ok(binary::field(cursor)?.map(|(kind, id)| (kind, id, None))),
            Encoding::Compact => compact::field(cursor, last_id),
        }
    }

    fn value<'a>(&self, kind: Kind, cursor: &mut Cursor<'a>) -> Result<Value<'a>, Error> {
        match self.encoding {
            Encoding::Binary => binary::value(kind, cursor),
            Encoding::Compact => compact::value(kind, cursor),
        }
    }

    fn open(&mut self, value: &Value<'_>) -> Result<(), Error> {
        let inner = match value {
            Value::Struct => Open::Struct { last_id: 0 },
            Value::List(kind, left) | Value::Set(kind, left) => Open::Elements { kind: *kind, left: *left },
            Value::Map(key, value, left) => Open::Entries { key: *key, value: *value, left: *left, at_value: false },
            _ => return Ok(()),
        };
        if self.below.len() + 1 >= self.limits.depth_max {
            return Err(Error::TooDeep(self.limits.depth_max));
        }
        self.below.push(std::mem::replace(&mut self.top, inner));
        Ok(())
    }

    /// Ends the current struct. Returns `true` if it was the outermost.
    fn close(&mut self) -> bool {
        match self.below.pop() {
            Some(outer) => {
                self.top = outer;
                false
            }
            None => true,
        }
    }
}
