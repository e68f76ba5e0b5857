//! The parameter `queue` of `/metrics/detailed`: a regular expression for the names of queues.
//!
//! It filters the rendered series by their label `queue`, so it covers every family.

use rustc_hash::FxHashSet;

use super::text::labels;
use crate::api::Api;
use crate::pattern::Pattern;
use crate::reply::{Failure, Result};
use crate::stream::Pieces;

/// RabbitMQ's limit on the length of the expression.
const PATTERN_BYTES_MAX: usize = 2000;

/// Removes the series of the queues that the query does not select.
///
/// # Errors
/// 400 if the expression is repeated, invalid or slow.
pub(crate) fn apply(api: &Api, query: &[(String, String)], pieces: Pieces) -> Result<Pieces> {
    let given = query.iter().filter(|(name, _)| name == "queue");
    let given = Vec::from_iter(given.map(|(_, value)| value.as_str()));
    let pattern = match given[..] {
        [] | [""] => return Ok(pieces),
        [source] if source.len() > PATTERN_BYTES_MAX => Err("'queue' regex too long"),
        [source] => Pattern::new(source, false).ok_or("Invalid 'queue' regex"),
        _ => Err("Only one 'queue' query parameter is allowed"),
    };
    let pattern = pattern.map_err(Failure::bad_request)?;
    let mut names = Vec::from_iter(
        api.metadata
            .topology()
            .queues()
            .map(|queue| queue.name.clone()),
    );
    pattern.retain(&mut names, |name| name.as_str())?;
    let selected: FxHashSet<String> = names
        .iter()
        .map(|name| labels(&[("queue", name.as_str())]))
        .collect();
    Ok(Pieces::new(pieces.map(move |piece| {
        let is_kept = |line: &&str| queue_label(line).is_none_or(|label| selected.contains(label));
        piece
            .split_inclusive('\n')
            .filter(is_kept)
            .collect::<String>()
    })))
}

/// The label `queue="..."` of a series, as it is written.
fn queue_label(line: &str) -> Option<&str> {
    let (_, all) = line.split_once('{')?;
    let (mut is_quoted, mut is_escaped) = (false, false);
    let mut labels = all.split(|c: char| {
        is_quoted ^= c == '"' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        !is_quoted && matches!(c, ',' | '}')
    });
    labels.find(|label| label.starts_with("queue=\""))
}
