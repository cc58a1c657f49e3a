//! Sanitizes file names, which come from untrusted clients and are used by others to store files.

/// The name length limit of most file systems.
const NAME_BYTES_MAX: usize = 255;
/// The fallback for an empty name.
const UNNAMED: &str = "file";

/// Returns the last component of a path, without control characters and short enough for a file system.
pub fn sanitize_file_name(name: &str) -> String {
    let last = name.rsplit(['/', '\\']).next().unwrap_or_default();
    let printable: String = last.chars().filter(|c| !c.is_control() && !is_bidi_control(*c)).collect();
    let name = printable.trim().trim_end_matches('.');
    let name = name[..name.floor_char_boundary(NAME_BYTES_MAX)].trim_end();
    if name.is_empty() { UNNAMED.to_owned() } else { name.to_owned() }
}

/// Whether `c` changes the text direction. Such characters can make `gpj.exe` look like an image.
fn is_bidi_control(c: char) -> bool {
    matches!(c, '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strips_paths_and_control_characters() {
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
            assert_eq!(sanitize_file_name(name), expected, "{name:?}");
        }
        assert_eq!(sanitize_file_name(&"ü".repeat(300)).len(), 254);
    }
}
