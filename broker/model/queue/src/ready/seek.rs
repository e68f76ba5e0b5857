//! Finding a stream's first message at or after a time. The search can stop at any read and resume.

use leveret_bytes::Location;

use super::{ByTime, REFILL_GROWTH, REFILL_MESSAGES, Ready, Refill};
use crate::{Seq, StoreError};

/// A search in progress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Seek {
    /// The result so far. All messages before `found.next` are older.
    pub found: ByTime,
    /// The binary search has yet to examine the runs that start in `low..high`.
    low: Seq,
    high: Seq,
}

impl Seek {
    /// Starts a search for `since_ms`. `known` is the result of a search for another time.
    pub fn new(since_ms: u64, known: Option<ByTime>) -> Seek {
        let known = known.filter(|known| known.since_ms <= since_ms);
        let found = ByTime {
            since_ms,
            next: known.map_or(1, |known| known.next),
            near: known.map_or(Location::NONE, |known| known.near),
        };
        Seek {
            found,
            low: found.next,
            high: Seq::MAX,
        }
    }
}

impl Ready {
    /// Continues a search to its end. After an error, `seek` has the progress made.
    pub fn seek(&self, refill: &Refill<'_>, seek: &mut Seek) -> Result<(), StoreError> {
        let Some(level) = self.levels.first() else {
            return Ok(());
        };
        let (found, tail) = (&mut seek.found, &level.tail);
        seek.high = seek.high.min(tail.last().map_or(0, |run| run.end()));
        // The message is in the last run that starts before the time, or first in the next run.
        while seek.low < seek.high {
            let middle = seek.low.midpoint(seek.high);
            let run = tail.get(middle);
            let Some(run) = run.or_else(|| tail.first_in(middle, seek.high)) else {
                seek.high = middle;
                continue;
            };
            if run.first > found.next {
                let first = self.slice(refill, run.first, Location::NONE, 1)?;
                let time_ms = first.first().map(|stored| stored.message.time_ms());
                if time_ms.is_none_or(|time_ms| time_ms >= found.since_ms) {
                    seek.high = run.first.min(middle);
                    continue;
                }
                (found.next, found.near) = (run.first, Location::NONE);
            }
            seek.low = run.end();
        }
        let mut max = 1;
        loop {
            let stored = self.slice(refill, found.next, found.near, max)?;
            if stored.is_empty() {
                return Ok(());
            }
            for stored in stored {
                found.near = stored.location;
                if stored.message.time_ms() >= found.since_ms {
                    found.next = stored.seq;
                    return Ok(());
                }
                found.next = stored.seq.saturating_add(1);
            }
            max = (max * REFILL_GROWTH).min(REFILL_MESSAGES);
        }
    }
}
