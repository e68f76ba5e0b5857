//! Thrifty replication: chooses the members that get entries immediately.
//!
//! A leader needs replies from only a majority. When entries arrive singly, as from a publisher
//! that awaits each confirm, the other members double the cost: each wakes, syncs and replies per
//! message, and the leader reads replies that change nothing. Those members are *spare*, and get
//! batches at least [`GATHER`] apart. Sparse groups send theirs together, on the node's even ticks,
//! so that they share a write and a sync. The term *thrifty* is from EPaxos.
//!
//! - A member is preferred if its node has active clients, because that node is awake anyway. Next
//!   comes the member that would campaign first after a leader failure, so that its log is complete.
//!   A much faster member takes precedence over both if it suffices for the majority.
//! - A member is late if a reply takes several times its average, or if it is sent a large append.
//!   The next member replaces it until [`LATE_FOR`] after its reply. If too few members are prompt,
//!   all get entries immediately.
//! - The commit rule is unaffected: to Raft, a spare member has more latency.
//!
//! No member is spare during a membership change or in the metadata group, for which all nodes
//! wait. Learners are never spare.
//!
//! The leader's own flush usually finishes first, but commits nothing without a follower's reply.
//! To save a wakeup, its notification is deferred until a follower has an entry that Raft does not
//! know to be flushed locally.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use leveret_bytes::{GroupId, MemberId};
use leveret_storage::Journal;
use litemap::LiteMap;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::Instant;

use crate::ids::StreamId;
use crate::raft::log_storage::Keeper;
use crate::raft::types::{LogId, Term, rank};

/// The batching interval for a spare member.
pub(super) const GATHER: Duration = Duration::from_millis(10);
/// A reply is late after this multiple of the member's average latency, clamped between
/// [`LATE_MIN`] and [`GATHER`].
const LATE_TIMES: u32 = 4;
/// The minimum time before a reply is late.
const LATE_MIN: Duration = Duration::from_millis(2);
/// A member is slow if its latency exceeds twice the fastest member's plus this margin.
const SLOW_MIN: Duration = Duration::from_millis(1);
/// How long a member remains late after its late reply.
const LATE_FOR: Duration = Duration::from_millis(20);

/// A leader's view of its followers' responsiveness.
#[derive(Default)]
pub(super) struct Quorum {
    state: Mutex<State>,
    changed: Notify,
    /// The index of the last entry that was appended here.
    last_index: AtomicU64,
    grown: Notify,
    write_due: Notify,
    flush_changed: Notify,
    /// The latest term that this member is known to have reached.
    term: AtomicU64,
    term_changed: Notify,
    /// The calls of [`Keeper::read_stalled`].
    stalled_reads: AtomicU64,
}

#[derive(Default)]
struct State {
    /// The voters, including this member. Empty during a membership change.
    voters: BTreeSet<MemberId>,
    /// The open append streams, by target.
    streams: LiteMap<MemberId, Streamed>,
    /// The highest log id that a follower has acknowledged.
    answered: Option<LogId>,
    /// The highest local flush reported to Raft.
    reported: Option<LogId>,
    /// A deferred local flush and its callback.
    kept: Option<(LogId, FlushCallback)>,
    /// Since when followers have been ahead of the local flushes.
    unflushed_since: Option<Instant>,
}

type FlushCallback = Box<dyn FnOnce() + Send>;

impl State {
    /// Whether this node leads and needs a follower's reply to commit.
    fn needs_answers(&self) -> bool {
        let votes = |member: &MemberId| self.voters.contains(member);
        self.voters.len() > 1 && self.streams.keys().any(votes)
    }

    /// Takes the deferred flush callback if it is due.
    fn take_due(&mut self) -> Option<FlushCallback> {
        if self.needs_answers() && self.answered <= self.reported {
            return None;
        }
        let (last, on_flushed) = self.kept.take()?;
        self.reported = self.reported.max(Some(last));
        Some(on_flushed)
    }
}

