//! Rewrites HTTP/1.1 request heads that common proxies accept and hyper rejects, before hyper reads them.
//!
//! It escapes the target, removes extra spaces from the request line, and drops headers with invalid names. It never decides
//! where a body ends: it stops after each head until hyper reports the body's length, so the two cannot disagree about which
//! bytes are a request. If the length is unknown, all remaining bytes of the connection pass unchanged.

use std::io::BufRead;

use bytes::{Buf, Bytes, BytesMut};
use http::HeaderName;
use tokio::io::ReadBuf;
use weft_net::http1::{RawTarget, escape_target};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Position {
    RequestLine,
    Headers,
    /// hyper has a whole head, and has not reported its body's length.
    EndOfHead,
    /// Within a body, with this many bytes left. Never 0.
    Body(u64),
    PassThrough,
}

/// The changes to one request head.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct HeadChanges {
    /// The original path and query, if hyper's URI differs from them.
    pub(super) raw_target: Option<RawTarget>,
    /// A proxy in front of this node may have read a dropped header as the body's length, so the connection must not be reused.
    pub(super) dropped_header: bool,
}

/// The bytes from one client on their way to hyper.
pub(super) struct RequestNormalizer {
    position: Position,
    input: BytesMut,
    /// Bytes at the start of `input` that contain no line break.
    scanned_bytes: usize,
    output: BytesMut,
    head_bytes: usize,
    head_bytes_max: usize,
    changes: HeadChanges,
}

impl RequestNormalizer {
    /// A head over `head_bytes_max` passes unchanged, for hyper to reject.
    pub(super) fn new(head_bytes_max: usize) -> RequestNormalizer {
        RequestNormalizer {
            position: Position::RequestLine,
            input: BytesMut::new(),
            scanned_bytes: 0,
            output: BytesMut::new(),
            head_bytes: 0,
            head_bytes_max,
            changes: HeadChanges::default(),
        }
    }

    /// Takes bytes from the client and returns how many at their start can go to hyper as they are. It buffers the others.
    pub(super) fn receive(&mut self, bytes: &[u8]) -> usize {
        let unchanged = if !self.is_empty() {
            0
        } else if self.position == Position::RequestLine
            && let Some(head_bytes) = plain_head_bytes(bytes)
            && self.head_bytes + head_bytes <= self.head_bytes_max
        {
            self.position = Position::EndOfHead;
            head_bytes
        } else {
            self.pass(bytes.len())
        };
        self.input.extend_from_slice(&bytes[unchanged..]);
        unchanged
    }

