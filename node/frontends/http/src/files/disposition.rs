//! Parses and formats file names in `Content-Disposition` headers.
//!
//! Sources: RFC 6266; RFC 8187 for `filename*`.

use http::HeaderValue;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// All but `attr-char` of RFC 8187.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'!')
    .remove(b'#')
    .remove(b'$')
    .remove(b'&')
    .remove(b'+')
    .remove(b'-')
    .remove(b'.')
    .remove(b'^')
    .remove(b'_')
    .remove(b'`')
    .remove(b'|')
    .remove(b'~');

/// Returns the header's file name, without sanitizing it. `filename*` takes precedence over `filename`.
pub(super) fn read(header: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(header);
    let mut plain = None;
    let mut extended = None;
    let mut rest = text.split_once(';').map_or("", |(_, parameters)| parameters);
    while let Some((name, value)) = rest.split_once('=') {
        let (value, remainder) = value_of(value.trim_start());
        match name.trim().to_ascii_lowercase().as_str() {
            "filename" => plain = Some(value),
            "filename*" => extended = decoded(&value),
            _ => {}
        }
        rest = remainder.split_once(';').map_or("", |(_, parameters)| parameters);
    }
    extended.or(plain)
}

/// Splits a token or quoted string off the start of `text`, and returns it with the remainder.
fn value_of(text: &str) -> (String, &str) {
    let Some(quoted) = text.strip_prefix('"') else {
        let end = text.find(';').unwrap_or(text.len());
        return (text[..end].trim().to_owned(), &text[end..]);
    };
    let mut value = String::new();
    let mut chars = quoted.char_indices().peekable();
    while let Some((at, c)) = chars.next() {
        match c {
            '"' => return (value, &quoted[at + 1..]),
            // Some clients send Windows paths without escaping the backslashes.
            '\\' => value.push(chars.next_if(|(_, next)| matches!(next, '"' | '\\')).map_or('\\', |(_, next)| next)),
            _ => value.push(c),
        }
    }
    (value, "")
}

/// `UTF-8'LANGUAGE'percent-encoded`.
fn decoded(value: &str) -> Option<String> {
    let [charset, _, text] = value.splitn(3, '\'').collect::<Vec<_>>()[..] else { return None };
    let text = percent_decode_str(text);
    charset.eq_ignore_ascii_case("utf-8").then(|| text.decode_utf8().ok().map(Into::into))?
}

/// Builds a header that makes browsers save the file as `name` instead of rendering it.
pub(super) fn attachment(name: &str) -> HeaderValue {
    let plain: String =
        name.chars().map(|c| if matches!(c, ' '..='~') && !matches!(c, '"' | '\\' | '%') { c } else { '_' }).collect();
    let encoded = utf8_percent_encode(name, ENCODED);
    let header = format!("attachment; filename=\"{plain}\"; filename*=UTF-8''{encoded}");
    HeaderValue::try_from(header).expect("it is plain text")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_in_each_way_to_write_them() {
        let cases = [
            (r#"attachment; filename="a b.txt""#, Some("a b.txt")),
            ("attachment; filename=a.txt; size=3", Some("a.txt")),
            (r#"form-data; name="file"; filename="a\"b;c.txt""#, Some("a\"b;c.txt")),
            (r#"form-data; name="f"; filename="C:\dir\a.txt""#, Some(r"C:\dir\a.txt")),
            ("attachment; filename=\"e.txt\"; filename*=UTF-8''%C3%BCber.txt", Some("über.txt")),
            ("attachment; filename*=UTF-8''%FF; filename=e.txt", Some("e.txt")),
            (r#"form-data; name="über"; filename="über.txt""#, Some("über.txt")),
            (r#"form-data; name="file"; filename="""#, Some("")),
            (r#"form-data; name="text""#, None),
            ("inline", None),
        ];
        for (header, name) in cases {
            assert_eq!(read(header.as_bytes()).as_deref(), name, "{header}");
        }
    }

    #[test]
    fn fuzz_dispositions_are_read_as_they_are_written() {
        let name = "Über \"50%\".pdf";
        let header = attachment(name);
        assert!(header.to_str().is_ok_and(|text| text.contains(r#"filename="_ber _50__.pdf""#)), "{header:?}");
        assert_eq!(read(header.as_bytes()).as_deref(), Some(name));
        weft_fuzz::run(&[header.as_bytes().to_vec(), b"form-data; name=\"a\\\"b\"; filename=x".to_vec()], |input| {
            if let Some(name) = read(input) {
                assert_eq!(read(attachment(&name).as_bytes()), Some(name));
            }
        });
    }
}
