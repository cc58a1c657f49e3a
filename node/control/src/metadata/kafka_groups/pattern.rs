//! The regular expressions by which Kafka consumers subscribe to topics. As in Kafka, they have RE2's syntax and match whole names.

use std::fmt;

use regex_automata::meta::Regex;
use regex_automata::util::syntax;

/// The length of a pattern.
const PATTERN_BYTES_MAX: usize = 16 << 10;
/// The size of a compiled pattern.
const COMPILED_BYTES_MAX: usize = 1 << 20;

/// Why a regular expression cannot select topics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PatternError {
    /// It is malformed, for this reason.
    Syntax(String),
    /// It is too long, or too large when compiled.
    TooLarge,
    /// Matching the namespace's topics takes longer than a heartbeat may.
    TooSlow,
}

impl fmt::Display for PatternError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "the subscription's regular expression ")?;
        match self {
            PatternError::Syntax(reason) => write!(out, "is invalid: {reason}"),
            PatternError::TooLarge => write!(out, "exceeds 16 KiB, or 1 MiB when compiled: simplify it"),
            PatternError::TooSlow => write!(out, "takes too long to match the namespace's topics: simplify it"),
        }
    }
}

pub(super) struct TopicPattern(Regex);

impl TopicPattern {
    pub(super) fn new(pattern: &str) -> Result<TopicPattern, PatternError> {
        if pattern.len() > PATTERN_BYTES_MAX {
            return Err(PatternError::TooLarge);
        }
        let pattern = without_quotes(pattern);
        // Topic names are ASCII, and classes such as `\w` are far smaller without Unicode. Only `\p` and the like need it.
        let ascii = syntax::Config::new().unicode(false).utf8(false);
        let config = if syntax::parse_with(&pattern, &ascii).is_ok() { ascii } else { syntax::Config::new() };
        // The pattern is checked alone, because the group around it would make `a)|(b` valid.
        syntax::parse_with(&pattern, &config).map_err(|error| {
            let text = error.to_string();
            PatternError::Syntax(text.lines().last().unwrap_or_default().trim_start_matches("error: ").to_owned())
        })?;
        let limits = Regex::config().nfa_size_limit(Some(COMPILED_BYTES_MAX)).utf8_empty(false);
        match Regex::builder().syntax(config).configure(limits).build(&format!(r"\A(?:{pattern})\z")) {
            Ok(regex) => Ok(TopicPattern(regex)),
            Err(error) if error.size_limit().is_some() => Err(PatternError::TooLarge),
            Err(error) => Err(PatternError::Syntax(error.to_string())),
        }
    }

    pub(super) fn matches(&self, name: &str) -> bool {
        self.0.is_match(name)
    }
}

/// Replaces `\Q...\E`, which Java's `Pattern.quote` produces and the engine lacks, with escaped characters.
fn without_quotes(pattern: &str) -> String {
    let mut plain = String::with_capacity(pattern.len());
    let mut rest = pattern;
    while let Some((before, escaped)) = rest.split_once('\\') {
        plain.push_str(before);
        if let Some(quoted) = escaped.strip_prefix('Q') {
            let (literal, after) = quoted.split_once(r"\E").unwrap_or((quoted, ""));
            plain.extend(literal.chars().map(|character| format!(r"\x{{{:x}}}", u32::from(character))));
            rest = after;
        } else {
            let (character, after) = escaped.split_at(escaped.chars().next().map_or(0, char::len_utf8));
            plain.extend([r"\", character]);
            rest = after;
        }
    }
    plain + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_whole_names() {
        for (pattern, name, expected) in [
            ("orders.*", "orders.eu", true),
            ("orders", "orders.eu", false),
            ("a|b", "ab", false),
            ("(^orders.*)|(^refunds)", "refunds", true),
            (r"\Qorders.\E\w{2,200}", "orders.eu", true),
            (r"\Qorders.\E\w+", "orders-eu", false),
            (r"a\\Q", r"a\Q", true),
            (r"(?i)\p{L}+", "Orders", true),
        ] {
            assert_eq!(TopicPattern::new(pattern).map(|it| it.matches(name)), Ok(expected), "{pattern} {name}");
        }
    }

    #[test]
    fn rejects_malformed_and_oversized_patterns() {
        for pattern in ["a)|(b", "[", "*", r"a\", "(?!a)b", r"(a)\1"] {
            assert!(matches!(TopicPattern::new(pattern), Err(PatternError::Syntax(_))), "{pattern}");
        }
        for pattern in ["(a{1000}){1000}".to_owned(), "a".repeat(PATTERN_BYTES_MAX + 1)] {
            assert_eq!(TopicPattern::new(&pattern).err(), Some(PatternError::TooLarge));
        }
    }
}
