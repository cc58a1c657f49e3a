//! Framing of Thrift's JSON protocol: `[1,"method",type,seqid,{...}]`. The struct is forwarded unchanged, because
//! binary fields (base64) cannot be distinguished from strings without the IDL.

use crate::{Error, Limits, MessageHeader, MessageType, Protocol};

/// Maximum length of a number in the message header.
const NUMBER_BYTES_MAX: usize = 11;

/// Reads `[1,"method",type,seqid,`.
pub(crate) fn head(bytes: &[u8]) -> Result<(MessageHeader<'_>, usize), Error> {
    let mut text = Text { bytes, at: 0 };
    text.expect(b'[')?;
    match text.number()? {
        1 => {}
        version => return Err(Error::Version { protocol: "JSON", version: version as u32 }),
    }
    text.expect(b',')?;
    text.expect(b'"')?;
    let name = text.name()?;
    text.expect(b',')?;
    let number = text.number()?;
    let kind = MessageType::of(u8::try_from(number).unwrap_or(u8::MAX))?;
    text.expect(b',')?;
    let seqid = i32::try_from(text.number()?).map_err(|_| Error::Json("a seqid is an i32"))?;
    text.expect(b',')?;
    Ok((MessageHeader { protocol: Protocol::Json, kind, name, seqid }, text.at))
}

struct Text<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Text<'a> {
    fn peek(&self) -> Result<u8, Error> {
        self.bytes.get(self.at).copied().ok_or(Error::Incomplete)
    }

    fn expect(&mut self, wanted: u8) -> Result<(), Error> {
        if self.peek()? != wanted {
            return Err(Error::Json("it does not begin with [1,\"method\",type,seqid,"));
        }
        self.at += 1;
        Ok(())
    }

    fn number(&mut self) -> Result<i64, Error> {
        let start = self.at;
        while matches!(self.peek()?, b'0'..=b'9' | b'-') && self.at - start < NUMBER_BYTES_MAX {
            self.at += 1;
        }
        let digits = std::str::from_utf8(&self.bytes[start..self.at]).unwrap_or_default();
        digits.parse().map_err(|_| Error::Json("its header has an invalid number"))
    }

    fn name(&mut self) -> Result<&'a str, Error> {
        let start = self.at;
        while self.peek()? != b'"' {
            self.at += 1;
            crate::head::check_name_length((self.at - start) as u64)?;
        }
        self.at += 1;
        crate::head::name(&self.bytes[start..self.at - 1])
    }
}

/// Finds the end of a JSON array or object incrementally, by matching the brackets outside of strings.
#[derive(Debug)]
pub(crate) struct Brackets {
    at: usize,
    limits: Limits,
    /// The expected closing brackets, innermost last.
    open: Vec<u8>,
    in_string: bool,
    escaped: bool,
}

impl Brackets {
    /// Starts scanning at offset 0.
    pub(crate) fn new(limits: Limits) -> Self {
        Brackets { at: 0, limits, open: Vec::new(), in_string: false, escaped: false }
    }

    pub(crate) fn end(&mut self, bytes: &[u8]) -> Result<usize, Error> {
        // Each Thrift level takes up to three JSON levels (two objects and an array), and the message adds one array.
        let depth_max = 3 * self.limits.depth_max + 1;
        while let Some(byte) = bytes.get(self.at) {
            self.at += 1;
            if self.at > self.limits.message_bytes_max {
                let max = self.limits.message_bytes_max;
                return Err(Error::TooLarge { what: "a message", bytes: self.at as u64, max });
            }
            if self.in_string {
                self.in_string = self.escaped || *byte != b'"';
                self.escaped = !self.escaped && *byte == b'\\';
                continue;
            }
            match byte {
                b'"' => self.in_string = true,
                b'[' => self.open.push(b']'),
                b'{' => self.open.push(b'}'),
                b']' | b'}' if self.open.pop() != Some(*byte) => return Err(Error::Json("its brackets do not match")),
                _ => {}
            }
            if self.open.is_empty() {
                return Ok(self.at);
            }
            if self.open.len() > depth_max {
                return Err(Error::TooDeep(self.limits.depth_max));
            }
        }
        Err(Error::Incomplete)
    }
}
