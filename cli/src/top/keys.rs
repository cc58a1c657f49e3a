//! The keys that `weft top` knows, out of what a terminal sends. The backend's own parser panics on sequences that it does not expect.

/// What a key asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Key {
    Quit,
    NextTable,
    PreviousTable,
    /// So many rows down, or up.
    Rows(isize),
    /// The same in pages.
    Pages(isize),
}

const ESCAPE: u8 = 0x1b;
const CTRL_C: u8 = 0x03;

/// The keys in the bytes of one read; others are left out. A terminal writes the sequence of a key at once, so an escape with nothing
/// behind it is the key of that name.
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
    fn keys_are_told_apart() {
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