struct Streamed {
    /// An old stream may be dropped after its successor has started.
    stream: StreamId,
    /// The moving average of the reply latency.
    takes: Duration,
    /// Whether a reply is overdue.
    owes: bool,
    /// Until when it counts as late although it has answered.
    late_until: Option<Instant>,
    /// Whether its node had active clients at its last reply.
    has_clients: bool,
}

impl Quorum {
    /// Releases the lock, then runs the deferred flush callback if it is due.
    fn run_due_callback(&self, mut state: MutexGuard<'_, State>) {
        let due = state.take_due();
        let is_unflushed = state.answered > state.reported;
        if is_unflushed != state.unflushed_since.is_some() {
            state.unflushed_since = is_unflushed.then(Instant::now);
            self.flush_changed.notify_waiters();
        }
        drop(state);
        if let Some(on_flushed) = due {
            on_flushed();
        }
    }

    /// Since when a commit has waited for the local flush.
    pub(super) fn unflushed_since(&self) -> Option<Instant> {
        self.state.lock().unflushed_since
    }

    /// Completes when [`Quorum::unflushed_since`] changes after this call.
    pub(super) fn flush_changed(&self) -> Notified<'_> {
        self.flush_changed.notified()
    }

    /// Makes the streams of spare members check whether they still are.
    pub(super) fn review_spares(&self) {
        self.changed.notify_waiters();
    }

    /// Sets the voters, including this member. Pass an empty set during a membership change.
    pub(super) fn set_voters(&self, voters: BTreeSet<MemberId>) {
        let mut state = self.state.lock();
        state.voters = voters;
        self.changed.notify_waiters();
        self.run_due_callback(state);
    }

    /// Records this member's term, which ends the streams of earlier terms.
    ///
    /// openraft lets a closed stream wait for its replies. If its target hangs, the stream would
    /// keep deferring this member's flushes, for which the next leader waits.
    pub(super) fn set_term(&self, term: Term) {
        if self.term.fetch_max(term.0, Ordering::SeqCst) < term.0 {
            self.term_changed.notify_waiters();
        }
    }

    /// Whether this member has reached a later term.
    pub(super) fn has_passed(&self, term: Term) -> bool {
        self.term.load(Ordering::SeqCst) > term.0
    }

    /// Completes when [`Quorum::set_term`] raises the term after this call.
    pub(super) fn term_changed(&self) -> Notified<'_> {
        self.term_changed.notified()
    }

    /// Records that Raft has received a follower's acknowledgement up to `last`.
    pub(super) fn has(&self, last: LogId) {
        let mut state = self.state.lock();
        state.answered = state.answered.max(Some(last));
        self.run_due_callback(state);
    }

    /// Registers an append stream. The member is late until its first reply, which may never come.
    pub(super) fn begin(&self, member: MemberId, stream: StreamId) {
        let streamed = Streamed {
            stream,
            takes: Duration::ZERO,
            owes: true,
            late_until: None,
            has_clients: false,
        };
        self.state.lock().streams.insert(member, streamed);
    }

    /// Unregisters an append stream.
    pub(super) fn end(&self, member: MemberId, stream: StreamId) {
        let mut state = self.state.lock();
        if state
            .streams
            .get(&member)
            .is_some_and(|s| s.stream == stream)
        {
            state.streams.remove(&member);
            self.changed.notify_waiters();
        }
        self.run_due_callback(state);
    }

    /// Marks a member late, because a reply is overdue or the member lags.
    pub(super) fn late(&self, member: MemberId) {
        if let Some(streamed) = self.state.lock().streams.get_mut(&member) {
            streamed.owes = true;
            self.changed.notify_waiters();
        }
    }

    /// Records a reply's latency. Returns the time after which the next reply is late.
    pub(super) fn answered(&self, member: MemberId, took: Duration, has_clients: bool) -> Duration {
        let mut state = self.state.lock();
        let Some(streamed) = state.streams.get_mut(&member) else {
            return LATE_MIN;
        };
        streamed.has_clients = has_clients;
        streamed.takes = if streamed.takes.is_zero() {
            took
        } else {
            (streamed.takes * 7 + took) / 8
        };
        if std::mem::take(&mut streamed.owes) {
            streamed.late_until = Some(Instant::now() + LATE_FOR);
        }
        (streamed.takes * LATE_TIMES).clamp(LATE_MIN, GATHER)
    }

    /// Completes when the spare members may have changed after this call.
    pub(super) fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// Completes when an entry is appended after this call.
    pub(super) fn grown(&self) -> Notified<'_> {
        self.grown.notified()
    }

    /// Carries out [`Keeper::write_after_sends`]. Never returns.
    pub(super) async fn write_when_due(self: Arc<Self>, journal: Arc<Journal>) {
        loop {
            self.write_due.notified().await;
            journal.write_soon();
        }
    }

    /// A number that changes when a stream's read has long waited for an entry.
    pub(super) fn stalled_reads(&self) -> u64 {
        self.stalled_reads.load(Ordering::Relaxed)
    }

    /// Whether the log is known to end at `index`.
    pub(super) fn ends_at(&self, index: u64) -> bool {
        index > 0 && self.last_index.load(Ordering::SeqCst) == index
    }

    /// Whether prompt, preferred members form a majority without `member`.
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
            (late, slow, !s.has_clients, rank(group, id, term))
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

    fn read_stalled(&self) {
        self.stalled_reads.fetch_add(1, Ordering::Relaxed);
    }

    fn has_followers(&self) -> bool {
        !self.state.lock().streams.is_empty()
    }

    fn write_after_sends(&self) {
        self.write_due.notify_one();
    }

    fn flushed(&self, last: LogId, on_flushed: FlushCallback) {
        let mut state = self.state.lock();
        if state.kept.as_ref().is_some_and(|(kept, _)| *kept > last) {
            // Two threads raced to notify, or a new leader's entries replaced this leader's.
            drop(state);
            return on_flushed();
        }
        // This notification also covers earlier entries.
        state.kept = Some((last, on_flushed));
        self.run_due_callback(state);
    }
}

