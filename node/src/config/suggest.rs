//! Error messages for unknown keys, with the key that was probably meant.

use weft_declarative::nearest_key;

use super::check;

/// The message for an unknown key or section, such as `link.mut`.
pub(super) fn unknown_key(key: &str) -> String {
    let keys = check::keys();
    let prefix = format!("{key}.");
    if let Some(example) = keys.iter().find(|known| known.starts_with(&prefix)) {
        return format!("is a section, not a key; specify one of its keys, for example `{example}`");
    }
    let sections = keys.iter().filter_map(|key| key.split_once('.').map(|(section, _)| section));
    let known: Vec<&str> =
        if key.contains('.') { keys.iter().map(String::as_str).collect() } else { sections.collect() };
    did_you_mean(key, &known).unwrap_or_else(|| "unknown key; `weft config show` lists all keys".into())
}

/// The message for an unknown key in a list entry, such as `services[0].adress`. `known` are the keys of an entry.
pub(super) fn unknown_entry_key(key: &str, known: &[&str]) -> String {
    let name = key.rsplit('.').next().unwrap_or_default();
    did_you_mean(name, known).unwrap_or_else(|| format!("unknown key; expected one of `{}`", known.join("`, `")))
}

fn did_you_mean(key: &str, known: &[&str]) -> Option<String> {
    Some(format!("unknown key; did you mean `{}`?", nearest_key(key, known)?))
}
