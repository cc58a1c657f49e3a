//! Syntax errors and their positions.

use std::fmt;

/// The first syntax error in a file. Displays as `LINE:COLUMN: MESSAGE`, to follow the file's name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyntaxError {
    /// The line, starting at 1.
    pub line: usize,
    /// The column in characters, starting at 1.
    pub column: usize,
    /// The problem.
    pub message: String,
}

impl SyntaxError {
    /// An error at byte `offset` of `source`.
    pub(crate) fn new(source: &str, offset: usize, message: impl Into<String>) -> SyntaxError {
        let before = &source[..offset];
        SyntaxError {
            line: before.matches('\n').count() + 1,
            column: before.chars().rev().take_while(|letter| *letter != '\n').count() + 1,
            message: message.into(),
        }
    }
}

impl fmt::Display for SyntaxError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.line, self.column, self.message)
    }
}

impl std::error::Error for SyntaxError {}
