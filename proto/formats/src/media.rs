//! Classifies media types as JSON or text.

/// `type/subtype` of a content type, without parameters. Compare it without regard to case.
pub(crate) fn essence(content_type: &str) -> &str {
    content_type.split(';').next().unwrap_or_default().trim()
}

/// Returns whether the subtype is `json` or ends with `+json`.
pub(crate) fn is_json(content_type: &str) -> bool {
    subtype(content_type).is_some_and(|subtype| format_of(&subtype) == "json")
}

/// Returns whether a content type denotes UTF-8 text.
pub(crate) fn is_text(content_type: &str) -> bool {
    const FORMATS: [&str; 8] =
        ["xml", "yaml", "toml", "javascript", "graphql", "sql", "x-ndjson", "x-www-form-urlencoded"];
    let lower = content_type.to_ascii_lowercase();
    let charset = lower.split(';').skip(1).find_map(|parameter| parameter.trim().strip_prefix("charset="));
    charset.is_none_or(|charset| matches!(charset.trim_matches('"'), "utf-8" | "utf8" | "us-ascii"))
        && (lower.starts_with("text/") || subtype(&lower).is_some_and(|subtype| FORMATS.contains(&format_of(&subtype))))
}

fn subtype(content_type: &str) -> Option<String> {
    essence(content_type).split_once('/').map(|(_, subtype)| subtype.to_ascii_lowercase())
}

/// Returns a subtype's suffix, such as `xml` for `atom+xml`, or the whole subtype if it has none.
fn format_of(subtype: &str) -> &str {
    subtype.rsplit('+').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_json_and_text_types() {
        for json in ["application/json", "Application/JSON; charset=utf-8", "application/geo+json", "text/json"] {
            assert!(is_json(json), "{json}");
        }
        for other in ["", "json", "application/json-seq", "text/plain", "application/vnd.json.thing"] {
            assert!(!is_json(other), "{other}");
        }
        for text in ["text/plain", "text/csv;charset=\"UTF-8\"", "application/atom+xml", "application/yaml"] {
            assert!(is_text(text), "{text}");
        }
        for other in ["", "text/plain; charset=latin1", "image/png", "application/protobuf"] {
            assert!(!is_text(other), "{other}");
        }
    }
}
