//! Which members get entries at once, and which a little later.
//!
//! A leader waits for the answers of a majority. When entries come one by one, as from a publisher that waits for each confirm, the others cost as much
//! again: each of them wakes, syncs and answers for every message, and the leader reads answers that change nothing. So the others are *spare*: they
//! get what has gathered every [`GATHER`]. EPaxos calls sending only to a quorum *thrifty*.
//!
//! - Who is needed is the member that stands for election first when the leader dies: so it has everything. But one that takes much longer to
//!   answer than another is not needed, if that one is enough.
//! - Nobody counts on one that takes several times as long as it mostly does, or is sent a lot, until [`LATE_FOR`] after its answer: the next one is
//!   needed instead. If too few are prompt, all get everything at once.
//! - Nothing here decides what is committed: to Raft a spare member is one whose network takes some milliseconds.
//!
//! Learners, members of a group that is changing, and those of the metadata, which all nodes wait for, are never spare.
//!
//! What this node's own disk has done counts with an answer only, and mostly comes first. Told at once it would wake the group's tasks for nothing. So it is
//! kept until a member has something that Raft does not know this node to have.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::Instant;

use crate::GroupId;
use crate::raft::log_storage::Keeper;
use crate::raft::types::{LogId, MemberId, Term, rank};

/// How long entries gather for a spare member.
pub(super) const GATHER: Duration = Duration::from_millis(10);
/// An answer is late after so many times what the member's answers mostly take, but not before [`LATE_MIN`], and after [`GATHER`] in any case.
const LATE_TIMES: u32 = 4;
/// See [`LATE_TIMES`].
const LATE_MIN: Duration = Duration::from_millis(2);
/// One that takes twice as long as the quickest member, and this, is slow.
const SLOW_MIN: Duration = Duration::from_millis(1);
/// How long one that was late counts as late after its answer.
const LATE_FOR: Duration = Duration::from_millis(20);

/// The members of one group as its leader sends to them.
#[derive(Default)]
pub(super) struct Quorum {
    state: Mutex<State>,
    changed: Notify,
    /// The index of the last entry that was appended here.
    last_index: AtomicU64,
    grown: Notify,
}

#[derive(Default)]
struct State {
    /// With this member; nobody while that is changing.
    voters: BTreeSet<MemberId>,
    /// Those that appends go to.
    streams: BTreeMap<MemberId, Streamed>,
    /// Up to where another member has the log.
    answered: Option<LogId>,
    /// Up to where Raft knows that this one has it.
    told: Option<LogId>,
    /// Up to where it has it, and what tells that.
    kept: Option<(LogId, Tell)>,
}

type Tell = Box<dyn FnOnce() + Send>;

/// Tells what was kept, if it counts by now. Not under the lock.
fn tell_due(mut state: MutexGuard<'_, State>) {
    let due = state.take_due();
    drop(state);
    if let Some(tell) = due {
        tell();
    }
}

impl State {
    /// Whether this node leads, and nothing is committed without the answer of a member that appends go to.
    fn needs_answers(&self) -> bool {
        let votes = |member: &MemberId| self.voters.contains(member);
        self.voters.len() > 1 && self.streams.keys().any(votes)
    }

    /// What is to be told now, if anything was kept.
    fn take_due(&mut self) -> Option<Tell> {
        if self.needs_answers() && self.answered <= self.told {
            return None;
        }
        let (last, tell) = self.kept.take()?;
        self.told = self.told.max(Some(last));
        Some(tell)
    }
}

struct Streamed {
    /// The stream's number: one that is over may end after the next has begun.
    stream: u64,
    /// What it mostly takes to answer.
    takes: Duration,
    /// It owes an answer that is late.
    owes: bool,
    /// Until when it counts as late although it has answered.
    late_until: Option<Instant>,
}

impl Quorum {
    /// Who votes, with this member; nobody if that is changing.
    pub(super) fn set_voters(&self, voters: BTreeSet<MemberId>) {
        let mut state = self.state.lock();
        state.voters = voters;
        self.changed.notify_waiters();
        tell_due(state);
    }

    /// A member has the log up to `last`, and Raft has heard that.
    pub(super) fn has(&self, last: LogId) {
        let mut state = self.state.lock();
        state.answered = state.answered.max(Some(last));
        tell_due(state);
    }

