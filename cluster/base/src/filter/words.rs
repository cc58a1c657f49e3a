//! The patterns of `matches`, which compare texts word by word, like the bindings of an AMQP topic exchange.

use super::{FILTER_WORDS_MAX, glob};

/// The word that stands for any number of words, including none.
pub(super) const ANY_WORDS: &str = "#";

// A position in a pattern, from 0 to the number of its words, is one bit.
const _: () = assert!(FILTER_WORDS_MAX < u128::BITS as usize);

/// Words that are separated by dots. `*` stands for any text within one word, and the word `#` for any number of words.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WordPattern {
    words: Vec<String>,
}

/// Splits a text at its dots. An empty text has no words.
pub(super) fn split(text: &str) -> impl Iterator<Item = &str> {
    text.split('.').skip(usize::from(text.is_empty()))
}

impl WordPattern {
    /// Parses a pattern. `words_left` is what the filter's earlier patterns have left of `FILTER_WORDS_MAX`.
    ///
    /// # Errors
    /// A sentence that names the problem and the remedy.
    pub(super) fn parse(text: &str, words_left: &mut usize) -> Result<WordPattern, String> {
        let words: Vec<String> = split(text).map(str::to_owned).collect();
        if words.iter().any(|word| word != ANY_WORDS && word.contains(ANY_WORDS)) {
            return Err("`#` must be a whole word between dots, as in `order.#`; within a word, use `*`".to_owned());
        }
        if words.iter().any(|word| word == ">") {
            return Err("`>` is not a wildcard; for one or more words, write `*.#`".to_owned());
        }
        let Some(left) = words_left.checked_sub(words.len()) else {
            return Err(format!("its patterns have more than {FILTER_WORDS_MAX} words; list exact values with `in`"));
        };
        *words_left = left;
        Ok(WordPattern { words })
    }

    /// Returns the text that the pattern was parsed from.
    pub(super) fn text(&self) -> String {
        self.words.join(".")
    }

    /// Whether the pattern matches the whole text.
    ///
    /// It tracks all positions that the words so far can lead to, instead of backtracking. Each word of the text is therefore
    /// compared at most once with each word of the pattern.
    pub(super) fn matches(&self, text: &str) -> bool {
        let mut positions = self.skip_any_words(1);
        for found in split(text) {
            let mut next = 0;
            for (position, word) in self.words.iter().enumerate() {
                let bit = 1 << position;
                if positions & bit == 0 {
                    continue;
                }
                if word == ANY_WORDS {
                    next |= bit;
                } else if glob::matches(word, found) {
                    next |= bit << 1;
                }
            }
            if next == 0 {
                return false;
            }
            positions = self.skip_any_words(next);
        }
        positions & (1 << self.words.len()) != 0
    }

    /// Adds the positions that are reached if a `#` stands for no word.
    fn skip_any_words(&self, mut positions: u128) -> u128 {
        for (position, word) in self.words.iter().enumerate() {
            if word == ANY_WORDS {
                positions |= (positions & (1 << position)) << 1;
            }
        }
        positions
    }
}