    /// Buffers bytes that were read before hyper requested them.
    pub(super) fn buffer(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    /// Moves buffered bytes to `buffer`, if any are ready.
    pub(super) fn read(&mut self, buffer: &mut ReadBuf<'_>) {
        if self.position == Position::EndOfHead && self.output.is_empty() {
            // hyper wants more although the head is complete, so it sees the request differently.
            self.position = Position::PassThrough;
        }
        if self.is_empty() {
            return;
        }
        self.normalize_lines();

        let from_head = self.output.len().min(buffer.remaining());
        buffer.put_slice(&self.output[..from_head]);
        self.output.advance(from_head);
        let from_body = self.pass(self.input.len().min(buffer.remaining()));
        buffer.put_slice(&self.input[..from_body]);
        self.input.advance(from_body);

        if self.is_empty() {
            // An idle connection keeps no buffers.
            self.input = BytesMut::new();
            self.output = BytesMut::new();
        }
    }

    /// Continues after a head that hyper has parsed. `body_bytes` is `None` for a chunked body.
    pub(super) fn head_parsed(&mut self, body_bytes: Option<u64>) -> HeadChanges {
        self.position = match (self.position, body_bytes) {
            (Position::EndOfHead, Some(0)) => Position::RequestLine,
            (Position::EndOfHead, Some(bytes)) => Position::Body(bytes),
            _ => Position::PassThrough,
        };
        self.head_bytes = 0;
        std::mem::take(&mut self.changes)
    }

    /// Passes all further bytes unchanged, after a protocol upgrade or at the end of the input.
    pub(super) fn pass_through(&mut self) {
        self.position = Position::PassThrough;
    }

    /// Returns whether the next byte starts a request.
    pub(super) fn is_between_requests(&self) -> bool {
        self.position == Position::RequestLine
    }

    /// Returns whether no bytes are buffered.
    pub(super) fn is_empty(&self) -> bool {
        self.input.is_empty() && self.output.is_empty()
    }

    /// Consumes up to `available` bytes that are not part of a head, and returns their number.
    fn pass(&mut self, available: usize) -> usize {
        match self.position {
            Position::PassThrough => available,
            Position::Body(left) if left > available as u64 => {
                self.position = Position::Body(left - available as u64);
                available
            }
            Position::Body(left) => {
                self.position = Position::RequestLine;
                left as usize
            }
            Position::RequestLine | Position::Headers | Position::EndOfHead => 0,
        }
    }

    fn normalize_lines(&mut self) {
        while matches!(self.position, Position::RequestLine | Position::Headers) {
            let line_break = self.input[self.scanned_bytes..].iter().position(|byte| *byte == b'\n');
            let line_bytes = line_break.map_or(self.input.len(), |index| self.scanned_bytes + index + 1);
            if self.head_bytes + line_bytes > self.head_bytes_max {
                return self.pass_through();
            }
            if line_break.is_none() {
                self.scanned_bytes = line_bytes;
                return;
            }
            self.scanned_bytes = 0;
            self.head_bytes += line_bytes;
            self.output.reserve(self.input.len());

            let line = self.input.split_to(line_bytes);
            let text = &line[..line_bytes - 1];
            let text = text.strip_suffix(b"\r").unwrap_or(text);
            match self.position {
                Position::RequestLine if text.is_empty() => {}
                Position::RequestLine => {
                    self.position = Position::Headers;
                    self.write_request_line(text);
                }
                _ if text.is_empty() => {
                    self.position = Position::EndOfHead;
                    self.output.extend_from_slice(&line);
                }
                _ if is_ignored_header(text) => self.changes.dropped_header = true,
                _ => self.output.extend_from_slice(&line),
            }
        }
    }

    fn write_request_line(&mut self, line: &[u8]) {
        let mut words = line.split(|byte| *byte == b' ').filter(|word| !word.is_empty());
        match [words.next(), words.next(), words.next(), words.next()] {
            [Some(method), Some(target), Some(version), None] if line.starts_with(method) => {
                let (origin, path) = target.split_at(path_start(target));
                let escaped = escape_target(path);
                // A `Uri` drops the fragment.
                if escaped != path || path.contains(&b'#') {
                    self.changes.raw_target = Some(RawTarget(Bytes::copy_from_slice(path)));
                }
                // RFC 9110 §2.5: a higher minor version is treated as the highest that is supported.
                let is_newer = matches!(version.strip_prefix(b"HTTP/1."), Some([b'2'..=b'9']));
                let version: &[u8] = if is_newer { b"HTTP/1.1" } else { version };
                let parts: [&[u8]; 6] = [method, b" ", origin, &escaped, b" ", version];
                parts.iter().for_each(|part| self.output.extend_from_slice(part));
            }
            _ => self.output.extend_from_slice(line),
        }
        self.output.extend_from_slice(b"\r\n");
    }
}

/// Returns the length of the head at the start of `bytes`, if it is complete and certainly needs no change. Most heads are.
fn plain_head_bytes(bytes: &[u8]) -> Option<usize> {
    let method_bytes = bytes.iter().position(|byte| !byte.is_ascii_uppercase()).filter(|bytes| *bytes > 0)?;
    let target = bytes[method_bytes..].strip_prefix(b" /")?;
    let is_plain = |byte: &u8| byte.is_ascii_graphic() && !matches!(byte, b'<' | b'>' | b'"' | b'`' | b'#');
    let mut rest = target[target.iter().position(|byte| !is_plain(byte))?..].strip_prefix(b" HTTP/1.1\r\n")?;
    while !rest.starts_with(b"\r\n") {
        let name_bytes = rest.iter().position(|byte| !byte.is_ascii_alphanumeric() && *byte != b'-')?;
        rest = rest[name_bytes..].strip_prefix(b":").filter(|_| name_bytes > 0)?;
        rest.skip_until(b'\n').ok()?;
    }
    Some(bytes.len() - rest.len() + 2)
}

/// Returns the length of the scheme and authority in a request target.
fn path_start(target: &[u8]) -> usize {
    if target.starts_with(b"/") {
        return 0;
    }
    let authority = target.windows(3).position(|bytes| bytes == b"://").map_or(target.len(), |index| index + 3);
    target[authority..].iter().position(|byte| b"/?#".contains(byte)).map_or(target.len(), |index| authority + index)
}

/// Returns whether a header line has no colon, or a name with invalid visible characters.
///
/// Whitespace in a name and control characters are left for hyper to reject, because parsers disagree about their meaning.
fn is_ignored_header(line: &[u8]) -> bool {
    let colon = line.iter().position(|byte| *byte == b':');
    let name = &line[..colon.unwrap_or(line.len())];
    let is_plain = name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'-') && !name.is_empty();
    if colon.is_some() && (is_plain || HeaderName::from_bytes(name).is_ok()) {
        return false;
    }
    !name.iter().any(u8::is_ascii_whitespace) && !line.iter().any(|byte| byte.is_ascii_control() && *byte != b'\t')
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds `input` in pieces, reports `body_bytes` for each head, and returns what hyper would read.
    fn normalize(input: &[u8], piece_bytes: usize, body_bytes: Option<u64>) -> (Vec<u8>, Vec<HeadChanges>) {
        let mut normalizer = RequestNormalizer::new(1 << 20);
        let mut output = Vec::new();
        let mut changes = Vec::new();
        for piece in input.chunks(piece_bytes) {
            output.extend_from_slice(&piece[..normalizer.receive(piece)]);
            loop {
                if normalizer.position == Position::EndOfHead && normalizer.output.is_empty() {
                    changes.push(normalizer.head_parsed(body_bytes));
                }
                let mut space = [0; 50];
                let mut buffer = ReadBuf::new(&mut space);
                normalizer.read(&mut buffer);
                if buffer.filled().is_empty() {
                    break;
                }
                output.extend_from_slice(buffer.filled());
            }
        }
        (output, changes)
    }