    /// Appends go to this member from now on. It counts as late until it has answered one: perhaps it never does.
    pub(super) fn begin(&self, member: MemberId, stream: u64) {
        let streamed = Streamed {
            stream,
            takes: Duration::ZERO,
            owes: true,
            late_until: None,
        };
        self.state.lock().streams.insert(member, streamed);
    }

    /// None go any more over this stream.
    pub(super) fn end(&self, member: MemberId, stream: u64) {
        let mut state = self.state.lock();
        if state
            .streams
            .get(&member)
            .is_some_and(|s| s.stream == stream)
        {
            state.streams.remove(&member);
            self.changed.notify_waiters();
        }
        tell_due(state);
    }

    /// An answer is late, or the member itself is behind.
    pub(super) fn late(&self, member: MemberId) {
        if let Some(streamed) = self.state.lock().streams.get_mut(&member) {
            streamed.owes = true;
            self.changed.notify_waiters();
        }
    }

    /// It has answered after so long. Says after how long the next answer is late.
    pub(super) fn answered(&self, member: MemberId, took: Duration) -> Duration {
        let mut state = self.state.lock();
        let Some(streamed) = state.streams.get_mut(&member) else {
            return LATE_MIN;
        };
        streamed.takes = match streamed.takes.is_zero() {
            true => took,
            false => (streamed.takes * 7 + took) / 8,
        };
        if std::mem::take(&mut streamed.owes) {
            streamed.late_until = Some(Instant::now() + LATE_FOR);
        }
        (streamed.takes * LATE_TIMES).clamp(LATE_MIN, GATHER)
    }

    /// Ends when somebody else is needed than before, if that comes after this call.
    pub(super) fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// Completes when an entry is appended after this call.
    pub(super) fn grown(&self) -> Notified<'_> {
        self.grown.notified()
    }

    /// Whether the log is known to end at `index`.
    pub(super) fn ends_at(&self, index: u64) -> bool {
        index > 0 && self.last_index.load(Ordering::SeqCst) == index
    }

    /// Whether a majority is there without this member, which answers at once.
    pub(super) fn is_spare(&self, group: GroupId, term: Term, member: MemberId) -> bool {
        let state = self.state.lock();
        if !state.voters.contains(&member) {
            return false;
        }
        let now = Instant::now();
        let voting = || {
            state
                .streams
                .iter()
                .filter(|(id, _)| state.voters.contains(id))
        };
        let answering = voting().filter(|(_, s)| !s.owes);
        let quickest = answering.map(|(_, s)| s.takes).min().unwrap_or_default();
        let place = |id: MemberId, s: &Streamed| {
            let late = s.owes || s.late_until.is_some_and(|until| until > now);
            let slow = s.takes > quickest * 2 + SLOW_MIN;
            (late, slow, rank(group, id, term))
        };
        let Some(own) = state.streams.get(&member).map(|s| place(member, s)) else {
            return false;
        };
        let before = voting().filter(|(id, s)| {
            let place = place(**id, s);
            **id != member && !place.0 && place < own
        });
        // With the leader itself that is a majority.
        before.count() >= state.voters.len() / 2
    }
}

impl Keeper for Quorum {
    fn appended(&self, last: LogId) {
        self.last_index.store(last.index, Ordering::SeqCst);
        self.grown.notify_waiters();
    }

