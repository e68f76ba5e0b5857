//! The search for what a person has typed.

use unicode_normalization::UnicodeNormalization;
use unicode_normalization::char::is_combining_mark;

/// Limit on the words of a search. Further ones are ignored.
const WORDS_MAX: usize = 32;

/// Words that a text must all contain, in any order, whatever their case and their accents.
#[derive(Debug)]
pub struct Words(Vec<String>);

fn folded(text: &str) -> String {
    if text.is_ascii() {
        return text.to_ascii_lowercase();
    }
    let letters = text.nfkd().filter(|letter| !is_combining_mark(*letter));
    letters.flat_map(char::to_lowercase).collect()
}

impl Words {
    /// Splits a search at its white space.
    pub fn new(search: &str) -> Words {
        let words = search.split_whitespace().take(WORDS_MAX);
        Words(words.map(folded).collect())
    }

    /// Whether `text` contains every word.
    pub fn are_in(&self, text: &str) -> bool {
        let text = folded(text);
        self.0.iter().all(|word| text.contains(word))
    }
}