#[cfg(test)]
mod tests {
    use leveret_bytes::NodeId;

    use super::*;
    use crate::raft::types::{log_id, member_id};

    const GROUP: GroupId = GroupId(256);

    /// The spare members among nodes 2 and up. Node 1 leads.
    fn spare(quorum: &Quorum, nodes: u64) -> Vec<u64> {
        let is_spare = |node: &u64| quorum.is_spare(GROUP, Term(1), member_id(NodeId(*node), 0));
        (2..=nodes).filter(is_spare).collect()
    }

    fn of(nodes: u64) -> Quorum {
        let quorum = Quorum::default();
        quorum.set_voters((1..=nodes).map(|node| member_id(NodeId(node), 0)).collect());
        for node in 2..=nodes {
            begin(&quorum, NodeId(node), 1);
        }
        quorum
    }

    /// A stream whose member has answered once, and is not late any more.
    fn begin(quorum: &Quorum, node: NodeId, stream: u64) {
        quorum.begin(member_id(node, 0), StreamId(stream));
        quorum.answered(member_id(node, 0), Duration::from_micros(100), false);
        if let Some(streamed) = quorum.state.lock().streams.get_mut(&member_id(node, 0)) {
            streamed.late_until = None;
        }
    }

    fn late(quorum: &Quorum, node: NodeId) {
        quorum.late(member_id(node, 0));
        quorum.answered(member_id(node, 0), Duration::ZERO, false);
    }

