//! Parses and renders the `--format` template for printing events.

use std::time::{Duration, UNIX_EPOCH};

use weft_sdk::Event;

/// The field names allowed between braces.
const FIELDS: [&str; 10] = ["partition", "offset", "epoch", "time", "key", "data", "id", "type", "source", "subject"];

/// A parsed template: literal text and `{field}` placeholders.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Template(Vec<Piece>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Piece {
    Text(String),
    /// One of `FIELDS`.
    Field(&'static str),
}

impl std::str::FromStr for Template {
    type Err = String;

    fn from_str(text: &str) -> Result<Template, String> {
        let mut pieces = Vec::new();
        let mut plain = String::new();
        let mut rest = text;
        while let Some(letter) = rest.chars().next() {
            rest = &rest[letter.len_utf8()..];
            match letter {
                '{' => {
                    let (name, after) =
                        rest.split_once('}').ok_or("unclosed `{`; add `}`, or use `\\{` for a literal brace")?;
                    let known = FIELDS.into_iter().find(|field| *field == name);
                    let known = known
                        .ok_or_else(|| format!("unknown field {{{name}}}; expected one of {}", FIELDS.join(", ")))?;
                    pieces.extend([Piece::Text(std::mem::take(&mut plain)), Piece::Field(known)]);
                    rest = after;
                }
                '\\' => {
                    let escaped = rest.chars().next().ok_or("the template ends with an unescaped `\\`")?;
                    rest = &rest[escaped.len_utf8()..];
                    plain.push(match escaped {
                        't' => '\t',
                        'n' => '\n',
                        other => other,
                    });
                }
                other => plain.push(other),
            }
        }
        pieces.push(Piece::Text(plain));
        Ok(Template(pieces))
    }
}

impl Template {
    /// Renders an event. The key and the data are copied byte for byte.
    pub fn render(&self, partition: u32, offset: u64, epoch: u64, event: &Event) -> Vec<u8> {
        let mut line = Vec::new();
        for piece in &self.0 {
            match piece {
                Piece::Text(text) => line.extend_from_slice(text.as_bytes()),
                Piece::Field("partition") => line.extend_from_slice(partition.to_string().as_bytes()),
                Piece::Field("offset") => line.extend_from_slice(offset.to_string().as_bytes()),
                Piece::Field("epoch") => line.extend_from_slice(epoch.to_string().as_bytes()),
                Piece::Field("time") => line.extend_from_slice(time(event.time_ms).as_bytes()),
                Piece::Field("key") => line.extend_from_slice(&event.key),
                Piece::Field("id") => line.extend_from_slice(event.id.as_bytes()),
                Piece::Field("type") => line.extend_from_slice(event.r#type.as_bytes()),
                Piece::Field("source") => line.extend_from_slice(event.source.as_bytes()),
                Piece::Field("subject") => line.extend_from_slice(event.subject.as_bytes()),
                Piece::Field(_) => line.extend_from_slice(&event.data),
            }
        }
        line
    }
}

/// Formats Unix milliseconds as RFC 3339 in UTC. Times before 1970 or after 9999 are printed as the number itself.
pub fn time(time_ms: i64) -> String {
    const LAST_MS: u64 = 253_402_300_799_999;
    match u64::try_from(time_ms) {
        Ok(ms) if ms <= LAST_MS => humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(ms)).to_string(),
        _ => time_ms.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renders_fields_and_preserves_bytes() {
        let event =
            Event { key: "k".into(), data: vec![0xff, b'{'].into(), time_ms: 1_700_000_000_123, ..Event::default() };
        let fill = |text: &str| text.parse::<Template>().expect("a template").render(1, 22, 3, &event);
        assert_eq!(fill("{partition}/{offset}\\t{key}"), b"1/22\tk");
        assert_eq!(fill("\\{{data}}"), b"{\xff{}");
        assert_eq!(fill("{time}"), b"2023-11-14T22:13:20.123Z");
        assert_eq!(time(-1), "-1");
        assert_eq!(time(i64::MAX), i64::MAX.to_string());
    }

    #[test]
    fn rejects_invalid_templates() {
        let refused = |text: &str| text.parse::<Template>().expect_err("it is refused");
        assert!(refused("{value}").contains("{value}") && refused("{value}").contains("data"));
        assert!(refused("{key").contains('}'));
        assert!(refused("a\\").contains('\\'));
    }
}
