//! One node's view of one virtual host: pairs the requests that the node received with sightings.

mod peers;
mod queries;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use self::peers::{OwnState, Peer};
use crate::call::{Call, Reply, Verdict};
use crate::feed::{Backlog, Event, Sighting};
use crate::gaps::{Gap, Gaps};
use crate::observation::{Observation, Step};
use crate::reader::Status;
use crate::table::{Change, RowName, Table};

/// The most calls that await their verdict.
const OPEN_MAX: usize = 20_000;
/// The length of each list of past calls, closed connections and unreadable messages.
const KEPT_MAX: usize = 2000;

/// One node's view of one virtual host.
pub struct View {
    started_us: u64,
    /// The open calls and the `overdue` ones, by key.
    calls: BTreeMap<u64, Box<Call>>,
    /// The due time and the key of each open call.
    open: BTreeSet<(u64, u64)>,
    /// The send time and the key of the latest unanswered calls, whose replies may still come.
    overdue: VecDeque<(u64, u64)>,
    /// The latest past calls that were slow, failed or got a verdict.
    notable: VecDeque<Call>,
    /// The latest other past calls, for lookups.
    ordinary: VecDeque<Call>,
    /// The keys of the connections that closed last.
    closed: VecDeque<u64>,
    /// When an unreadable message last went to each address.
    unreadable_at: BTreeMap<u64, u64>,
    /// The unreadable messages that this node has received.
    unreadable: u64,
    table: Table,
    gaps: Gaps,
    is_blocked: bool,
    /// `None` on a standalone node.
    backlog: Option<Backlog>,
    peers: BTreeMap<String, Peer>,
    own: OwnState,
}

/// Appends to a bounded list, and returns the item that had to leave it.
fn keep<T>(list: &mut VecDeque<T>, item: T) -> Option<T> {
    let oldest = (list.len() == KEPT_MAX).then(|| list.pop_front()).flatten();
    list.push_back(item);
    oldest
}

impl View {
    /// Starts an empty view.
    pub fn new(is_clustered: bool, now_us: u64) -> View {
        View {
            started_us: now_us,
            calls: BTreeMap::new(),
            open: BTreeSet::new(),
            overdue: VecDeque::new(),
            notable: VecDeque::new(),
            ordinary: VecDeque::new(),
            closed: VecDeque::new(),
            unreadable_at: BTreeMap::new(),
            unreadable: 0,
            table: Table::default(),
            gaps: Gaps::default(),
            is_blocked: false,
            backlog: is_clustered.then(|| Backlog::new(now_us)),
            peers: BTreeMap::new(),
            own: OwnState::default(),
        }
    }

    /// Reports the view as incomplete for a while.
    pub fn note(&mut self, gap: Gap, now_us: u64) {
        self.gaps.note(gap, now_us);
    }

    /// Records an observation of this node. A request must be recorded before it can be delivered.
    pub fn record(&mut self, observation: Observation, now_us: u64) {
        match observation.0 {
            Step::Request(call) => self.begin(call, now_us),
            Step::Cast(name) => {
                let mut change = Change::default();
                change.counts.casts = 1;
                self.count_request(&name, &change, now_us);
            }
            Step::Sighting { key, event } => {
                self.unreadable += u64::from(matches!(event, Event::Unreadable));
                if let Some(backlog) = &mut self.backlog {
                    backlog.push((key, now_us, event.clone()));
                }
                self.apply((key, now_us, event), now_us);
            }
        }
    }

    /// Judges the calls that are due, as far as the sightings of all `peers` have arrived.
    /// `is_blocked` says whether this node blocks publishers.
    pub fn tick(&mut self, peers: &[&str], is_blocked: bool, now_us: u64) {
        self.is_blocked = is_blocked;
        if is_blocked {
            self.gaps.doubt(Gap::Blocked, now_us);
        }
        let settled_us = self.settled_us(peers, now_us);
        while let Some(&(due_us, key)) = self.open.first()
            && due_us < settled_us
            && let Some(mut call) = self.take(key)
        {
            if call.prolong(&self.closed) {
                self.open.insert((call.due_us(), key));
                self.calls.insert(key, call);
                continue;
            }
            let verdict = self.judge(&call, now_us);
            self.conclude(call, verdict, now_us);
        }
        self.table.expire(now_us);
        self.gaps.expire(now_us);
        if let Some(backlog) = &mut self.backlog {
            backlog.expire(now_us);
        }
    }

    fn count_request(&mut self, name: &RowName, change: &Change, now_us: u64) {
        if !self.table.admit(name) {
            self.gaps.note(Gap::TooManyRows, now_us);
        }
        self.table.count(name, change, now_us);
    }

    fn take(&mut self, key: u64) -> Option<Box<Call>> {
        let call = self.calls.remove(&key)?;
        self.open.remove(&(call.due_us(), key));
        Some(call)
    }

