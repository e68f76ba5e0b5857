//! The sightings that a node keeps for its peers, and a peer's position in them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::SECOND;
use crate::observation::Client;
use crate::reader::Status;

/// The most sightings that wait for the peers.
pub(crate) const SIGHTINGS_MAX: usize = 1 << 16;
/// How long a sighting waits for the peers.
const KEPT_US: u64 = 10 * SECOND;
/// Two clocks drift apart by at most one part in this many.
const DRIFT_DIVISOR: u64 = 10_000;

/// The subject of a sighting. `C` stands for a connection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Event<C> {
    /// A request went to this consumer, from the queue whose name has this hash.
    Delivered(C, u64),
    /// A reply was published. The flag says whether it was routed.
    Replied(Status, bool),
    /// The last reply was delivered.
    Received,
    /// An unreadable message was published. The key is that of its address.
    Unreadable,
    /// A connection has closed. The key is that of the connection.
    Closed,
}

impl<C> Event<C> {
    fn with_client<D>(&self, convert: impl FnOnce(&C) -> Option<D>) -> Option<Event<D>> {
        Some(match self {
            Event::Delivered(client, queue) => Event::Delivered(convert(client)?, *queue),
            Event::Replied(status, is_routed) => Event::Replied(status.clone(), *is_routed),
            Event::Received => Event::Received,
            Event::Unreadable => Event::Unreadable,
            Event::Closed => Event::Closed,
        })
    }
}

/// A call's key, a time and an event.
pub(crate) type Sighting<C = Arc<Client>> = (u64, u64, Event<C>);

/// A position in a node's sightings.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Cursor {
    /// When the node's view started. The numbers of sightings start at 0 then.
    pub(crate) started_us: u64,
    pub(crate) number: u64,
}

/// A node's answer to a poll. Its times are those of that node's clock.
#[derive(Debug, Serialize, Deserialize)]
pub struct Feed {
    pub(crate) first: Cursor,
    pub(crate) now_us: u64,
    /// The node blocks publishers, and so may hold replies back.
    pub(crate) is_blocked: bool,
    clients: Vec<Client>,
    sightings: Vec<Sighting<usize>>,
}

impl Feed {
    /// The position after the last sighting.
    pub(crate) fn end(&self) -> Cursor {
        let number = self
            .first
            .number
            .saturating_add(self.sightings.len() as u64);
        Cursor {
            number,
            ..self.first
        }
    }

    /// The sightings from `number` on.
    pub(crate) fn into_sightings(self, number: u64) -> impl Iterator<Item = Sighting> {
        let clients: Vec<Arc<Client>> = self.clients.into_iter().map(Arc::new).collect();
        let known = number.saturating_sub(self.first.number) as usize;
        self.sightings
            .into_iter()
            .skip(known)
            .filter_map(move |(key, at_us, event)| {
                Some((
                    key,
                    at_us,
                    event.with_client(|index| clients.get(*index).cloned())?,
                ))
            })
    }
}

/// This node's recent sightings.
pub(crate) struct Backlog {
    first: Cursor,
    sightings: VecDeque<Sighting>,
}

impl Backlog {
    pub(crate) fn new(started_us: u64) -> Backlog {
        Backlog {
            first: Cursor {
                started_us,
                number: 0,
            },
            sightings: VecDeque::new(),
        }
    }

    pub(crate) fn push(&mut self, sighting: Sighting) {
        if self.sightings.len() == SIGHTINGS_MAX {
            self.sightings.pop_front();
            self.first.number += 1;
        }
        self.sightings.push_back(sighting);
    }

    pub(crate) fn expire(&mut self, now_us: u64) {
        let is_old = |(_, at_us, _): &&Sighting| at_us + KEPT_US < now_us;
        let old = self.sightings.iter().take_while(is_old).count();
        self.sightings.drain(..old);
        self.first.number += old as u64;
        if self.sightings.is_empty() {
            self.sightings.shrink_to_fit();
        }
    }

    pub(crate) fn feed(&self, from: Cursor, is_blocked: bool, now_us: u64) -> Feed {
        let known = if from.started_us == self.first.started_us {
            from.number
                .saturating_sub(self.first.number)
                .min(self.sightings.len() as u64)
        } else {
            0
        };
        let (mut clients, mut indexes) = (Vec::new(), BTreeMap::new());
        let mut index_of = |client: &Arc<Client>| {
            Some(*indexes.entry(Arc::as_ptr(client)).or_insert_with(|| {
                clients.push(Client::clone(client));
                clients.len() - 1
            }))
        };
        let sightings = self
            .sightings
            .range(known as usize..)
            .filter_map(|(key, at_us, event)| {
                Some((*key, *at_us, event.with_client(&mut index_of)?))
            })
            .collect();
        let first = Cursor {
            number: self.first.number + known,
            ..self.first
        };
        Feed {
            first,
            now_us,
            is_blocked,
            clients,
            sightings,
        }
    }
}

/// Bounds on this node's clock minus a peer's, by Cristian's algorithm.
#[derive(Clone, Copy, Default)]
pub(crate) struct ClockOffset {
    least_us: i64,
    most_us: i64,
}

impl ClockOffset {
    /// The peer's clock showed `peer_us` at some time between the two others.
    pub(crate) fn measure(asked_us: u64, peer_us: u64, answered_us: u64) -> ClockOffset {
        ClockOffset {
            least_us: asked_us.wrapping_sub(peer_us).cast_signed(),
            most_us: answered_us.wrapping_sub(peer_us).cast_signed(),
        }
    }

    /// Narrows the bounds by those from `age_us` ago, unless they contradict each other.
    pub(crate) fn narrowed(self, earlier: ClockOffset, age_us: u64) -> ClockOffset {
        let drift_us = age_us / DRIFT_DIVISOR;
        let least_us = self
            .least_us
            .max(earlier.least_us.saturating_sub_unsigned(drift_us));
        let most_us = self
            .most_us
            .min(earlier.most_us.saturating_add_unsigned(drift_us));
        if least_us <= most_us {
            ClockOffset { least_us, most_us }
        } else {
            self
        }
    }

    /// The best estimate of a peer's time on this node's clock.
    pub(crate) fn local_us(self, peer_us: u64) -> u64 {
        peer_us.saturating_add_signed(self.least_us.midpoint(self.most_us))
    }

    /// Like [`Self::local_us`], but never too late.
    pub(crate) fn earliest_us(self, peer_us: u64) -> u64 {
        peer_us.saturating_add_signed(self.least_us)
    }
}
