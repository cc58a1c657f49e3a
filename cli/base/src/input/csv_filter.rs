//! Prepares CSV for the parser, which cannot skip spaces before a quoted field and does not report an unclosed quote.

use std::io::{self, Read};

/// How the fields of a file are separated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Separator {
    pub(super) delimiter: u8,
    /// Whether spaces at the start of a field are padding, as in `a, b`.
    pub(super) is_padded: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FieldState {
    Start,
    /// At the start of a line, after a carriage return.
    AfterReturn,
    Unquoted,
    Quoted,
    /// After a quote in a quoted field: its end, or the first half of an escaped quote.
    AfterQuote,
}

/// Removes padding, and turns each line ending outside quotes into a line feed, which the parser counts.
pub(super) struct CsvFilter<R> {
    input: R,
    separator: Separator,
    state: FieldState,
    has_ended: bool,
}

/// Returns a parser that yields every row, including the header, whatever its length.
pub(super) fn parser<R: Read>(input: R, separator: Separator) -> csv::Reader<CsvFilter<R>> {
    let filter = CsvFilter { input, separator, state: FieldState::Start, has_ended: false };
    csv::ReaderBuilder::new().has_headers(false).flexible(true).delimiter(separator.delimiter).from_reader(filter)
}

impl<R> CsvFilter<R> {
    /// Returns whether the input has ended inside a quoted field.
    pub(super) fn has_unclosed_quote(&self) -> bool {
        self.has_ended && self.state == FieldState::Quoted
    }

    /// Returns the byte to pass on, if any.
    fn filter(&mut self, byte: u8) -> Option<u8> {
        use FieldState::{AfterQuote, AfterReturn, Quoted, Start, Unquoted};
        let (state, passed) = match (self.state, byte) {
            (Quoted, b'"') => (AfterQuote, Some(byte)),
            (Quoted, _) | (Start | AfterReturn | AfterQuote, b'"') => (Quoted, Some(byte)),
            (AfterReturn, b'\n') => (Start, None),
            (_, b'\r') => (AfterReturn, Some(b'\n')),
            _ if byte == b'\n' || byte == self.separator.delimiter => (Start, Some(byte)),
            (Start | AfterReturn, b' ') if self.separator.is_padded => (Start, None),
            _ => (Unquoted, Some(byte)),
        };
        self.state = state;
        passed
    }
}

impl<R: Read> Read for CsvFilter<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut kept = 0;
        while kept == 0 && !self.has_ended && !buffer.is_empty() {
            let count = self.input.read(buffer)?;
            self.has_ended = count == 0;
            for index in 0..count {
                if let Some(byte) = self.filter(buffer[index]) {
                    buffer[kept] = byte;
                    kept += 1;
                }
            }
        }
        Ok(kept)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unclosed_quote_is_found_at_the_end() {
        for (text, is_unclosed) in [
            ("a,\"b\nc", true),
            ("a,\"b\"\"", true),
            ("a,\"b\"\n", false),
            ("a,5\" pipe\n", false),
            ("\"a\"\"b\",c", false),
            ("", false),
        ] {
            let mut parser = parser(text.as_bytes(), Separator { delimiter: b',', is_padded: false });
            parser.byte_records().for_each(drop);
            assert_eq!(parser.get_ref().has_unclosed_quote(), is_unclosed, "{text:?}");
        }
    }
}
