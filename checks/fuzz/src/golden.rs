//! Golden files, which keep the formats on disk and between nodes from changing by accident.

use std::fmt::Write;
use std::path::Path;

/// Bytes in a line of a file.
const LINE_BYTES: usize = 32;

/// Compares an encoder's output for a fixed value with `checks/fuzz/golden/NAME.hex`. To change a format on purpose, decide
/// how the old one is read or rejected, then run the test with `WEFT_BLESS=1` to rewrite the file.
///
/// # Panics
/// Panics if the bytes differ.
pub fn golden(name: &str, bytes: &[u8]) {
    compare(name, bytes, std::env::var_os("WEFT_BLESS").is_some());
}

fn compare(name: &str, bytes: &[u8], rewrites: bool) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden").join(format!("{name}.hex"));
    let written = hex_dump(bytes);
    if rewrites {
        std::fs::write(&path, &written).expect("the file can be written");
    }
    let committed = std::fs::read_to_string(&path).unwrap_or_default();
    let differs = written.lines().zip(committed.lines()).position(|(now, then)| now != then);
    assert!(
        written == committed,
        "the format `{name}` has changed, first in line {} of {}. If that is intended, other versions must still read it or \
         reject it by its version: then run this test with WEFT_BLESS=1. It is now:\n{written}",
        differs.unwrap_or_else(|| written.lines().count().min(committed.lines().count())) + 1,
        path.display()
    );
}

/// Formats bytes as hex lines. Trailing zeros that fill more than a line are written as a count.
fn hex_dump(bytes: &[u8]) -> String {
    let zeros = bytes.iter().rev().take_while(|byte| **byte == 0).count();
    let (data, zeros) = if zeros > LINE_BYTES { (&bytes[..bytes.len() - zeros], zeros) } else { (bytes, 0) };
    let mut text = String::new();
    for line in data.chunks(LINE_BYTES) {
        // Writing to a String cannot fail.
        for byte in line {
            let _ = write!(text, "{byte:02x}");
        }
        text.push('\n');
    }
    if zeros > 0 {
        let _ = writeln!(text, "and {zeros} zeros");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeros_at_the_end_are_counted() {
        assert_eq!(
            hex_dump(&[[1; 33].as_slice(), &[0; 40]].concat()),
            format!("{}\n01\nand 40 zeros\n", "01".repeat(32))
        );
        assert_eq!(hex_dump(&[1, 0]), "0100\n");
    }

    #[test]
    fn another_byte_is_noticed() {
        golden("self", b"weft");
        assert!(std::panic::catch_unwind(|| compare("self", b"left", false)).is_err());
    }
}
