//! Follows the feeds of the peers, and notices when sightings are lost.

use super::View;
use crate::SECOND;
use crate::feed::{ClockOffset, Cursor, Feed};
use crate::gaps::Gap;

/// Verdicts wait this long for a peer that does not answer.
const PEER_TIMEOUT_US: u64 = 5 * SECOND;
/// The time that the clients of a failed node get to reconnect.
const RECONNECT_US: u64 = 5 * SECOND;

/// A longer time without a step of the view means that this node did not run. A poll takes 2 s at
/// most.
const PAUSE_US: u64 = 3 * SECOND;

/// Whether this node is itself the reason for the sightings that it misses.
#[derive(Default)]
pub(super) struct OwnState {
    /// When the view last made a step.
    active_us: Option<u64>,
    /// This node's own problem, and the time until which that explains a peer's silence.
    problem: Option<(Gap, u64)>,
}

impl OwnState {
    fn problem(&self, now_us: u64) -> Option<Gap> {
        let (gap, until_us) = self.problem.as_ref()?;
        (now_us < *until_us).then(|| gap.clone())
    }

    /// The reason why this node has had no answer from `peer`.
    fn silence_of(&self, peer: &str, now_us: u64) -> Gap {
        let own = self.problem(now_us);
        own.unwrap_or_else(|| Gap::Unreachable(peer.to_owned()))
    }
}

/// This node's knowledge of a peer's sightings.
pub(super) struct Peer {
    /// The next sighting. `None` before the first answer.
    cursor: Option<Cursor>,
    offset: ClockOffset,
    /// When the last poll that got an answer was sent.
    asked_us: u64,
    /// The sightings up to this time have arrived, or are recorded as a gap.
    settled_us: u64,
    /// The peer is marked down, so it has no clients and no new sightings.
    is_down: bool,
}

impl Peer {
    fn new(now_us: u64) -> Peer {
        Peer {
            cursor: None,
            offset: ClockOffset::default(),
            asked_us: now_us,
            settled_us: 0,
            is_down: false,
        }
    }
}

impl View {
    /// Records that this node, `name`, runs. Call this before each `follow`, `miss` and `tick`.
    ///
    /// To a node that was paused or cut off, all peers seem silent. It then reports itself, until
    /// the peers have had their whole timeout to answer.
    pub fn note_own_state(&mut self, name: &str, has_majority: bool, now_us: u64) {
        let active_us = self.own.active_us.unwrap_or(now_us);
        self.own.active_us = Some(active_us.max(now_us));
        let paused_us = now_us.saturating_sub(active_us);
        let gap = if paused_us >= PAUSE_US {
            Gap::Paused(name.to_owned())
        } else if !has_majority {
            let known = self.own.problem(now_us);
            known.unwrap_or_else(|| Gap::CutOff(name.to_owned()))
        } else {
            return;
        };
        // The pause has also kept the services from their requests.
        if paused_us >= PEER_TIMEOUT_US {
            self.gaps.doubt(gap.clone(), now_us + RECONNECT_US);
        }
        self.own.problem = Some((gap, now_us + PEER_TIMEOUT_US));
    }

    /// The position from which this node needs a peer's sightings.
    pub fn cursor(&self, peer: &str) -> Cursor {
        self.peers
            .get(peer)
            .and_then(|peer| peer.cursor)
            .unwrap_or_default()
    }

    /// Answers a peer's poll.
    pub fn feed(&self, from: Cursor, now_us: u64) -> Option<Feed> {
        Some(self.backlog.as_ref()?.feed(from, self.is_blocked, now_us))
    }

    /// Applies the answer to a poll that was sent at `asked_us`. Polls may overlap.
    pub fn follow(&mut self, name: &str, feed: Feed, asked_us: u64, now_us: u64) {
        let peer = self
            .peers
            .entry(name.to_owned())
            .or_insert_with(|| Peer::new(asked_us));
        let Some(age_us) = asked_us.checked_sub(peer.asked_us) else {
            return;
        };
        let mut offset = ClockOffset::measure(asked_us, feed.now_us, now_us);
        let mut next = 0;
        match peer.cursor {
            Some(cursor) if cursor.started_us == feed.first.started_us => {
                offset = offset.narrowed(peer.offset, age_us);
                next = cursor.number;
            }
            _ if peer.is_down => {}
            Some(_) => self
                .gaps
                .doubt(Gap::Restarted(name.to_owned()), now_us + RECONNECT_US),
            // The nodes start their views one after another.
            None => {
                next = feed.first.number;
                let complete_us = if next == 0 {
                    offset.earliest_us(feed.first.started_us)
                } else {
                    now_us
                };
                self.gaps.doubt_until_us = self.gaps.doubt_until_us.max(complete_us);
            }
        }
        if feed.first.number > next {
            // Sightings also expire while nobody fetches them.
            let gap = if peer.is_down {
                Gap::Unreachable(name.to_owned())
            } else if now_us >= peer.asked_us + PEER_TIMEOUT_US {
                self.own.silence_of(name, now_us)
            } else {
                Gap::Overrun(name.to_owned())
            };
            self.gaps.doubt(gap, now_us);
        }
        if feed.is_blocked {
            self.gaps.doubt(Gap::Blocked, now_us);
        }
        let cursor = Some(Cursor {
            number: feed.end().number.max(next),
            ..feed.first
        });
        *peer = Peer {
            cursor,
            offset,
            asked_us,
            settled_us: asked_us,
            is_down: false,
        };
        for (key, at_us, event) in feed.into_sightings(next) {
            self.apply((key, offset.local_us(at_us).min(now_us), event), now_us);
        }
    }

    /// Records that a poll got no answer. `is_down` says whether the peer is marked down.
    pub fn miss(&mut self, name: &str, is_down: bool, now_us: u64) {
        let peer = self.peers.entry(name.to_owned()).or_insert_with(|| Peer {
            is_down,
            ..Peer::new(now_us)
        });
        if is_down && peer.is_down {
            // The timeout starts when the peer is back.
            peer.asked_us = now_us;
        } else if is_down {
            self.gaps
                .doubt(Gap::Unreachable(name.to_owned()), now_us + RECONNECT_US);
        } else if now_us >= peer.asked_us + PEER_TIMEOUT_US {
            let gap = self.own.silence_of(name, now_us);
            self.gaps.doubt(gap, now_us + RECONNECT_US);
        } else {
            return;
        }
        (peer.settled_us, peer.is_down) = (now_us, is_down);
    }

    /// The time up to which no sighting is outstanding. Forgets the nodes that are not in `peers`.
    pub(super) fn settled_us(&mut self, peers: &[&str], now_us: u64) -> u64 {
        self.peers.retain(|name, peer| {
            let is_member = peers.contains(&name.as_str());
            if !is_member && !peer.is_down {
                self.gaps
                    .doubt(Gap::Unreachable(name.clone()), now_us + RECONNECT_US);
            }
            is_member
        });
        let of_peer = |name: &&str| self.peers.get(*name).map_or(0, |peer| peer.settled_us);
        peers.iter().map(of_peer).fold(now_us, u64::min)
    }
}
