//! Splits text into documents.

/// One document of a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Document<'a> {
    /// The number of the line on which it starts, from 1.
    pub first_line: usize,
    /// Its text, without separators.
    pub text: &'a str,
}

/// Returns the documents of a text with LF line endings, without those that are blank.
///
/// A document ends at a line `---` outside strings, and a JSON object also where it closes.
pub fn split_documents(text: &str) -> Vec<Document<'_>> {
    let mut documents = Vec::new();
    let mut first_line = 1;
    let mut rest = text;
    while !rest.is_empty() {
        let (end, next) = first_document(rest);
        if !rest[..end].trim().is_empty() {
            documents.push(Document { first_line, text: &rest[..end] });
        }
        first_line += rest[..next].matches('\n').count();
        rest = &rest[next..];
    }
    documents
}

/// Returns where the first document ends, and where the next one starts.
fn first_document(text: &str) -> (usize, usize) {
    let is_json = text.trim_start().starts_with('{');
    let bytes = text.as_bytes();
    let mut depth = 0_usize;
    let mut at = 0;
    while at < bytes.len() {
        if (at == 0 || bytes[at - 1] == b'\n')
            && let Some(length) = separator_length(&text[at..])
        {
            return (at, at + length);
        }
        match bytes[at] {
            b'"' | b'\'' => at += string_length(&bytes[at..]),
            b'#' => at += text[at..].find('\n').unwrap_or(text.len() - at),
            b'}' if is_json && depth == 1 => return (at + 1, at + 1),
            byte => {
                depth = (depth + usize::from(byte == b'{')).saturating_sub(usize::from(byte == b'}'));
                at += 1;
            }
        }
    }
    (text.len(), text.len())
}

fn separator_length(text: &str) -> Option<usize> {
    let line = text.split_inclusive('\n').next()?;
    let after = line.strip_prefix("---")?.trim();
    (after.is_empty() || after.starts_with('#')).then_some(line.len())
}

/// Returns the length of the string at the start of `bytes`, with its quotes. An unclosed string is left to the parser.
fn string_length(bytes: &[u8]) -> usize {
    let quote = bytes[0];
    let delimiter = if bytes.starts_with(&[quote; 3]) { 3 } else { 1 };
    let mut at = delimiter;
    while at < bytes.len() && (delimiter == 3 || bytes[at] != b'\n') {
        let quotes = bytes[at..].iter().take(5).take_while(|byte| **byte == quote).count();
        if quotes >= delimiter {
            // A multi-line string can end with two quotes of its own.
            return at + if delimiter == 3 { quotes } else { 1 };
        }
        at += if quote == b'"' && bytes[at] == b'\\' { 2 } else { 1 };
    }
    at.min(bytes.len())
}
