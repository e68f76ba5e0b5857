//! The one log of refusals: the listeners and all protocols report here whatever they end.
//!
//! A *source* is a host and an authenticated user, which a client cannot choose freely. Each source
//! has its own budget of lines for one minute, so one source never hides another. Within a source:
//!
//! | refusal | line |
//! |---|---|
//! | the first of its [kind](kind_of_reason) | always |
//! | a *variant*: the same kind with other names, or of another client | within the budget |
//! | an exact repeat, or a variant beyond the budget | counted in the summary of its kind |
//!
//! Summaries follow 5 s after the first omitted line, at the end of the minute, and at a stop.

mod line;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

pub use line::{CHANNEL_LOG_TARGET, Ending, Refused, kind_of_reason};

/// The time after which a source gets a new budget.
const PERIOD: Duration = Duration::from_secs(60);
/// The time from the first omitted line of a period to its early summary.
const SUMMARY_DELAY: Duration = Duration::from_secs(5);
/// Limit on the kinds of a source. Further kinds share one summary.
const KINDS_MAX: usize = 20;
/// Limit on the variants of one client.
const CLIENT_VARIANTS_MAX: usize = 4;
/// Limit on the variants of a source. As many again are reserved for the connections that are
/// older than the period, so that a client which reconnects cannot hide them.
const VARIANTS_MAX: usize = 10;
/// Limit on the sources of one user, and on those without a user. Further hosts share a source.
const HOSTS_MAX: usize = 100;
/// Limit on all sources. Further users share a source.
const SOURCES_MAX: usize = 1024;

/// Whether the refusals are routine, the user, and the host.
type SourceKey = (bool, Option<String>, Option<IpAddr>);
/// The latest omitted refusal of a kind, and the number of the omitted ones.
type Summary = (Refused, u64);

/// A node's log of refusals.
#[derive(Debug, Default)]
pub struct RefusalLog(Mutex<Sources>);

#[derive(Debug, Default)]
struct Sources(BTreeMap<SourceKey, Source>);

/// The refusals of one source in its current period.
#[derive(Debug)]
struct Source {
    since: Instant,
    first_omitted: Option<Instant>,
    has_early_summary: bool,
    /// The hash of each kind that has a line.
    kinds: Vec<u64>,
    /// The hash of each written line, without its connection and its channel.
    lines: Vec<u64>,
    /// The hash of the client of each written variant.
    variants: Vec<u64>,
    /// By the index in `kinds`; `None` stands for all further kinds.
    omitted: BTreeMap<Option<usize>, Summary>,
}

fn hash_of(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl Source {
    fn new(since: Instant) -> Source {
        Source {
            since,
            first_omitted: None,
            has_early_summary: false,
            kinds: Vec::new(),
            lines: Vec::new(),
            variants: Vec::new(),
            omitted: BTreeMap::new(),
        }
    }

    /// Returns the refusal if it gets a line of its own.
    fn admit(&mut self, refused: Refused, now: Instant) -> Option<Refused> {
        let kind = hash_of((refused.ending, kind_of_reason(&refused.reason)));
        let names = (&refused.vhost, &refused.client, &refused.queue);
        let line = hash_of((kind, &refused.reason, refused.protocol, names));
        let index = self.kinds.iter().position(|known| *known == kind);
        if index.is_none() && self.kinds.len() < KINDS_MAX {
            self.kinds.push(kind);
        } else if self.lines.contains(&line) || !self.take_variant(&refused, now) {
            let count = self.omitted.get(&index).map_or(0, |(_, count)| *count);
            self.omitted.insert(index, (refused, count + 1));
            self.first_omitted.get_or_insert(now);
            return None;
        }
        self.lines.push(line);
        Some(refused)
    }

    fn take_variant(&mut self, refused: &Refused, now: Instant) -> bool {
        let client = hash_of(refused.client.as_ref().unwrap_or(&refused.connection));
        let own = self.variants.iter().filter(|known| **known == client);
        let is_older = refused.age > now.saturating_duration_since(self.since);
        let limit = VARIANTS_MAX * if is_older { 2 } else { 1 };
        let fits = own.count() < CLIENT_VARIANTS_MAX && self.variants.len() < limit;
        self.variants.extend(fits.then_some(client));
        fits
    }
}

impl Sources {
    fn key_of(&self, refused: &Refused) -> SourceKey {
        let own = (refused.is_routine, refused.user.clone(), refused.host);
        if self.0.contains_key(&own) {
            return own;
        }
        if self.0.len() >= SOURCES_MAX {
            return (refused.is_routine, None, None);
        }
        let shared = (refused.is_routine, refused.user.clone(), None);
        let keys = self.0.range(&shared..).map(|(key, _)| key);
        let hosts = keys.take_while(|(is_routine, user, _)| (is_routine, user) == (&own.0, &own.1));
        if hosts.count() < HOSTS_MAX {
            own
        } else {
            shared
        }
    }

    fn admit(&mut self, mut refused: Refused, now: Instant) -> Option<Refused> {
        refused.shorten();
        let key = self.key_of(&refused);
        let source = self.0.entry(key).or_insert_with(|| Source::new(now));
        source.admit(refused, now)
    }

    /// Takes the summaries that are due, and forgets the sources whose period is over.
    fn take_due(&mut self, now: Instant) -> Vec<Summary> {
        let mut summaries = Vec::new();
        self.0.retain(|_, source| {
            let is_over = now >= source.since + PERIOD;
            let is_early_due = !source.has_early_summary
                && (source.first_omitted).is_some_and(|first| now >= first + SUMMARY_DELAY);
            if is_over || is_early_due {
                source.has_early_summary = true;
                summaries.extend(std::mem::take(&mut source.omitted).into_values());
            }
            !is_over
        });
        summaries
    }
}

impl RefusalLog {
    fn sources(&self) -> MutexGuard<'_, Sources> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Logs a refusal, or counts it for a summary.
    pub fn report(&self, refused: Refused) {
        let admitted = self.sources().admit(refused, leveret_host::now());
        if let Some(refused) = admitted {
            refused.write(None);
        }
    }

    /// Logs the summaries that are due. Call this about once a second.
    pub fn tick(&self) {
        self.sum_up(leveret_host::now());
    }

    /// Logs all summaries. Call this when the node stops.
    pub fn flush(&self) {
        self.sum_up(leveret_host::now() + PERIOD);
    }

    fn sum_up(&self, now: Instant) {
        let summaries = self.sources().take_due(now);
        for (latest, count) in summaries {
            latest.write(Some(count));
        }
    }
}
