//! The public names of the Rust SDK. The files in `interfaces/rust` pin their types.
//!
//! Reading lines is enough: rustfmt fixes the indentation, and the lint `unreachable_pub` makes every `pub` item public.

use std::fs;
use std::path::Path;

use anyhow::Result;

use crate::facts::Facts;

const KINDS: [&str; 6] = ["fn", "struct", "enum", "trait", "type", "const"];

/// Lists the functions, types and constants of the SDK in a checkout.
pub(crate) fn list(source: &Path) -> Result<Facts> {
    let mut facts = Facts::new();
    let mut paths = vec![source.join("sdk/rust/src")];
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            for entry in fs::read_dir(path)? {
                paths.push(entry?.path());
            }
        } else {
            facts.extend(names(&fs::read_to_string(path)?));
        }
    }
    Ok(facts)
}

fn names(code: &str) -> Facts {
    let mut facts = Facts::new();
    let mut owner = None;
    for line in code.lines() {
        if line.starts_with("impl<") {
            owner = line.split_once("> ").map(|(_, rest)| rest);
        } else if line.starts_with("impl ") {
            owner = line.strip_prefix("impl ");
        } else if line == "}" {
            owner = None;
        } else if let Some((kind, name)) = public_item(line) {
            facts.insert(format!("weft_sdk::{name} | is a {kind}"));
        } else if let Some(owner) = owner
            && let Some((kind, name)) = line.strip_prefix("    ").and_then(public_item)
        {
            facts.insert(format!("weft_sdk::{}::{name} | is a {kind}", identifier(owner)));
        }
    }
    facts
}

/// Returns the kind and the name of the item that a line declares.
fn public_item(line: &str) -> Option<(&str, &str)> {
    let declaration = line.strip_prefix("pub ")?;
    let declaration = declaration.strip_prefix("async ").unwrap_or(declaration);
    let (kind, rest) = match declaration.strip_prefix("const fn ") {
        Some(rest) => ("fn", rest),
        None => declaration.split_once(' ')?,
    };
    KINDS.contains(&kind).then(|| (kind, identifier(rest)))
}

fn identifier(text: &str) -> &str {
    text.split(['<', '(', ' ', ':', ';']).next().unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_public_items_with_their_types() {
        let code = "pub struct Pool<T> {\n    pub size: u32,\n}\nimpl<T: Send> Pool<T> {\n    pub async fn get(&self) {\n    }\n    \
                    pub const fn new() {}\n    pub(crate) fn hidden() {}\n}\npub fn event<K>(key: K) {}\npub use a::B;\n";
        let expected = [
            "weft_sdk::Pool | is a struct",
            "weft_sdk::Pool::get | is a fn",
            "weft_sdk::Pool::new | is a fn",
            "weft_sdk::event | is a fn",
        ];
        assert_eq!(Vec::from_iter(names(code)), expected);
    }
}
