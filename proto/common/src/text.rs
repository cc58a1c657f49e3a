//! Text that people write and read: decodes text files, and escapes control characters for terminals.

use std::borrow::Cow;
use std::fmt::Write;

/// The reason why bytes are not text. Lines are numbered from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncodingError {
    /// A byte sequence is invalid.
    #[error("the file is not valid {encoding} in line {line}; save it as UTF-8")]
    Malformed {
        /// The name of the encoding.
        encoding: &'static str,
        /// The line of the first invalid sequence.
        line: usize,
    },
    /// Binary data and other encodings can be valid UTF-8, but have NUL characters.
    #[error("the file has a NUL character in line {line}; save it as UTF-8 text")]
    Nul {
        /// The line of the first one.
        line: usize,
    },
}

/// Decodes a text file as UTF-8, or as UTF-16 if it starts with that byte order mark (BOM). The BOM is removed.
///
/// # Errors
/// Returns an error if the bytes are invalid in that encoding, or if the text has a NUL character.
pub fn decode(bytes: &[u8]) -> Result<String, EncodingError> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    if is_malformed {
        let line = line_of(&text, char::REPLACEMENT_CHARACTER);
        return Err(EncodingError::Malformed { encoding: encoding.name(), line });
    }
    if text.contains('\0') {
        return Err(EncodingError::Nul { line: line_of(&text, '\0') });
    }
    Ok(text.into_owned())
}

fn line_of(text: &str, character: char) -> usize {
    text.lines().take_while(|line| !line.contains(character)).count() + 1
}

/// Removes a leading UTF-8 byte order mark from JSON that is not read from a file: a request, an event or a stored schema.
pub fn without_bom(json: &[u8]) -> &[u8] {
    json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json)
}

/// Returns whether a character can control a terminal or rearrange the text around it.
///
/// These are the C0 and C1 controls, DEL, the line and paragraph separators, and the bidirectional embeddings, overrides
/// and isolates. The replicated check of principal names uses this set, so changing it requires a feature level.
pub fn is_control(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes the [control characters](is_control) in `text`, except those in `kept`.
///
/// The escapes are those of JSON (`\n`, `\u001b`), so a line of JSON keeps its value.
pub fn escape<'a>(text: &'a str, kept: &[char]) -> Cow<'a, str> {
    let is_escaped = |character: char| is_control(character) && !kept.contains(&character);
    if !text.contains(is_escaped) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len() + 8);
    for character in text.chars() {
        match character {
            _ if !is_escaped(character) => escaped.push(character),
            '\n' => escaped.push_str("\\n"),
            '\r' => escaped.push_str("\\r"),
            '\t' => escaped.push_str("\\t"),
            _ => {
                // Writing to a `String` cannot fail.
                let _ = write!(escaped, "\\u{:04x}", u32::from(character));
            }
        }
    }
    Cow::Owned(escaped)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn control_characters_are_escaped_and_other_text_is_kept() {
        assert_eq!(escape("\x1b]0;x\x07\r\n\t", &[]), r"\u001b]0;x\u0007\r\n\t");
        assert_eq!(escape("\0\x7f\u{9b}\u{202e}\u{2066}\u{2028}", &[]), r"\u0000\u007f\u009b\u202e\u2066\u2028");
        assert_eq!(escape("a\tb\n", &['\t']), "a\tb\\n");
        let plain = "Zürich \\ 東京 שלום 👩\u{200d}🎨";
        assert_eq!(escape(plain, &[]), plain);
    }

    #[test]
    fn errors_name_the_cause_and_the_line() {
        let malformed = |encoding, line| Err(EncodingError::Malformed { encoding, line });
        assert_eq!(decode(b"tea\r\ncaf\xe9"), malformed("UTF-8", 2));
        assert_eq!(decode(b"\xff\xfea"), malformed("UTF-16LE", 1));
        assert_eq!(decode(b"\xff\xfe\x00\xd8"), malformed("UTF-16LE", 1));
        assert_eq!(decode(b"a\0b\0"), Err(EncodingError::Nul { line: 1 }), "UTF-16 without a BOM");
        assert_eq!(decode(b"\xff\xfe\0\0a\0\0\0"), Err(EncodingError::Nul { line: 1 }), "UTF-32");
    }

    proptest! {
        #[test]
        fn every_encoding_with_a_bom_gives_the_same_text(characters: Vec<char>) {
            let text = String::from_iter(characters).replace('\0', "");
            let marked = format!("\u{feff}{text}");
            let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [marked.as_bytes(), &little, &big] {
                prop_assert_eq!(decode(bytes), Ok(text.clone()));
            }
        }
    }
}
