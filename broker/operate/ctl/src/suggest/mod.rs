//! Suggests what a user meant by an unknown command, switch or value.
//!
//! A suggestion is only printed. No command runs in place of the one that was typed.

pub(crate) mod arguments;
mod commands;
mod values;

pub(crate) use commands::for_tool;
pub use commands::{for_leveret, for_subcommand, is_safe_guess};
pub(crate) use values::{for_request, for_switch};

/// A longer word is no typing error, and comparing it would take long.
const WORD_BYTES_MAX: usize = 100;

/// The candidate with the smallest edit distance from `word`, if at most a quarter of it differs.
/// Case and the choice between `-` and `_` do not count.
pub fn closest<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let plain = |text: &str| text.to_lowercase().replace('-', "_");
    let word = (word.len() <= WORD_BYTES_MAX).then(|| plain(word))?;
    let distances = candidates
        .into_iter()
        .map(|it| (strsim::osa_distance(&word, &plain(it)), it));
    let near = distances.filter(|(distance, it)| distance * 4 <= it.len());
    near.min().map(|(_, candidate)| candidate)
}

/// Like [`closest`], or else the shortest candidate that starts with `word`.
pub(crate) fn closest_or_longer<'a>(
    word: &str,
    candidates: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let candidates = Vec::from_iter(candidates);
    let longer = candidates
        .iter()
        .filter(|it| word.len() >= 3 && it.starts_with(word));
    closest(word, candidates.iter().copied()).or_else(|| longer.min_by_key(|it| it.len()).copied())
}
