//! XML. Values are written as elements, with the type of non-text values in attributes of Weft's namespace, so that
//! they round-trip. A document without that namespace is read as a map.

mod read;
mod write;

pub(super) use read::read;
pub(super) use write::write;

/// Declared on the root element of every document that Weft writes, to distinguish it from foreign XML.
const NAMESPACE: (&str, &str) = ("xmlns:weft", "urn:weft:data");
/// The attribute that holds a value's type. It is omitted for text and non-empty maps.
const TYPE: &str = "weft:type";
/// The attribute that holds a map key that is not a valid element name.
const NAME: &str = "weft:name";

/// Returns whether `name` is usable as an element name (XML 1.0, production 4, excluding `:` and the prefix `xml`).
fn is_element_name(name: &str) -> bool {
    let first = |letter: char| {
        matches!(letter, 'A'..='Z' | '_' | 'a'..='z' | '\u{C0}'..='\u{D6}' | '\u{D8}'..='\u{F6}' | '\u{F8}'..='\u{2FF}'
            | '\u{370}'..='\u{37D}' | '\u{37F}'..='\u{1FFF}' | '\u{200C}'..='\u{200D}' | '\u{2070}'..='\u{218F}'
            | '\u{2C00}'..='\u{2FEF}' | '\u{3001}'..='\u{D7FF}' | '\u{F900}'..='\u{FDCF}' | '\u{FDF0}'..='\u{FFFD}'
            | '\u{10000}'..='\u{EFFFF}')
    };
    let other = |letter| {
        first(letter)
            || matches!(letter, '-' | '.' | '0'..='9' | '\u{B7}' | '\u{300}'..='\u{36F}' | '\u{203F}'..='\u{2040}')
    };
    let is_reserved = name.get(..3).is_some_and(|start| start.eq_ignore_ascii_case("xml"));
    name.starts_with(first) && name.chars().all(other) && !is_reserved
}
