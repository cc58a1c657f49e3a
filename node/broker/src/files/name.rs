//! Sanitizes file names, which come from untrusted clients and are used by others to store files.

/// Bytes of a name, as most file systems have it.
const NAME_BYTES_MAX: usize = 255;
/// That of a file without one.
const UNNAMED: &str = "file";

/// Returns the last component of a path, without control characters and short enough for a file system.
pub fn cleaned(name: &str) -> String {
    let last = name.rsplit(['/', '\\']).next().unwrap_or_default();
    let kept: String = last.chars().filter(|c| !c.is_control() && !turns_text(*c)).collect();
    let name = kept.trim().trim_end_matches('.');
    let name = name[..name.floor_char_boundary(NAME_BYTES_MAX)].trim_end();
    if name.is_empty() { UNNAMED.to_owned() } else { name.to_owned() }
}

/// Characters that have text shown in another direction: with them `gpj.exe` looks like a picture.
fn turns_text(c: char) -> bool {
    matches!(c, '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_a_name_and_no_path() {
        let cases = [
            ("report.pdf", "report.pdf"),
            ("../../etc/passwd", "passwd"),
            ("C:\\Users\\me\\r.txt", "r.txt"),
            ("a\r\nset-cookie: b\0", "aset-cookie: b"),
            ("photo\u{202e}gpj.exe", "photogpj.exe"),
            ("Übersicht 2026.xlsx", "Übersicht 2026.xlsx"),
            ("..", "file"),
            ("folder/", "file"),
            ("", "file"),
        ];
        for (name, expected) in cases {
            assert_eq!(cleaned(name), expected, "{name:?}");
        }
        assert_eq!(cleaned(&"ü".repeat(300)).len(), 254);
    }
}