    fn flushed(&self, last: LogId, tell: Tell) {
        let mut state = self.state.lock();
        if state.kept.as_ref().is_some_and(|(kept, _)| *kept > last) {
            // Two threads tell, or another leader's entries took the place of this one's.
            drop(state);
            return tell();
        }
        // Raft takes it for the earlier ones, too.
        state.kept = Some((last, tell));
        tell_due(state);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::raft::types::{log_id, member_id};

    const GROUP: GroupId = 256;

    /// Who is spare of nodes 2 and up, whose leader is node 1.
    fn spare(quorum: &Quorum, nodes: u64) -> Vec<u64> {
        let is_spare = |node: &u64| quorum.is_spare(GROUP, 1, member_id(*node, 0));
        (2..=nodes).filter(is_spare).collect()
    }

    fn of(nodes: u64) -> Quorum {
        let quorum = Quorum::default();
        quorum.set_voters((1..=nodes).map(|node| member_id(node, 0)).collect());
        for node in 2..=nodes {
            begin(&quorum, node, 1);
        }
        quorum
    }

    /// A stream whose member has answered once, and is not late any more.
    fn begin(quorum: &Quorum, node: u64, stream: u64) {
        quorum.begin(member_id(node, 0), stream);
        quorum.answered(member_id(node, 0), Duration::from_micros(100));
        if let Some(streamed) = quorum.state.lock().streams.get_mut(&member_id(node, 0)) {
            streamed.late_until = None;
        }
    }

    fn late(quorum: &Quorum, node: u64) {
        quorum.late(member_id(node, 0));
        quorum.answered(member_id(node, 0), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn whoever_a_majority_does_not_need_is_spare() {
        for (nodes, expected) in [(2, 0), (3, 1), (4, 1), (5, 2), (7, 3)] {
            let quorum = of(nodes);
            assert_eq!(spare(&quorum, nodes).len(), expected, "of {nodes}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_that_is_late_changes_places_for_a_while() {
        let quorum = of(3);
        let first = spare(&quorum, 3)[0];
        let needed = 5 - first;
        late(&quorum, needed);
        assert_eq!(spare(&quorum, 3), [needed]);
        // Both are: each gets everything at once.
        late(&quorum, first);
        assert!(spare(&quorum, 3).is_empty());
        tokio::time::advance(LATE_FOR).await;
        assert_eq!(spare(&quorum, 3), [first]);
        quorum.late(member_id(needed, 0));
        tokio::time::advance(10 * LATE_FOR).await;
        assert_eq!(
            spare(&quorum, 3),
            [needed],
            "one that hangs is late as long as it does"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn who_is_much_slower_than_another_is_not_needed() {
        let quorum = of(3);
        let first = spare(&quorum, 3)[0];
        let needed = 5 - first;
        let answers = |node, millis| {
            let took = Duration::from_millis(millis);
            (0..50)
                .map(|_| quorum.answered(member_id(node, 0), took))
                .last()
        };
        answers(first, 1);
        answers(needed, 2);
        assert_eq!(spare(&quorum, 3), [first], "twice as long is near enough");
        assert_eq!(answers(needed, 8), Some(GATHER));
        assert_eq!(spare(&quorum, 3), [needed]);
    }

    #[tokio::test(start_paused = true)]
    async fn nobody_is_spare_beside_one_that_is_gone_or_members_that_change() {
        let quorum = of(3);
        let first = spare(&quorum, 3);
        let needed = member_id(5 - first[0], 0);
        quorum.end(needed, 1);
        assert!(spare(&quorum, 3).is_empty());
        quorum.begin(needed, 2);
        assert_eq!(
            spare(&quorum, 3),
            [5 - first[0]],
            "perhaps it never answers"
        );
        begin(&quorum, 5 - first[0], 2);
        assert_eq!(spare(&quorum, 3), first);
        quorum.end(needed, 1);
        assert_eq!(spare(&quorum, 3), first, "the stream before ends late");
        quorum.set_voters(BTreeSet::new());
        assert!(spare(&quorum, 3).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn what_the_own_disk_has_done_is_told_when_it_counts() {
        let quorum = of(3);
        let told = Arc::new(Mutex::new(Vec::new()));
        let flushed = |index| {
            let told = Arc::clone(&told);
            let tell = Box::new(move || told.lock().push(index));
            quorum.flushed(log_id(1, index), tell);
        };
        let take = || std::mem::take(&mut *told.lock());
        flushed(1);
        flushed(2);
        assert!(take().is_empty());
        quorum.has(log_id(1, 1));
        assert_eq!(take(), [2]);
        // The disk is the last.
        quorum.has(log_id(1, 4));
        for index in [3, 4, 5] {
            flushed(index);
        }
        assert_eq!(take(), [3, 4]);
        // It leads no more: somebody else may wait for it.
        quorum.end(member_id(2, 0), 1);
        assert!(take().is_empty());
        quorum.end(member_id(3, 0), 1);
        flushed(6);
        assert_eq!(take(), [5, 6]);
        // The last other voter has left.
        begin(&quorum, 2, 2);
        flushed(7);
        assert!(take().is_empty());
        quorum.set_voters(BTreeSet::from([member_id(1, 0)]));
        assert_eq!(take(), [7]);
    }

    #[tokio::test(start_paused = true)]
    async fn who_waits_hears_that_somebody_is_late() {
        let quorum = of(3);
        let changed = quorum.changed();
        quorum.late(member_id(2, 0));
        changed.await;
    }
}