    fn begin(&mut self, mut call: Box<Call>, now_us: u64) {
        if call.has_unique_id
            && self
                .calls
                .get(&call.key)
                .is_some_and(|earlier| earlier.is_routed)
        {
            return;
        }
        call.progress.sent_us = now_us;
        match self.take(call.key) {
            Some(earlier)
                if earlier.progress.verdict.is_none() && earlier.progress.reply.is_none() =>
            {
                call.progress.is_ambiguous = true;
                self.gaps.note(Gap::ReusedId, now_us);
                self.conclude(earlier, Some(Verdict::Unknown), now_us);
            }
            Some(earlier) => self.retire(*earlier, now_us),
            None => {}
        }
        let mut change = Change::default();
        change.counts.calls = 1;
        self.count_request(&call.name, &change, now_us);
        if !call.is_routed {
            return self.conclude(call, Some(Verdict::Unanswered), now_us);
        }
        self.open.insert((call.due_us(), call.key));
        self.calls.insert(call.key, call);
        // The call that is due last would hold its memory the longest.
        if self.open.len() > OPEN_MAX
            && let Some(&(_, key)) = self.open.last()
            && let Some(dropped) = self.take(key)
        {
            self.gaps.note(Gap::TooManyCalls, now_us);
            self.conclude(dropped, Some(Verdict::Unknown), now_us);
        }
    }

    /// Applies a sighting of any node. A sighting of another node's call has no effect.
    fn apply(&mut self, (key, at_us, event): Sighting, now_us: u64) {
        let call = match event {
            Event::Closed => {
                keep(&mut self.closed, key);
                return;
            }
            Event::Unreadable => return self.note_unreadable(key, now_us),
            _ => self.calls.get_mut(&key),
        };
        let Some(call) = call else { return };
        let (due_us, wait_us, service_us) = (call.due_us(), call.wait_us(), call.service_us());
        let (progress, mut change) = (&mut call.progress, Change::default());
        let is_open = progress.verdict.is_none();
        match event {
            Event::Delivered(consumer, queue)
                if call.queue.is_none_or(|own| own == queue)
                    && service_us.is_none()
                    && progress
                        .delivery
                        .as_ref()
                        .is_none_or(|(last_us, _)| (*last_us..=due_us).contains(&at_us)) =>
            {
                progress.delivery = Some((at_us, consumer));
            }
            Event::Replied(Status::Heartbeat, _) if is_open => {
                progress.heartbeat_us = progress.heartbeat_us.max(at_us)
            }
            Event::Replied(status, is_routed)
                if status != Status::Heartbeat && progress.reply.is_none() =>
            {
                change.counts.replies = 1;
                change.counts.failures = u64::from(status != Status::Done);
                progress.reply = Some(Reply {
                    at_us,
                    status,
                    is_routed,
                });
            }
            Event::Received => progress.is_received = true,
            _ => return,
        }
        change.wait_us = call.wait_us().filter(|_| wait_us.is_none());
        change.service_us = call.service_us().filter(|_| service_us.is_none());
        self.table.count_step(call, &change, now_us);
        if is_open && call.due_us() != due_us {
            self.open.remove(&(due_us, key));
            self.open.insert((call.due_us(), key));
        }
        if is_open
            && call.is_complete()
            && let Some(call) = self.take(key)
        {
            self.retire(*call, now_us);
        }
    }

    fn note_unreadable(&mut self, address: u64, now_us: u64) {
        self.unreadable_at.insert(address, now_us);
        if self.unreadable_at.len() > KEPT_MAX {
            self.unreadable_at.clear();
            self.gaps.doubt(Gap::UnreadableReply, now_us);
        }
    }

    /// The verdict on a call that is due. `None` says that nothing is wrong with it.
    fn judge(&mut self, call: &Call, now_us: u64) -> Option<Verdict> {
        let progress = &call.progress;
        let has_timeout = call.deadline_us().is_some();
        if progress.is_ambiguous || progress.sent_us < self.gaps.doubt_until_us {
            return Some(Verdict::Unknown);
        }
        if call.is_answered_in_time() {
            return (has_timeout && !progress.is_received).then_some(Verdict::Uncollected);
        }
        if (!has_timeout && call.may_reply_elsewhere)
            || (call.may_roll_back && progress.delivery.is_none())
        {
            return Some(Verdict::Unknown);
        }
        let unreadable_us = self.unreadable_at.get(&call.address);
        if progress.delivery.is_some()
            && unreadable_us.is_some_and(|at_us| *at_us >= progress.sent_us)
        {
            self.gaps.note(Gap::UnreadableReply, now_us);
            return Some(Verdict::Unknown);
        }
        Some(Verdict::Unanswered)
    }

    /// Counts the verdict on a call that is no longer open, and keeps the call for a while.
    fn conclude(&mut self, mut call: Box<Call>, verdict: Option<Verdict>, now_us: u64) {
        call.progress.verdict = verdict;
        let is_unanswered = verdict == Some(Verdict::Unanswered);
        let mut change = Change::default();
        change.counts.unanswered = is_unanswered.into();
        change.counts.unknown = (!is_unanswered && call.progress.reply.is_none()).into();
        self.table.count_step(&call, &change, now_us);
        if !is_unanswered {
            return self.retire(*call, now_us);
        }
        // A later call may have the key of the oldest by now.
        if let Some((sent_us, key)) = keep(&mut self.overdue, (call.progress.sent_us, call.key))
            && self
                .calls
                .get(&key)
                .is_some_and(|oldest| oldest.progress.sent_us == sent_us)
        {
            self.take(key);
        }
        self.calls.insert(call.key, call);
    }

    fn retire(&mut self, call: Call, now_us: u64) {
        if !call.is_complete() || call.is_problem() || call.is_slow(now_us) {
            keep(&mut self.notable, call)
        } else {
            keep(&mut self.ordinary, call)
        };
    }
}
