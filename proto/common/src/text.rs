//! Text that people write and read: decodes text files, and escapes control characters for terminals.

use std::borrow::Cow;
use std::fmt::Write;

/// The contents of a file are not text in a supported encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the file is not valid {encoding}; save it as UTF-8")]
pub struct EncodingError {
    encoding: &'static str,
}

/// Decodes a text file as UTF-8, or as UTF-16 if it starts with that byte order mark (BOM). The BOM is removed.
///
/// # Errors
/// Returns an error if the bytes are invalid in that encoding.
pub fn decode(bytes: &[u8]) -> Result<String, EncodingError> {
    match bytes {
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => {
            std::str::from_utf8(rest).map(str::to_owned).map_err(|_| EncodingError { encoding: "UTF-8" })
        }
    }
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, EncodingError> {
    let (pairs, rest) = bytes.as_chunks();
    let text = char::decode_utf16(pairs.iter().copied().map(unit)).collect::<Result<String, _>>();
    text.ok().filter(|_| rest.is_empty()).ok_or(EncodingError { encoding: "UTF-16" })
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
    fn invalid_bytes_are_rejected() {
        for bytes in [&b"caf\xe9"[..], b"\xff\xfea", b"\xff\xfe\x00\xd8"] {
            assert!(decode(bytes).is_err(), "{bytes:?}");
        }
    }

    proptest! {
        #[test]
        fn every_encoding_with_a_bom_gives_the_same_text(characters: Vec<char>) {
            let text = String::from_iter(characters);
            let marked = format!("\u{feff}{text}");
            let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [marked.as_bytes(), &little, &big] {
                prop_assert_eq!(decode(bytes), Ok(text.clone()));
            }
        }
    }
}
