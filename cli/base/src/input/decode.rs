//! Converts text input to UTF-8, without replacing any invalid byte.

use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};

use crate::failure::Failure;

const BUFFER_BYTES: usize = 64 << 10;

/// Reads a small text file, with or without a byte order mark (BOM).
pub fn read_text(path: &Path) -> Result<String, Failure> {
    let unreadable = |error: &dyn std::error::Error| Failure::invalid(format!("{}: {error}", path.display()));
    let bytes = std::fs::read(path).map_err(|error| unreadable(&error))?;
    weft_common::text::decode(&bytes).map_err(|error| unreadable(&error))
}

/// Returns a reader of `input` as UTF-8, without its BOM. A BOM overrides `encoding`, which defaults to UTF-8.
///
/// The reader returns the text before the first invalid byte or NUL character, and then an error of kind `InvalidData`.
pub fn text_reader(input: impl Read, encoding: Option<&'static Encoding>) -> impl BufRead {
    BufReader::new(TextReader {
        input: BufReader::with_capacity(BUFFER_BYTES, input),
        decoder: encoding.unwrap_or(UTF_8).new_decoder(),
        decoded: Cursor::default(),
        state: InputState::Reading,
    })
}

struct TextReader<R> {
    input: R,
    decoder: Decoder,
    decoded: Cursor<Vec<u8>>,
    /// The state of the input after `decoded`.
    state: InputState,
}

enum InputState {
    Reading,
    Ended,
    Invalid(String),
}

impl<R: BufRead> TextReader<R> {
    fn refill(&mut self) -> io::Result<()> {
        let bytes = self.input.fill_buf()?;
        let is_last = bytes.is_empty();
        let mut decoded = String::with_capacity(BUFFER_BYTES);
        let (result, read) = self.decoder.decode_to_string_without_replacement(bytes, &mut decoded, is_last);
        self.input.consume(read);

        self.state = match (decoded.find('\0'), result) {
            (Some(nul), _) => {
                decoded.truncate(nul);
                InputState::Invalid("the input has a NUL character, so it is not text".into())
            }
            (None, DecoderResult::Malformed(..)) => {
                InputState::Invalid(format!("the input is not valid {}", self.decoder.encoding().name()))
            }
            (None, DecoderResult::InputEmpty) if is_last => InputState::Ended,
            (None, _) => InputState::Reading,
        };
        self.decoded = Cursor::new(decoded.into_bytes());
        Ok(())
    }
}

impl<R: BufRead> Read for TextReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.decoded.fill_buf()?.is_empty() {
            match &self.state {
                InputState::Reading => self.refill()?,
                InputState::Ended => break,
                InputState::Invalid(cause) => return Err(io::Error::new(io::ErrorKind::InvalidData, cause.clone())),
            }
        }
        self.decoded.read(buffer)
    }
}
