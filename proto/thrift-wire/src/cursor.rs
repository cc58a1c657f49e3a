//! Reads forward through bytes, and writes varints.

use crate::Error;

/// Reads from a buffer that may hold only part of a message.
pub(crate) struct Cursor<'a> {
    bytes: &'a [u8],
    /// Bytes read so far.
    pub(crate) at: usize,
    /// The maximum message size. Reading past it is `TooLarge` instead of `Incomplete`.
    max: usize,
}

impl<'a> Cursor<'a> {
    pub(crate) fn new(bytes: &'a [u8], at: usize, max: usize) -> Self {
        Cursor { bytes, at, max }
    }

    /// Checks that `bytes` more bytes fit in the message size limit. Lengths and counts must pass this before memory is
    /// allocated.
    pub(crate) fn allow(&self, what: &'static str, bytes: u64) -> Result<(), Error> {
        let end = (self.at as u64).saturating_add(bytes);
        if end > self.max as u64 { Err(Error::TooLarge { what, bytes: end, max: self.max }) } else { Ok(()) }
    }

    pub(crate) fn take(&mut self, count: usize) -> Result<&'a [u8], Error> {
        self.allow("a message", count as u64)?;
        let taken = self.bytes.get(self.at..self.at + count).ok_or(Error::Incomplete)?;
        self.at += count;
        Ok(taken)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        Ok(self.take(N)?.try_into().expect("N bytes were taken"))
    }

    pub(crate) fn u8(&mut self) -> Result<u8, Error> {
        Ok(self.array::<1>()?[0])
    }

    /// LEB128: seven bits a byte, the lowest first, at most `bits` of them.
    pub(crate) fn varint(&mut self, bits: u32) -> Result<u64, Error> {
        let mut value = 0;
        for shift in (0..bits).step_by(7) {
            let byte = self.u8()?;
            let low = u64::from(byte & 0x7f);
            if bits - shift < 7 && low >> (bits - shift) != 0 {
                return Err(Error::Varint);
            }
            value |= low << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(Error::Varint)
    }

    /// A varint whose lowest bit is the sign.
    pub(crate) fn zigzag(&mut self, bits: u32) -> Result<i64, Error> {
        let value = self.varint(bits)?;
        Ok((value >> 1) as i64 ^ -((value & 1) as i64))
    }

    /// The bytes of a string whose length has been read.
    pub(crate) fn string(&mut self, length: i64) -> Result<&'a [u8], Error> {
        let length = u32::try_from(length).map_err(|_| Error::Length { what: "a string", length })?;
        self.allow("a string", length.into())?;
        self.take(length as usize)
    }
}

/// Appends LEB128.
pub(crate) fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Appends a varint whose lowest bit is the sign.
pub(crate) fn put_zigzag(out: &mut Vec<u8>, value: i64) {
    put_varint(out, (value << 1 ^ value >> 63) as u64);
}
