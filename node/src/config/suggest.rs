//! Error messages for unknown keys, with the key that was probably meant.

use super::check;

/// The length of the longest key for which another is suggested.
const KEY_BYTES_MAX: usize = 128;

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

/// Returns the known key that a misspelled one is probably meant to be.
pub fn nearest_key<'a>(key: &str, known: &[&'a str]) -> Option<&'a str> {
    // The edit distance takes quadratic time.
    if key.len() > KEY_BYTES_MAX {
        return None;
    }
    let key = &key.to_ascii_lowercase();
    let distance = |known: &&&str| strsim::damerau_levenshtein(known, key);
    let reordered = known.iter().find(|known| sorted_words(known) == sorted_words(key));
    let nearest = known.iter().min_by_key(distance).filter(|nearest| distance(nearest) <= (key.len() / 4).max(1));
    reordered.or(nearest).copied()
}

fn sorted_words(key: &str) -> Vec<&str> {
    let mut words: Vec<&str> = key.split(['.', '_']).collect();
    words.sort_unstable();
    words
}
