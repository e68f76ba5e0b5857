//! The publishing ids that a publisher's sequence has passed although their messages may have been
//! refused. A resend of such an id is no duplicate.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// The most ranges of one stream. A publisher whose ids have gaps adds one with each reconnect, so
/// the oldest range gives way.
const RANGES_MAX: usize = 1024;

/// Ranges of ids with their publishers' references, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct SkippedIds(VecDeque<(Arc<[u8]>, RangeInclusive<u64>)>);

impl SkippedIds {
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &RangeInclusive<u64>)> {
        self.0.iter().map(|(name, ids)| (&name[..], ids))
    }

    /// Whether the publisher has skipped any of `ids`.
    pub fn has_any(&self, name: &[u8], ids: RangeInclusive<u64>) -> bool {
        self.iter().any(|(other, skipped)| {
            skipped.start() <= ids.end() && ids.start() <= skipped.end() && other == name
        })
    }

    pub fn add(&mut self, name: &[u8], ids: RangeInclusive<u64>) {
        if self.0.len() >= RANGES_MAX {
            self.0.pop_front();
        }
        self.0.push_back((name.into(), ids));
    }

    pub fn remove(&mut self, name: &[u8], id: u64) {
        let has_id =
            |(other, ids): (&[u8], &RangeInclusive<u64>)| ids.contains(&id) && other == name;
        let found = self.iter().position(has_id);
        let Some((_, ids)) = found.and_then(|at| self.0.remove(at)) else {
            return;
        };
        if *ids.start() < id {
            self.add(name, *ids.start()..=id - 1);
        }
        if id < *ids.end() {
            self.add(name, id + 1..=*ids.end());
        }
    }
}
