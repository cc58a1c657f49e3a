//! Parses terminal input into the keys that `weft top` handles. The backend's own parser panics on unexpected
//! sequences.

/// The action bound to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Key {
    Quit,
    NextTable,
    PreviousTable,
    /// Scrolls down by this many rows, or up if negative.
    Rows(isize),
    /// Scrolls down by this many pages, or up if negative.
    Pages(isize),
}

const ESCAPE: u8 = 0x1b;
const CTRL_C: u8 = 0x03;

/// Parses the bytes of one read and ignores unknown keys. A terminal writes each escape sequence at once, so a lone
/// escape byte is the Esc key.
pub(super) fn read(mut bytes: &[u8]) -> Vec<Key> {
    let mut keys = Vec::new();
    while !bytes.is_empty() {
        let length = match bytes {
            // ECMA-48 §5.4: parameters, then one final byte.
            [ESCAPE, b'[' | b'O', rest @ ..] => {
                rest.iter().position(|byte| (0x40..=0x7e).contains(byte)).map_or(bytes.len(), |at| at + 3)
            }
            _ => 1,
        };
        let (one, rest) = bytes.split_at(length);
        keys.extend(key(one));
        bytes = rest;
    }
    keys
}

fn key(bytes: &[u8]) -> Option<Key> {
    Some(match bytes {
        [b'q' | ESCAPE | CTRL_C] => Key::Quit,
        [b'\t'] | [ESCAPE, _, b'C'] => Key::NextTable,
        [ESCAPE, _, b'D' | b'Z'] => Key::PreviousTable,
        [ESCAPE, _, b'A'] => Key::Rows(-1),
        [ESCAPE, _, b'B'] => Key::Rows(1),
        [ESCAPE, _, b'5', b'~'] => Key::Pages(-1),
        [ESCAPE, _, b'6', b'~'] => Key::Pages(1),
        [ESCAPE, _, b'H'] | [ESCAPE, _, b'1' | b'7', b'~'] => Key::Rows(isize::MIN),
        [ESCAPE, _, b'F'] | [ESCAPE, _, b'4' | b'8', b'~'] => Key::Rows(isize::MAX),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_key_sequences() {
        for (sent, keys) in [
            ("q\x03\x1b", &[Key::Quit; 3][..]),
            ("\t\x1b[Z\x1b[C", &[Key::NextTable, Key::PreviousTable, Key::NextTable]),
            ("\x1b[B\x1bOA\x1b[6~\x1b[F", &[Key::Rows(1), Key::Rows(-1), Key::Pages(1), Key::Rows(isize::MAX)]),
            ("é\x1b[1;5A\x1b[999;;q\x1b[", &[]),
        ] {
            assert_eq!(read(sent.as_bytes()), keys, "{sent:?}");
        }
    }
}
