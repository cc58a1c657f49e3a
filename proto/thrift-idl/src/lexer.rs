//! Splits IDL text into tokens, and drops whitespace and comments.

use std::ops::Range;

use crate::SyntaxError;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Token<'a> {
    /// An identifier or a keyword; it may contain dots. The parser tells them apart, so a field can be named `list`.
    Word(&'a str),
    Integer(i64),
    Float,
    /// A string literal, with its escapes resolved.
    Literal(String),
    Symbol(char),
    End,
}

/// Returns the tokens with their byte ranges. The last token is [`Token::End`].
pub(crate) fn tokenize(source: &str) -> Result<Vec<(Token<'_>, Range<usize>)>, SyntaxError> {
    let mut tokens = Vec::new();
    let mut start = 0;
    while start < source.len() {
        let (token, length) = scan(&source[start..]).map_err(|message| SyntaxError::new(source, start, message))?;
        tokens.extend(token.map(|token| (token, start..start + length)));
        start += length;
    }
    tokens.push((Token::End, start..start));
    Ok(tokens)
}

/// Reads the token, comment or whitespace at the start of `text`, which is not empty. Returns its length in bytes.
fn scan(text: &str) -> Result<(Option<Token<'_>>, usize), String> {
    let (token, length) = match text.as_bytes() {
        [b' ' | b'\t' | b'\r' | b'\n', ..] => return Ok((None, 1)),
        [b'#', ..] | [b'/', b'/', ..] => return Ok((None, text.find('\n').unwrap_or(text.len()))),
        [b'/', b'*', ..] => return Ok((None, text[2..].find("*/").ok_or("unterminated comment")? + 4)),
        [b'a'..=b'z' | b'A'..=b'Z' | b'_', ..] => {
            let length = prefix_length(text, |byte| byte.is_ascii_alphanumeric() || b"_.".contains(byte));
            (Token::Word(&text[..length]), length)
        }
        [b'0'..=b'9' | b'+' | b'-', ..] | [b'.', b'0'..=b'9', ..] => number(text)?,
        [quote @ (b'"' | b'\''), ..] => literal(text, char::from(*quote))?,
        [symbol, ..] if b"{}()[]<>,;:=*&.".contains(symbol) => (Token::Symbol(char::from(*symbol)), 1),
        _ => return Err(format!("unexpected character {:?}", text.chars().next().unwrap_or_default())),
    };
    Ok((Some(token), length))
}

fn prefix_length(text: &str, accepts: fn(&u8) -> bool) -> usize {
    text.bytes().take_while(accepts).count()
}

fn number(text: &str) -> Result<(Token<'_>, usize), String> {
    let sign_length = |at: usize| usize::from(text[at..].starts_with(['+', '-']));
    let digits_end = |at: usize| at + prefix_length(&text[at..], u8::is_ascii_digit);
    let start = sign_length(0);
    let integer = |digits: Range<usize>, radix| {
        if digits.is_empty() {
            return Err("expected digits in the number".to_owned());
        }
        let value = i64::from_str_radix(&format!("{}{}", &text[..start], &text[digits.clone()]), radix);
        value.map(|value| (Token::Integer(value), digits.end)).map_err(|_| "integer does not fit in 64 bits".to_owned())
    };
    if let Some(digits) = text[start..].strip_prefix("0x") {
        return integer(start + 2..start + 2 + prefix_length(digits, u8::is_ascii_hexdigit), 16);
    }

    // A fraction or an exponent counts only if it has digits.
    let with_digits = |at: usize| Some(digits_end(at)).filter(|end| *end > at);
    let whole_end = digits_end(start);
    let mut end = whole_end;
    if text[end..].starts_with('.') {
        end = with_digits(end + 1).unwrap_or(end);
    }
    if text[end..].starts_with(['e', 'E']) {
        end = with_digits(end + 1 + sign_length(end + 1)).unwrap_or(end);
    }
    // The compiler reads a sign without digits as a floating-point zero.
    if end == whole_end && end > start { integer(start..end, 10) } else { Ok((Token::Float, end)) }
}

fn literal(text: &str, quote: char) -> Result<(Token<'_>, usize), String> {
    let mut value = String::new();
    let mut letters = text.char_indices().skip(1);
    while let Some((at, letter)) = letters.next() {
        if letter == quote {
            return Ok((Token::Literal(value), at + 1));
        }
        if letter != '\\' {
            value.push(letter);
            continue;
        }
        let Some((_, escaped)) = letters.next() else { break };
        value.push(match escaped {
            '"' | '\'' | '\\' => escaped,
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            '0' => '\0',
            'a' => '\x07',
            'b' => '\x08',
            'v' => '\x0b',
            'f' => '\x0c',
            other => return Err(format!("unknown escape `\\{}` in the string", other.escape_debug())),
        });
    }
    Err("unterminated string".to_owned())
}
