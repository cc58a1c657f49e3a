//! Parses and formats filters.

use std::collections::BTreeSet;

use super::words::{self, ANY_WORDS, WordPattern};
use super::{Condition, FILTER_BYTES_MAX, FILTER_CONDITIONS_MAX, FILTER_WORDS_MAX, Field, Filter, Test};

/// The attributes that a filter can test.
const ATTRIBUTES: &str = "type, key, subject or header.NAME";

/// The remedy for a value that begins with [`foreign_syntax`].
const SYNTAX_REMEDY: &str = "write `type = a`, `type = \"a b\"` or `type in (a, \"b c\")`";

/// Operators of other languages, which filters lack.
const FOREIGN_OPERATORS: &str = "!<>~&|,;^$";

/// A syntax error in a filter, with its position and a remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid filter at character {at}: {message}")]
pub struct FilterError {
    /// The character, from 1.
    pub at: usize,
    /// One sentence.
    pub message: String,
}

impl Filter {
    /// Reads a filter. Stored filters keep their meaning, so this accepts some that [`Filter::check`] rejects.
    ///
    /// # Errors
    /// The text is malformed, or exceeds `FILTER_BYTES_MAX`, `FILTER_CONDITIONS_MAX` or `FILTER_WORDS_MAX`.
    pub fn parse(text: &str) -> Result<Filter, FilterError> {
        Filter::read(text, false)
    }

    /// Checks the text of a new filter. An empty text means no filter.
    ///
    /// # Errors
    /// As for `parse`. A group acks the events that its filter excludes, so these are errors too: conditions that exclude each other,
    /// and a character outside double quotes that looks like a quote, an operator or a wildcard, but is not one.
    pub fn check(text: &str) -> Result<(), FilterError> {
        if text.is_empty() { Ok(()) } else { Filter::read(text, true).map(drop) }
    }

    fn read(text: &str, is_strict: bool) -> Result<Filter, FilterError> {
        let mut reader = Reader { text, at: 0, words_left: FILTER_WORDS_MAX, is_strict, wildcards: "" };
        if text.len() > FILTER_BYTES_MAX {
            reader.at = text.floor_char_boundary(FILTER_BYTES_MAX);
            return Err(reader.error(format!("it exceeds the limit of {FILTER_BYTES_MAX} bytes")));
        }
        let mut conditions = Vec::new();
        loop {
            if conditions.len() == FILTER_CONDITIONS_MAX {
                return Err(reader.error(format!("it has more than {FILTER_CONDITIONS_MAX} conditions")));
            }
            let condition = reader.condition()?;
            reader.check_compatible(&conditions, &condition)?;
            conditions.push(condition);
            reader.skip_space();
            if reader.rest().is_empty() {
                return Ok(Filter { conditions });
            }
            let before = reader.at;
            let remedy = match reader.word(char::is_whitespace) {
                "and" => continue,
                "or" => "join conditions with `and`, and list alternatives as in `type in (a, b)`",
                _ => "join conditions with `and`, and put values that contain spaces in double quotes",
            };
            reader.at = before;
            return Err(reader.error(remedy));
        }
    }
}

/// Formats a value or name, in quotes if it would otherwise parse differently.
pub(super) fn written(value: &str) -> String {
    let plain = |c: char| !c.is_whitespace() && !matches!(c, '"' | '\\' | '=');
    if !value.is_empty() && value.chars().all(plain) {
        return value.to_owned();
    }
    quoted(value)
}

/// Formats the values of `in` or `matches`.
pub(super) fn written_list(values: impl Iterator<Item = String>) -> String {
    let item = |value: String| {
        let needs_quotes = value.contains(ends_item) || foreign_syntax(&value).is_some();
        if needs_quotes { quoted(&value) } else { written(&value) }
    };
    format!("({})", values.map(item).collect::<Vec<_>>().join(", "))
}

/// Returns the first character of a value if other languages would read it as a quote, a list or the rest of `==`.
fn foreign_syntax(value: &str) -> Option<char> {
    value.chars().next().filter(|c| matches!(c, '\'' | '`' | '‘' | '’' | '“' | '”' | '„' | '[' | '{' | '(' | '='))
}

fn quoted(value: &str) -> String {
    format!("\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\""))
}

/// Whether a character ends an unquoted value of `in` or `matches`.
fn ends_item(c: char) -> bool {
    c.is_whitespace() || matches!(c, ',' | '(' | ')')
}

struct Reader<'a> {
    text: &'a str,
    /// In bytes, at the beginning of a character.
    at: usize,
    /// How many more words the filter's patterns can have.
    words_left: usize,
    /// Whether the rules of [`Filter::check`] apply.
    is_strict: bool,
    /// The characters that are wildcards at this position.
    wildcards: &'static str,
}