    #[test]
    fn rewrites_heads_and_never_bodies() {
        let body = "GET  /<a> HTTP/1.1\r\nx[]: 1\r\n\r\n";
        let sent = format!("\r\nPUT  http://h/<?q=\"  HTTP/1.2 \r\nx[]: 1\r\nbare\r\nx_y: 2\n\r\n{body}");
        let expected = format!("PUT http://h/%3C?q=%22 HTTP/1.1\r\nx_y: 2\n\r\n{body}");
        let expected_changes = || HeadChanges { raw_target: Some(RawTarget("/<?q=\"".into())), dropped_header: true };
        for piece_bytes in [1, 7, 1_000] {
            let (output, changes) = normalize(sent.repeat(2).as_bytes(), piece_bytes, Some(body.len() as u64));
            assert_eq!(String::from_utf8_lossy(&output), expected.repeat(2));
            assert_eq!(changes, [expected_changes(), expected_changes()]);

            let (output, _) = normalize(sent.repeat(2).as_bytes(), piece_bytes, None);
            assert_eq!(String::from_utf8_lossy(&output), format!("{expected}{sent}"), "after a chunked body");
        }
    }

    #[test]
    fn passes_a_plain_head_without_copying_it() {
        let head = b"POST /a?b=c HTTP/1.1\r\nHost: n\r\ncontent-length: 3\r\n\r\n";
        assert_eq!(RequestNormalizer::new(head.len()).receive(&[&head[..], b"abc"].concat()), head.len());
        assert_eq!(RequestNormalizer::new(head.len() - 1).receive(head), 0);
        assert!((0..head.len()).all(|end| plain_head_bytes(&head[..end]).is_none()));
        for index in 0..head.len() {
            for byte in b"\0\t\n\r \"#:<>[`a1\x7f\xff" {
                let mut changed = head.to_vec();
                changed[index] = *byte;
                assert_eq!(normalize(&changed, 1, Some(3)), normalize(&changed, 4_096, Some(3)), "{byte} at {index}");
            }
        }
    }

    #[test]
    fn keeps_ambiguous_headers_for_hyper_to_reject() {
        for line in ["content-length : 5", " content-length: 5", "content-length\x0b: 5", "x[]: 1\rcontent-length: 5"] {
            assert!(!is_ignored_header(line.as_bytes()), "{line:?}");
        }
    }

    #[test]
    fn fuzz_request_heads_in_any_pieces() {
        let seeds = [
            b"GET /a?q=\"<\xff HTTP/1.1\r\nhost: n\r\nx[]: 1\r\n\r\nabcPOST  http://h/` HTTP/1.0\n\nabc".to_vec(),
            b"GET /a?q=1 HTTP/1.1\r\nhost: n\r\nx-y: 1\r\n\r\nabcPUT / HTTP/1.1\r\n\r\nabc".to_vec(),
        ];
        weft_fuzz::run(&seeds, |input| {
            assert_eq!(normalize(input, 1, Some(3)), normalize(input, 4_096, Some(3)));
        });
    }
}
