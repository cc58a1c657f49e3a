//! Suggests the key that a misspelled one is probably meant to be.

/// The length of the longest key for which another is suggested.
const KEY_BYTES_MAX: usize = 128;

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