impl<'a> Reader<'a> {
    fn rest(&self) -> &'a str {
        &self.text[self.at..]
    }

    fn error(&self, message: impl Into<String>) -> FilterError {
        FilterError { at: self.text[..self.at].chars().count() + 1, message: message.into() }
    }

    fn skip_space(&mut self) {
        self.at = self.text.len() - self.rest().trim_start().len();
    }

    /// Consumes the text up to the first character for which `ends` is true.
    fn word(&mut self, ends: impl Fn(char) -> bool) -> &'a str {
        let rest = self.rest();
        let word = &rest[..rest.find(ends).unwrap_or(rest.len())];
        self.at += word.len();
        word
    }

    fn condition(&mut self) -> Result<Condition, FilterError> {
        self.wildcards = "";
        let field = self.field()?;
        if field == Field::Subject {
            self.wildcards = "*";
        }
        let after_field = self.at;
        if self.symbol('=') {
            self.skip_space();
            return Ok(Condition { field, test: Test::Equals(self.text("a value", char::is_whitespace)?) });
        }

        self.skip_space();
        let test = match self.word(ends_item) {
            "in" => Test::In(self.list(Reader::value)?),
            "matches" => Test::Matches(self.list(Reader::pattern)?),
            _ => {
                self.at = after_field;
                if !matches!(field, Field::Header(_)) {
                    let others = "the other operators are `in (A, B)` and `matches PATTERN`";
                    return Err(self.error(format!("`= VALUE` is missing after {field}; {others}")));
                }
                Test::Present
            }
        };
        Ok(Condition { field, test })
    }

    fn check_compatible(&self, earlier: &[Condition], next: &Condition) -> Result<(), FilterError> {
        match earlier.iter().find(|other| self.is_strict && (other.excludes(next) || next.excludes(other))) {
            Some(other) => Err(self.error(format!(
                "no event matches both `{other}` and `{next}`; for alternatives, write `{} in (A, B)`",
                next.field
            ))),
            None => Ok(()),
        }
    }

    /// Rejects an unquoted text with a character that its author probably meant as syntax.
    fn check_unquoted(&self, word: &str) -> Result<(), FilterError> {
        let has_literal_star = word.contains('*') && !self.wildcards.contains('*');
        let has_literal_hash = words::split(word).any(|it| it == ANY_WORDS) && !self.wildcards.contains(ANY_WORDS);
        let symbol = foreign_syntax(word).or_else(|| word.chars().find(|c| FOREIGN_OPERATORS.contains(*c)));
        let remedy = match symbol {
            Some(symbol) => format!("{symbol} has no meaning in a filter, so {SYNTAX_REMEDY}"),
            None if has_literal_star || has_literal_hash => "for wildcards, use `matches`".to_owned(),
            None => return Ok(()),
        };
        Err(self.error(format!(
            "`{word}` would be compared literally: {remedy}; to compare this text, write {}",
            quoted(word)
        )))
    }

    fn field(&mut self) -> Result<Field, FilterError> {
        self.skip_space();
        let began = self.at;
        if self.rest().starts_with("header.") {
            self.at += "header.".len();
            return self.text("a header's name", |c| c.is_whitespace() || c == '=').map(Field::Header);
        }
        match self.word(|c| c.is_whitespace() || c == '=') {
            "type" => Ok(Field::Type),
            "key" => Ok(Field::Key),
            "subject" => Ok(Field::Subject),
            name => {
                self.at = began;
                let found =
                    if name.is_empty() { "a condition is missing".into() } else { format!("{name:?} is unknown") };
                Err(self.error(format!("{found}: use {ATTRIBUTES}")))
            }
        }
    }

    /// Consumes `symbol` and the space before it, if it is next.
    fn symbol(&mut self, symbol: char) -> bool {
        let Some(rest) = self.rest().trim_start().strip_prefix(symbol) else { return false };
        self.at = self.text.len() - rest.len();
        true
    }

    /// Consumes `(A, B, ...)`, or one item without parentheses.
    fn list<T: Ord>(&mut self, item: fn(&mut Self) -> Result<T, FilterError>) -> Result<BTreeSet<T>, FilterError> {
        let has_parentheses = self.symbol('(');
        let mut items = BTreeSet::from([item(self)?]);
        while self.symbol(',') {
            if !has_parentheses {
                return Err(self.error("a list needs parentheses, as in `(a, b)`"));
            }
            items.insert(item(self)?);
        }
        if has_parentheses && !self.symbol(')') {
            self.skip_space();
            return Err(self.error("`,` or `)` is missing; quote values that contain spaces, commas or parentheses"));
        }
        Ok(items)
    }

    fn value(&mut self) -> Result<String, FilterError> {
        self.item("a value")
    }

    /// Consumes a value of `in` or `matches`.
    fn item(&mut self, expected: &str) -> Result<String, FilterError> {
        self.skip_space();
        // Taken literally, the value would match nothing, and a group would skip all its events.
        if let Some(symbol) = foreign_syntax(self.rest()) {
            return Err(self.error(format!("a value that begins with {symbol} needs double quotes; {SYNTAX_REMEDY}")));
        }
        self.text(expected, ends_item)
    }

    fn pattern(&mut self) -> Result<WordPattern, FilterError> {
        self.skip_space();
        let began = self.at;
        self.wildcards = "*#";
        let text = self.item("a pattern")?;
        WordPattern::parse(&text, &mut self.words_left).map_err(|problem| {
            self.at = began;
            self.error(problem)
        })
    }

    /// Consumes a quoted text, or an unquoted one up to the first character for which `ends` is true.
    fn text(&mut self, expected: &str, ends: impl Fn(char) -> bool) -> Result<String, FilterError> {
        if !self.rest().starts_with('"') {
            let began = self.at;
            let word = self.word(ends);
            if word.is_empty() {
                return Err(self.error(format!("{expected} is missing; write an empty one as \"\"")));
            }
            if self.is_strict {
                Reader { at: began, ..*self }.check_unquoted(word)?;
            }
            return Ok(word.to_owned());
        }
        let mut text = String::new();
        let mut escaped = false;
        for (index, c) in self.rest().char_indices().skip(1) {
            match c {
                '\\' if !escaped => escaped = true,
                '"' if !escaped => {
                    self.at += index + 1;
                    return Ok(text);
                }
                _ => {
                    text.push(c);
                    escaped = false;
                }
            }
        }
        Err(self.error("the quote is not closed"))
    }
}
