//! Reads the batch headers in a range of a segment.

use std::io;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use weft_batch::{HEADER_BYTES, Header};

use super::segment::{SCAN_BYTES, damaged};

/// After a batch of this size, the next one is expected to be large too, and only its header is read.
const LARGE_BATCH_BYTES: u32 = 64 << 10;

/// Yields the header and position of each batch. It does not advance past an error.
pub(super) struct HeaderScan<'a, R> {
    read: R,
    path: &'a Path,
    rest: Range<u64>,
    /// The start of `rest`, as far as it was read.
    piece: Bytes,
    next_piece_bytes: usize,
}

impl<'a, R: Fn(usize, u64) -> io::Result<Bytes>> HeaderScan<'a, R> {
    /// `range` starts at a batch. `read` takes a size and a position.
    pub(super) fn new(read: R, path: &'a Path, range: Range<u64>) -> Self {
        HeaderScan { read, path, rest: range, piece: Bytes::new(), next_piece_bytes: HEADER_BYTES }
    }

    fn read_header(&mut self) -> io::Result<(Header, u64)> {
        let Range { start: at, end } = self.rest;
        if self.piece.len() < HEADER_BYTES {
            self.piece = (self.read)((end - at).min(self.next_piece_bytes as u64) as usize, at)?;
        }
        let header = Header::read(&self.piece).map_err(|error| damaged(self.path, at, error))?;
        if at + u64::from(header.len) > end {
            return Err(damaged(self.path, at, "a batch extends past the end"));
        }

        self.rest.start += u64::from(header.len);
        self.piece = self.piece.slice(self.piece.len().min(header.len as usize)..);
        self.next_piece_bytes = if header.len < LARGE_BATCH_BYTES { SCAN_BYTES } else { HEADER_BYTES };
        Ok((header, at))
    }
}

impl<R: Fn(usize, u64) -> io::Result<Bytes>> Iterator for HeaderScan<'_, R> {
    type Item = io::Result<(Header, u64)>;

    fn next(&mut self) -> Option<Self::Item> {
        (!self.rest.is_empty()).then(|| self.read_header())
    }
}
