//! Parses and formats filters.

use super::{Condition, FILTER_BYTES_MAX, FILTER_CONDITIONS_MAX, Filter};

/// The attributes that a filter can test.
const ATTRIBUTES: &str = "type, key, subject or header.NAME";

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
    /// Reads a filter.
    ///
    /// # Errors
    /// The text is malformed, is longer than `FILTER_BYTES_MAX`, or has more than `FILTER_CONDITIONS_MAX` conditions.
    pub fn parse(text: &str) -> Result<Filter, FilterError> {
        let mut reader = Reader { text, at: 0 };
        if text.len() > FILTER_BYTES_MAX {
            reader.at = text.floor_char_boundary(FILTER_BYTES_MAX);
            return Err(reader.error(format!("it exceeds the limit of {FILTER_BYTES_MAX} bytes")));
        }
        let mut conditions = Vec::new();
        loop {
            if conditions.len() == FILTER_CONDITIONS_MAX {
                return Err(reader.error(format!("it has more than {FILTER_CONDITIONS_MAX} conditions")));
            }
            conditions.push(reader.condition()?);
            reader.skip_space();
            if reader.rest().is_empty() {
                return Ok(Filter { conditions });
            }
            let before = reader.at;
            if reader.word(char::is_whitespace) != "and" {
                reader.at = before;
                return Err(reader.error("join conditions with `and`, and quote values that contain spaces"));
            }
        }
    }
}

/// Formats a value or name, in quotes if it would otherwise parse differently.
pub(super) fn written(value: &str) -> String {
    let plain = |c: char| !c.is_whitespace() && !matches!(c, '"' | '\\' | '=');
    if !value.is_empty() && value.chars().all(plain) {
        return value.to_owned();
    }
    format!("\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\""))
}

struct Reader<'a> {
    text: &'a str,
    /// In bytes, at the beginning of a character.
    at: usize,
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
        self.skip_space();
        let began = self.at;
        if self.rest().starts_with("header.") {
            self.at += "header.".len();
            let name = self.text("a header's name", |c| c.is_whitespace() || c == '=')?;
            let value = if self.equals() { Some(self.value()?) } else { None };
            return Ok(Condition::Header { name, value });
        }
        let name = self.word(|c| c.is_whitespace() || c == '=');
        let make = match name {
            "type" => Condition::Type,
            "key" => Condition::Key,
            "subject" => Condition::Subject,
            _ => {
                self.at = began;
                let found =
                    if name.is_empty() { "a condition is missing".into() } else { format!("{name:?} is unknown") };
                return Err(self.error(format!("{found}: use {ATTRIBUTES}")));
            }
        };
        if !self.equals() {
            return Err(self.error(format!("`= VALUE` is missing after {name}")));
        }
        self.value().map(make)
    }

    fn equals(&mut self) -> bool {
        let before = self.at;
        self.skip_space();
        let found = self.rest().starts_with('=');
        self.at = if found { self.at + 1 } else { before };
        found
    }

    fn value(&mut self) -> Result<String, FilterError> {
        self.skip_space();
        self.text("a value", char::is_whitespace)
    }

    /// Consumes a quoted text, or an unquoted one up to the first character for which `ends` is true.
    fn text(&mut self, expected: &str, ends: impl Fn(char) -> bool) -> Result<String, FilterError> {
        if !self.rest().starts_with('"') {
            let word = self.word(ends);
            let missing = || self.error(format!("{expected} is missing; write an empty one as \"\""));
            return if word.is_empty() { Err(missing()) } else { Ok(word.to_owned()) };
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
