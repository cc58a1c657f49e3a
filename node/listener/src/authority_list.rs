//! Accepts an `:authority` that lists several addresses.
//!
//! For a target such as `ipv4:a:1,b:2`, clients built on gRPC's C core (Python, Ruby, C++) send the whole list as the authority,
//! some of them percent-encoded. h2 resets such a request before the listener sees it, so the offending characters are replaced with
//! `-` as they are read. Lengths do not change, which keeps both sides' HPACK tables the same size.
//!
//! Those clients use neither Huffman coding for this header, nor padding, nor priorities. Scanning ends after a connection's first
//! request unless that request had such a list.
//!
//! Source: RFC 9113 §4.1 and §6.2; RFC 7541 §5 and §6.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use weft_host::Io;

const FRAME_HEADER_BYTES: usize = 9;
const HEADERS: u8 = 0x1;
const CONTINUATION: u8 = 0x9;
const END_HEADERS: u8 = 0x4;
const PADDED_OR_PRIORITY: u8 = 0x8 | 0x20;
const AUTHORITY: &[u8] = b":authority";
/// The index of `:authority` in HPACK's static table.
const AUTHORITY_INDEX: u8 = 1;

/// The connection of an HTTP/2 client, after its preface.
pub(super) struct AuthorityListIo {
    io: Box<dyn Io>,
    /// `None` once scanning has ended.
    scanner: Option<FrameScanner>,
}

impl AuthorityListIo {
    pub(super) fn new(io: Box<dyn Io>) -> AuthorityListIo {
        AuthorityListIo { io, scanner: Some(FrameScanner::default()) }
    }
}

impl AsyncRead for AuthorityListIo {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        ready!(Pin::new(&mut self.io).poll_read(cx, buffer))?;
        self.scanner.take_if(|scanner| !scanner.scan(&mut buffer.filled_mut()[start..]));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for AuthorityListIo {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

/// Finds the header blocks in a stream of frames.
#[derive(Default)]
struct FrameScanner {
    header: [u8; FRAME_HEADER_BYTES],
    header_bytes: usize,
    payload_left: usize,
    field: FieldState,
    has_replaced: bool,
}

impl FrameScanner {
    /// Rewrites the next bytes of the connection. Returns false if later bytes need no scanning.
    fn scan(&mut self, mut bytes: &mut [u8]) -> bool {
        while let Some(&next) = bytes.first() {
            if self.header_bytes < FRAME_HEADER_BYTES {
                self.header[self.header_bytes] = next;
                self.header_bytes += 1;
                bytes = &mut bytes[1..];
                if self.header_bytes < FRAME_HEADER_BYTES {
                    continue;
                }
                self.payload_left = u32::from_be_bytes([0, self.header[0], self.header[1], self.header[2]]) as usize;
            }
            let [_, _, _, kind, flags, ..] = self.header;
            let is_header_block = matches!(kind, HEADERS | CONTINUATION);
            if is_header_block && flags & PADDED_OR_PRIORITY != 0 {
                return false;
            }

            let (payload, rest) = bytes.split_at_mut(self.payload_left.min(bytes.len()));
            bytes = rest;
            self.payload_left -= payload.len();
            if is_header_block {
                for byte in payload {
                    let original = *byte;
                    self.field = self.field.next(byte);
                    self.has_replaced |= *byte != original;
                }
            }
            if self.payload_left == 0 {
                self.header_bytes = 0;
                if is_header_block && flags & END_HEADERS != 0 && !self.has_replaced {
                    return false;
                }
            }
        }
        true
    }
}

/// The parser's position in a header block.
#[derive(Clone, Copy, Default)]
enum FieldState {
    #[default]
    Start,
    /// Continues a table index or size.
    Index {
        has_value: bool,
    },
    Length(Literal),
    /// Continues the length of a string.
    LongLength {
        literal: Literal,
        length: usize,
        shift: u32,
    },
    Text {
        literal: Literal,
        left: usize,
    },
}

/// A string in a header block.
#[derive(Clone, Copy)]
enum Literal {
    /// A name, with the number of bytes that have matched `:authority`, unless one has differed.
    Name(Option<usize>),
    Authority(AuthorityState),
    OtherValue,
}

impl FieldState {
    fn next(self, byte: &mut u8) -> FieldState {
        let has_high_bit = *byte & 0x80 != 0;
        let low_bits = usize::from(*byte & 0x7f);
        match self {
            FieldState::Start => FieldState::start(*byte),
            FieldState::Index { .. } if has_high_bit => self,
            FieldState::Index { has_value: true } => FieldState::Length(Literal::OtherValue),
            FieldState::Index { has_value: false } => FieldState::Start,
            FieldState::Length(literal) => {
                // The high bit marks Huffman coding.
                let literal = match literal {
                    Literal::Name(_) if has_high_bit => Literal::Name(None),
                    _ if has_high_bit => Literal::OtherValue,
                    _ => literal,
                };
                match low_bits {
                    0x7f => FieldState::LongLength { literal, length: low_bits, shift: 0 },
                    length => FieldState::text(literal, length),
                }
            }
            FieldState::LongLength { literal, length, shift } => {
                let length = length.saturating_add(low_bits.checked_shl(shift).unwrap_or(0));
                match has_high_bit {
                    true => FieldState::LongLength { literal, length, shift: shift.saturating_add(7) },
                    false => FieldState::text(literal, length),
                }
            }
            FieldState::Text { mut literal, left } => {
                match &mut literal {
                    Literal::Name(matched) => {
                        *matched = matched.filter(|at| AUTHORITY.get(*at) == Some(&*byte)).map(|at| at + 1);
                    }
                    Literal::Authority(state) => state.rewrite(byte),
                    Literal::OtherValue => {}
                }
                FieldState::text(literal, left - 1)
            }
        }
    }

    fn start(byte: u8) -> FieldState {
        let (index_mask, has_value) = match byte {
            // An indexed field, a literal with indexing, a table size update, a literal without indexing.
            0x80.. => (0x7f, false),
            0x40.. => (0x3f, true),
            0x20.. => (0x1f, false),
            _ => (0x0f, true),
        };
        match byte & index_mask {
            index if index == index_mask => FieldState::Index { has_value },
            _ if !has_value => FieldState::Start,
            0 => FieldState::Length(Literal::Name(Some(0))),
            AUTHORITY_INDEX => FieldState::Length(Literal::Authority(AuthorityState::default())),
            _ => FieldState::Length(Literal::OtherValue),
        }
    }

    fn text(literal: Literal, left: usize) -> FieldState {
        match literal {
            _ if left > 0 => FieldState::Text { literal, left },
            Literal::Name(matched) if matched == Some(AUTHORITY.len()) => {
                FieldState::Length(Literal::Authority(AuthorityState::default()))
            }
            Literal::Name(_) => FieldState::Length(Literal::OtherValue),
            Literal::Authority(_) | Literal::OtherValue => FieldState::Start,
        }
    }
}

#[derive(Clone, Copy, Default)]
struct AuthorityState {
    in_brackets: bool,
    has_port: bool,
    /// A comma or a percent sign has appeared outside an IPv6 address.
    is_list: bool,
}

impl AuthorityState {
    fn rewrite(&mut self, byte: &mut u8) {
        self.is_list |= !self.in_brackets && matches!(*byte, b',' | b'%');
        match *byte {
            b':' if !self.in_brackets && !self.has_port => self.has_port = true,
            b':' | b'[' | b']' | b'%' if self.is_list => *byte = b'-',
            b'[' => self.in_brackets = true,
            b']' => self.in_brackets = false,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests;
