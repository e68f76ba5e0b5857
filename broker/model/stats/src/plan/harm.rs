//! The harm of a plan, as the token that a confirmed request carries.
//!
//! The token holds all that the comparison needs, so any node can check it, and none stores it. It
//! guards against mistakes, and grants nothing: the request needs the same permissions without it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{BuildHasher, Hash};
use std::ops::Range;
use std::str::FromStr;

use leveret_bytes::QueueId;
use rustc_hash::FxBuildHasher;
use serde::{Serialize, Serializer};

/// The most entries of each kind in a token. More are folded into one, so that it fits a header.
const ENTRIES_MAX: usize = 128;
/// Limit on the text of a token that is read.
const TOKEN_BYTES_MAX: usize = 32 << 10;

/// The reason with which a request is refused if its plan no longer covers it.
pub const OUTDATED: &str = "nothing was changed, because the request would now do more than its \
                            plan says, or its object was replaced. Make a new plan";

/// The messages of a queue that a plan has counted. The action takes no others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selection {
    /// Their number.
    pub messages: u64,
    /// Their sequence numbers lie in this range.
    pub seqs: Range<u64>,
}

/// What a user confirms.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Harm {
    /// The hashes of the objects that the request is about, and of its consequences.
    named: BTreeSet<u64>,
    /// What clients add all the time, such as the messages of a queue, by a hash of its name.
    counted: BTreeMap<u64, u64>,
    selected: BTreeMap<QueueId, Selection>,
}

fn key(identity: impl Hash) -> u64 {
    FxBuildHasher.hash_one(identity) & ((1 << 40) - 1)
}

impl Harm {
    /// Adds an effect. `identity` must differ for an object that has replaced another of its name.
    pub fn name(&mut self, identity: impl Hash) {
        self.named.insert(key(identity));
    }

    /// Adds an amount that may grow while the user reads the plan. An unknown one has no bound.
    pub fn count(&mut self, identity: impl Hash, amount: Option<u64>) {
        let sum = self.counted.entry(key(identity)).or_default();
        *sum = sum.saturating_add(amount.unwrap_or(u64::MAX));
    }

    /// Adds the messages that go with a deleted queue.
    pub fn count_messages(&mut self, queue: QueueId, messages: Option<u64>) {
        self.count(("messages", queue.0), messages);
    }

    /// The number of [`Self::count_messages`], unless it was folded.
    pub fn messages(&self, queue: QueueId) -> Option<u64> {
        self.counted.get(&key(("messages", queue.0))).copied()
    }

    /// Restricts the action to these messages of a queue.
    pub fn select(&mut self, queue: QueueId, selection: Selection) {
        self.selected.insert(queue, selection);
    }

    /// The messages of a queue to which the action is restricted.
    pub fn selection(&self, queue: QueueId) -> Option<&Selection> {
        self.selected.get(&queue)
    }

    /// Folds a long list into one entry, which matches only the same objects.
    fn folded(&self) -> Harm {
        let mut folded = self.clone();
        if self.named.len() > ENTRIES_MAX {
            folded.named = BTreeSet::from([key(&self.named)]);
        }
        if self.counted.len() > ENTRIES_MAX {
            let sum = self.counted.values().copied().fold(0, u64::saturating_add);
            folded.counted = BTreeMap::from([(key(Vec::from_iter(self.counted.keys())), sum)]);
        }
        folded
    }

    /// Whether this confirmed harm includes all of `now`. With `allows_growth`, the user has also
    /// accepted what clients have added since.
    pub fn covers(&self, now: &Harm, allows_growth: bool) -> bool {
        let now = now.folded();
        let is_counted = |(key, amount): (&u64, &u64)| {
            allows_growth || self.counted.get(key).is_some_and(|known| amount <= known)
        };
        // The action leaves later messages alone. If it would do nothing else, the user must decide.
        let is_selected = |(queue, selection): (&QueueId, &Selection)| {
            let known = self.selected.get(queue);
            known
                .is_some_and(|known| allows_growth || known.messages > 0 || selection.messages == 0)
        };
        now.named.is_subset(&self.named)
            && now.counted.iter().all(is_counted)
            && now.selected.iter().all(is_selected)
    }
}

/// The token: `p`, then a dot before each entry, whose hexadecimal numbers have dashes between them.
impl fmt::Display for Harm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let harm = self.folded();
        f.write_str("p")?;
        for key in harm.named {
            write!(f, ".{key:x}")?;
        }
        for (key, amount) in harm.counted {
            write!(f, ".{key:x}-{amount:x}")?;
        }
        for (queue, Selection { messages, seqs }) in harm.selected {
            let (queue, start, end) = (queue.0, seqs.start, seqs.end);
            write!(f, ".{queue:x}-{messages:x}-{start:x}-{end:x}")?;
        }
        Ok(())
    }
}

impl FromStr for Harm {
    type Err = &'static str;

    fn from_str(token: &str) -> Result<Harm, Self::Err> {
        const MALFORMED: &str = "the plan is not the token of a dry run";
        let mut entries = token.split('.');
        if token.len() > TOKEN_BYTES_MAX || entries.next() != Some("p") {
            return Err(MALFORMED);
        }
        let mut harm = Harm::default();
        for entry in entries {
            let numbers = entry.split('-').map(|hex| u64::from_str_radix(hex, 16));
            let numbers: Result<Vec<u64>, _> = numbers.collect();
            match numbers.map_err(|_| MALFORMED)?[..] {
                [key] => _ = harm.named.insert(key),
                [key, amount] => _ = harm.counted.insert(key, amount),
                [queue, messages, start, end] if start <= end => {
                    let seqs = start..end;
                    harm.select(QueueId(queue), Selection { messages, seqs });
                }
                _ => return Err(MALFORMED),
            }
        }
        Ok(harm)
    }
}

impl Serialize for Harm {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deletion(queues: Range<u64>, messages: u64) -> Harm {
        let mut harm = Harm::default();
        for queue in queues {
            harm.name(queue);
            harm.count(queue, Some(messages));
        }
        harm
    }

    #[test]
    fn token_covers_less_harm_and_no_more() {
        for queues in [2, 10_000] {
            let token = deletion(0..queues, 5).to_string();
            assert!(token.len() < 100);
            let confirmed: Harm = token.parse().unwrap();
            assert!(confirmed.covers(&deletion(0..queues, 4), false));
            assert!(!confirmed.covers(&deletion(0..queues, 6), false));
            assert!(confirmed.covers(&deletion(0..queues, 6), true));
            assert!(!confirmed.covers(&deletion(1..queues + 1, 5), true));
        }
    }

    #[test]
    fn malformed_token_is_refused() {
        for token in ["", "x", "p.", "p.g", "p.1-2-3", "p.1-1-5-4"] {
            assert!(token.parse::<Harm>().is_err(), "{token}");
        }
    }
}
