//! Rewrites the lenient pattern syntax that JavaScript accepts (ECMA-262, Annex B.1.2) into syntax that every engine accepts.

/// Escapes literal hyphens, braces and brackets, and spells out `[]`, `[^]`, `[\b]` and `\0`.
pub(super) fn to_strict(pattern: &str) -> String {
    let mut strict = String::with_capacity(pattern.len());
    let mut rest = pattern;
    let mut in_class = false;
    let mut previous = "";
    while !rest.is_empty() {
        let (token, after) = rest.split_at(token_len(rest, in_class));
        strict.push_str(match token {
            "-" if in_class && (starts_with_class_escape(previous) || starts_with_class_escape(after)) => r"\-",
            r"\b" if in_class => r"\x08",
            r"\0" if !after.starts_with(|next: char| next.is_ascii_digit()) => r"\x00",
            "[]" => r"[^\s\S]",
            "[^]" => r"[\s\S]",
            "{" if !in_class => r"\{",
            "}" if !in_class => r"\}",
            "]" if !in_class => r"\]",
            other => other,
        });
        in_class = if in_class { token != "]" } else { token == "[" };
        previous = token;
        rest = after;
    }
    strict
}

/// Returns the bytes of the escape, repetition count, empty class or character that `text` starts with.
fn token_len(text: &str, in_class: bool) -> usize {
    let characters = |count| text.chars().take(count).map(char::len_utf8).sum();
    let braces = |start: usize, is_allowed: fn(char) -> bool| {
        let rest = text[start..].trim_start_matches(is_allowed);
        rest.starts_with('}').then(|| text.len() - rest.len() + 1)
    };
    match text.as_bytes() {
        [b'\\', b'p' | b'P' | b'u' | b'x', b'{', ..] => {
            braces(3, |letter| letter.is_ascii_alphanumeric() || matches!(letter, '_' | '=')).unwrap_or(2)
        }
        [b'\\', ..] => characters(2),
        [b'[', b']', ..] if !in_class => 2,
        [b'[', b'^', b']', ..] if !in_class => 3,
        [b'{', b'0'..=b'9', ..] if !in_class => braces(1, |digit| digit.is_ascii_digit() || digit == ',').unwrap_or(1),
        _ => characters(1),
    }
}

fn starts_with_class_escape(text: &str) -> bool {
    matches!(text.as_bytes(), [b'\\', b'd' | b'D' | b's' | b'S' | b'w' | b'W' | b'p' | b'P', ..])
}
