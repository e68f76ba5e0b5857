//! The state of the messages that a transfer has taken and not yet acknowledged.

use std::collections::{BTreeMap, VecDeque};

use leveret_amqp_codec::method::BasicPublish;
use leveret_client::amqp::Content;
use tokio::time::Instant;

use super::give_back::Schedule;
use super::pace::Pace;
use super::unrouted::Unrouted;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Waits,
    Confirmed,
    Refused,
    Unrouted,
}

/// Copies of the unacknowledged messages. Retries use them, because a requeue would count towards
/// the source's delivery limit.
#[derive(Default)]
pub(super) struct Kept {
    pub messages: BTreeMap<u64, (BasicPublish, Content)>,
    pub bytes: usize,
    /// The tags that wait to be published.
    pub unsent: VecDeque<u64>,
    /// How many of them go one at a time, to find the one that closes the channel.
    pub suspects: usize,
    /// The largest answered body. A larger one goes alone, so its refusal repeats no other.
    pub proven_bytes: usize,
    /// The message in flight went alone.
    pub is_alone: bool,
    /// A larger message that goes next even during a pause. It would otherwise never find the channel
    /// empty while earlier messages are refused.
    pub next_alone: Option<u64>,
    /// A return is a failure, and not the work of a filter.
    pub needs_route: bool,
    pub is_refused: bool,
    pub pace: Pace,
    /// The messages that found no queue. Messages with other routes pass them.
    pub unrouted: Unrouted,
    /// Why the last message was set aside.
    pub set_aside_reason: Option<String>,
    /// The tags that the destination cannot take. They stay unacknowledged until the transfer ends
    /// or gives them back, and each fills a place in its consumer's prefetch window.
    pub set_aside: Vec<u64>,
    /// The number of messages that were ever set aside.
    pub set_aside_count: usize,
    pub schedule: Schedule,
}

impl Kept {
    /// The tag of the oldest message that is not acknowledged.
    pub fn oldest(&self) -> Option<u64> {
        let uncopied = self.unrouted.uncopied.first().copied();
        let copied = self.messages.keys().next().copied();
        copied.into_iter().chain(uncopied).min()
    }

    /// The limit on messages in flight for the next publishes.
    pub fn window(&mut self, in_flight: usize) -> usize {
        // Unroutable messages have their own timer, and their returns would never widen the window.
        if self
            .unsent
            .front()
            .is_some_and(|tag| self.unrouted.contains(*tag))
        {
            return usize::MAX;
        }
        let window = self.pace.window();
        let is_lifted = in_flight + self.unsent.len() > window
            && self.pace.is_route_check_due(Instant::now())
            && self.has_different_routes();
        if is_lifted { usize::MAX } else { window }
    }

    fn has_different_routes(&self) -> bool {
        let unsent = self.unsent.iter().filter_map(|tag| self.messages.get(tag));
        let mut routes = unsent.map(|(it, _)| (&it.exchange, &it.routing_key));
        routes
            .next()
            .is_some_and(|first| routes.any(|it| it != first))
    }
}

/// Tracks whether messages arrive.
#[derive(Default)]
pub(super) struct Stall {
    /// When the destination counts as stalled, unless it makes progress.
    pub deadline: Option<Instant>,
    pub is_overdue: bool,
    /// The last argument of [`super::Watch::stalled`].
    pub reported: Option<String>,
}

/// The messages in flight.
#[derive(Default)]
pub(super) struct InFlight {
    /// Tags at the source, in the order of publishing.
    pub messages: VecDeque<(u64, State)>,
    /// The publish sequence number of the first message.
    pub first: u64,
    pub kept: Kept,
    pub stall: Stall,
}

impl InFlight {
    /// The destination has confirmed or refused a message, or all up to it.
    pub fn settle(&mut self, number: u64, multiple: bool, state: State) {
        let Some(at) = number.checked_sub(self.first) else {
            return;
        };
        let at = usize::try_from(at).unwrap_or(usize::MAX);
        let from = if multiple { 0 } else { at };
        let settled = self.messages.iter_mut().take(at.saturating_add(1));
        for (_, before) in settled.skip(from).filter(|(_, s)| *s == State::Waits) {
            *before = state;
        }
    }

    /// Takes the first message, if it is settled.
    pub fn take(&mut self) -> Option<(u64, State)> {
        self.messages
            .front()
            .filter(|(_, state)| *state != State::Waits)?;
        self.first += 1;
        self.messages.pop_front()
    }
}