    #[tokio::test(start_paused = true)]
    async fn members_beyond_majority_are_spare() {
        for (nodes, expected) in [(2, 0), (3, 1), (4, 1), (5, 2), (7, 3)] {
            let quorum = of(nodes);
            assert_eq!(spare(&quorum, nodes).len(), expected, "of {nodes}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn late_member_is_temporarily_spare() {
        let quorum = of(3);
        let first = spare(&quorum, 3)[0];
        let needed = 5 - first;
        late(&quorum, NodeId(needed));
        assert_eq!(spare(&quorum, 3), [needed]);
        // With both late, both get entries immediately.
        late(&quorum, NodeId(first));
        assert!(spare(&quorum, 3).is_empty());
        tokio::time::advance(LATE_FOR).await;
        assert_eq!(spare(&quorum, 3), [first]);
        quorum.late(member_id(NodeId(needed), 0));
        tokio::time::advance(10 * LATE_FOR).await;
        assert_eq!(
            spare(&quorum, 3),
            [needed],
            "one that hangs is late as long as it does"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn much_slower_member_is_spare() {
        let quorum = of(3);
        let first = spare(&quorum, 3)[0];
        let needed = 5 - first;
        let answers = |node, millis| {
            let took = Duration::from_millis(millis);
            (0..50)
                .map(|_| quorum.answered(member_id(node, 0), took, false))
                .last()
        };
        answers(NodeId(first), 1);
        answers(NodeId(needed), 2);
        assert_eq!(spare(&quorum, 3), [first], "twice as long is near enough");
        assert_eq!(answers(NodeId(needed), 8), Some(GATHER));
        assert_eq!(spare(&quorum, 3), [needed]);
    }

    #[tokio::test(start_paused = true)]
    async fn member_with_clients_is_preferred_unless_it_is_late() {
        let quorum = of(3);
        let first = spare(&quorum, 3)[0];
        let with_clients = member_id(NodeId(first), 0);
        quorum.answered(with_clients, Duration::from_micros(100), true);
        assert_eq!(spare(&quorum, 3), [5 - first]);
        quorum.late(with_clients);
        assert_eq!(spare(&quorum, 3), [first]);
    }

    #[tokio::test(start_paused = true)]
    async fn no_spare_after_stream_loss_or_during_membership_change() {
        let quorum = of(3);
        let first = spare(&quorum, 3);
        let needed = member_id(NodeId(5 - first[0]), 0);
        quorum.end(needed, StreamId(1));
        assert!(spare(&quorum, 3).is_empty());
        quorum.begin(needed, StreamId(2));
        assert_eq!(
            spare(&quorum, 3),
            [5 - first[0]],
            "perhaps it never answers"
        );
        begin(&quorum, NodeId(5 - first[0]), 2);
        assert_eq!(spare(&quorum, 3), first);
        quorum.end(needed, StreamId(1));
        assert_eq!(spare(&quorum, 3), first, "the stream before ends late");
        quorum.set_voters(BTreeSet::new());
        assert!(spare(&quorum, 3).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn local_flush_is_deferred_until_follower_replies() {
        let quorum = of(3);
        let reported = Arc::new(Mutex::new(Vec::new()));
        let flushed = |index| {
            let reported = Arc::clone(&reported);
            let on_flushed = Box::new(move || reported.lock().push(index));
            quorum.flushed(log_id(Term(1), index), on_flushed);
        };
        let take = || std::mem::take(&mut *reported.lock());
        flushed(1);
        flushed(2);
        assert!(take().is_empty());
        quorum.has(log_id(Term(1), 1));
        assert_eq!(take(), [2]);
        // The local flush finishes after the follower's.
        quorum.has(log_id(Term(1), 4));
        for index in [3, 4, 5] {
            flushed(index);
        }
        assert_eq!(take(), [3, 4]);
        // After stepping down, the new leader may be waiting for this flush.
        quorum.end(member_id(NodeId(2), 0), StreamId(1));
        assert!(take().is_empty());
        quorum.end(member_id(NodeId(3), 0), StreamId(1));
        flushed(6);
        assert_eq!(take(), [5, 6]);
        // The last other voter has left.
        begin(&quorum, NodeId(2), 2);
        flushed(7);
        assert!(take().is_empty());
        quorum.set_voters(BTreeSet::from([member_id(NodeId(1), 0)]));
        assert_eq!(take(), [7]);
    }

    #[tokio::test(start_paused = true)]
    async fn late_member_wakes_waiters() {
        let quorum = of(3);
        let changed = quorum.changed();
        quorum.late(member_id(NodeId(2), 0));
        changed.await;
    }
}
