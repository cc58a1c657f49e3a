//! The syntax of values in environment variables and flags.
//!
//! It is TOML's inline syntax with optional quotes: `true`, `7`, `0.5`, `[a, "b,c"]`, `[{name = cart, weight = 5}]`. Text that
//! does not follow it, such as `a:1,b:2` or `[::1]:7401`, is one string.

use toml::{Table, Value};

/// The deepest nesting of lists and tables. The configuration needs three levels.
const DEPTH_MAX: usize = 16;

/// Parses the text of an environment variable or a flag.
pub(super) fn parse(text: &str) -> Value {
    let mut cursor = Cursor { rest: text };
    cursor.value(0).filter(|_| cursor.rest.is_empty()).unwrap_or_else(|| text.into())
}

struct Cursor<'a> {
    rest: &'a str,
}

impl<'a> Cursor<'a> {
    fn value(&mut self, depth: usize) -> Option<Value> {
        if depth > DEPTH_MAX {
            return None;
        }
        self.rest = self.rest.trim_ascii_start();
        let value = if self.eat('[') {
            Value::Array(self.items(']', |cursor| cursor.value(depth + 1))?)
        } else if self.eat('{') {
            Value::Table(Table::from_iter(self.items('}', |cursor| cursor.entry(depth + 1))?))
        } else if self.rest.starts_with('"') {
            self.quoted('"')?.into()
        } else if self.rest.starts_with('\'') {
            self.quoted('\'')?.into()
        } else {
            scalar(self.take_while(|letter| !",[]{}".contains(letter)).trim())
        };
        self.rest = self.rest.trim_ascii_start();
        Some(value)
    }

    /// Reads comma-separated items up to `end`. A trailing comma is allowed.
    fn items<T>(&mut self, end: char, item: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let mut items = Vec::new();
        while !self.eat(end) {
            items.push(item(self)?);
            if !self.eat(',') {
                return self.eat(end).then_some(items);
            }
        }
        Some(items)
    }

    fn entry(&mut self, depth: usize) -> Option<(String, Value)> {
        let key = if self.rest.starts_with('"') {
            self.quoted('"')?
        } else {
            let key = self.take_while(|letter| letter.is_ascii_alphanumeric() || "_-".contains(letter));
            (!key.is_empty()).then(|| key.to_owned())?
        };
        self.eat('=').then_some(())?;
        Some((key, self.value(depth)?))
    }

    /// Reads a TOML string: escapes apply in double quotes, and not in single quotes.
    fn quoted(&mut self, quote: char) -> Option<String> {
        let mut is_escaped = false;
        let (end, _) = self.rest.char_indices().skip(1).find(|(_, letter)| {
            let is_end = *letter == quote && !is_escaped;
            is_escaped = quote == '"' && *letter == '\\' && !is_escaped;
            is_end
        })?;
        let (literal, rest) = self.rest.split_at(end + 1);
        self.rest = rest;
        literal.parse::<Value>().ok()?.as_str().map(str::to_owned)
    }

    /// Consumes `symbol` and the whitespace around it, if it comes next.
    fn eat(&mut self, symbol: char) -> bool {
        let rest = self.rest.trim_ascii_start().strip_prefix(symbol);
        self.rest = rest.map_or(self.rest, str::trim_ascii_start);
        rest.is_some()
    }

    fn take_while(&mut self, accepts: fn(char) -> bool) -> &'a str {
        let (taken, rest) = self.rest.split_at(self.rest.find(|letter| !accepts(letter)).unwrap_or(self.rest.len()));
        self.rest = rest;
        taken
    }
}

fn scalar(text: &str) -> Value {
    // Requiring the point keeps `inf`, `nan` and `1e3` strings.
    let float = || text.parse().ok().filter(|_| text.contains('.')).map(Value::Float);
    let boolean = text.parse().ok().map(Value::Boolean);
    boolean.or_else(|| text.parse().ok().map(Value::Integer)).or_else(float).unwrap_or_else(|| text.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_scalars_lists_and_tables_with_optional_quotes() {
        for (text, toml) in [
            (" true ", "true"),
            ("+7", "7"),
            ("-007", "-7"),
            (".5", "0.5"),
            (" 10 s ", "'10 s'"),
            ("\"7\"", "'7'"),
            ("'7'", "'7'"),
            (r#""a\"\u00e4\\""#, r#"'a"ä\'"#),
            ("[]", "[]"),
            ("[a:1, \"[::1]:2\" ,3,]", "['a:1', '[::1]:2', 3]"),
            ("[{name=cart, \"a b\" = {x = [1]}, tls=true}]", "[{name='cart', 'a b'={x=[1]}, tls=true}]"),
        ] {
            assert_eq!(parse(text), toml.parse::<Value>().expect(toml), "{text}");
        }
    }

    #[test]
    fn other_text_is_one_string() {
        let deep = format!("{}{}", "[".repeat(100_000), "]".repeat(100_000));
        for text in ["", "a:1,b:2", "[::1]:7401", "[a", "{a}", "\"a", r#""\q""#, "truer", "1e3", "inf", &deep] {
            assert_eq!(parse(text), Value::from(text));
        }
    }

    #[test]
    fn fuzz_config_values() {
        weft_fuzz::run(&[br#"[{name = cart, "k" = ['a', "b\n", 1, -0.5, true]}]"#.to_vec()], |input| {
            let text = String::from_utf8_lossy(input);
            parse(&text);
            // Whatever the text is, quoting and escaping it makes it a list element.
            let escaped: String = text.chars().map(|letter| format!("\\U{:08x}", u32::from(letter))).collect();
            assert_eq!(parse(&format!("[\"{escaped}\"]")), Value::from(vec![&*text]));
        });
    }
}
