//! Converts text input to UTF-8, without replacing any invalid byte.

use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8, UTF_16BE, UTF_16LE};

use crate::failure::Failure;

const BUFFER_BYTES: usize = 64 << 10;

/// Reads a small text file, with or without a byte order mark (BOM).
pub fn read_text(path: &Path) -> Result<String, Failure> {
    let unreadable = |error: &dyn std::error::Error| Failure::invalid(format!("{}: {error}", path.display()));
    let bytes = std::fs::read(path).map_err(|error| unreadable(&error))?;
    weft_common::text::decode(&bytes).map_err(|error| unreadable(&error))
}

/// Returns a reader of `input` as UTF-8, without its BOM. A BOM overrides `encoding`.
///
/// UTF-8 is passed through without validation, so that the caller can report the position of an invalid byte.
pub fn text_reader<'a>(
    mut input: impl Read + 'a,
    encoding: Option<&'static Encoding>,
) -> io::Result<Box<dyn BufRead + 'a>> {
    // Stops at a newline, so that a short line from a terminal or a pipe is not held back.
    let mut start = Vec::new();
    while start.len() < 4 && start.last() != Some(&b'\n') && input.by_ref().take(1).read_to_end(&mut start)? > 0 {}

    let unsupported = |message| Err(io::Error::new(io::ErrorKind::InvalidData, message));
    let (encoding, bom_bytes) = match (start.as_slice(), encoding) {
        (b"\xff\xfe\0\0" | b"\0\0\xfe\xff", _) => return unsupported("the input is UTF-32; save it as UTF-8"),
        (b"PK\x03\x04" | b"\xd0\xcf\x11\xe0", _) => {
            return unsupported("the input is a spreadsheet or an archive, not text; export it as CSV or unpack it");
        }
        ([0x1f, 0x8b, ..], _) => return unsupported("the input is compressed with gzip; decompress it first"),
        // UTF-16 without a BOM, if it starts with ASCII.
        ([1..=0x7f, 0, 1..=0x7f, 0], None) => (UTF_16LE, 0),
        ([0, 1..=0x7f, 0, 1..=0x7f], None) => (UTF_16BE, 0),
        (start, encoding) => Encoding::for_bom(start).unwrap_or((encoding.unwrap_or(UTF_8), 0)),
    };
    let input = BufReader::with_capacity(BUFFER_BYTES, Cursor::new(start.split_off(bom_bytes)).chain(input));
    if encoding == UTF_8 {
        return Ok(Box::new(input));
    }
    let decoder = encoding.new_decoder_without_bom_handling();
    let transcoder = Transcoder { input, decoder, decoded: Cursor::default(), state: TranscoderState::Reading };
    Ok(Box::new(BufReader::new(transcoder)))
}

struct Transcoder<R> {
    input: R,
    decoder: Decoder,
    decoded: Cursor<Vec<u8>>,
    /// The state of the input after `decoded`.
    state: TranscoderState,
}

enum TranscoderState {
    Reading,
    Ended,
    Malformed,
}

impl<R: BufRead> Transcoder<R> {
    fn refill(&mut self) -> io::Result<()> {
        let bytes = self.input.fill_buf()?;
        let is_last = bytes.is_empty();
        let capacity = self.decoder.max_utf8_buffer_length_without_replacement(bytes.len());
        let mut decoded = vec![0; capacity.unwrap_or(BUFFER_BYTES)];
        let (result, read, written) = self.decoder.decode_to_utf8_without_replacement(bytes, &mut decoded, is_last);
        self.input.consume(read);
        decoded.truncate(written);
        self.decoded = Cursor::new(decoded);
        self.state = match result {
            DecoderResult::Malformed(..) => TranscoderState::Malformed,
            DecoderResult::InputEmpty if is_last => TranscoderState::Ended,
            DecoderResult::InputEmpty | DecoderResult::OutputFull => TranscoderState::Reading,
        };
        Ok(())
    }
}

impl<R: BufRead> Read for Transcoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.decoded.fill_buf()?.is_empty() {
            match self.state {
                TranscoderState::Reading => self.refill()?,
                TranscoderState::Ended => break,
                TranscoderState::Malformed => {
                    let message = format!("the input is not valid {}", self.decoder.encoding().name());
                    return Err(io::Error::new(io::ErrorKind::InvalidData, message));
                }
            }
        }
        self.decoded.read(buffer)
    }
}
