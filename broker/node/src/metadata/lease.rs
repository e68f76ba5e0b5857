//! Whether this node may say where a message goes.
//!
//! Who changes the metadata waits for every node that he hears, but not for one that counts as silent. That one must not route by what
//! it knew before. So a node routes for [`FENCE`] after it has asked the others, if a majority has answered and its metadata are as far as theirs; and once that time is over only after the
//! leader of group 0 has said how far the metadata are, and they are that far here; it is asked when all others wait for this node again. It is a time and no flag: a process that was stopped
//! finds it over before it reads what its clients have sent meanwhile.
//!
//! With a cut between two nodes that both reach a third, both route. What one of them changes is answered once the other has heard of it from the third, or
//! finds its time over ([`Past`]).
//!
//! What a fence goes by is its node's [`Sight`]; the simulated cluster has another one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use leveret_cluster::peers::PeerState;
use leveret_cluster::silence::{FENCE, SURE};
use leveret_replication::proposals::Proposals;
use parking_lot::Mutex;

use crate::cluster::Mirror;
use crate::cluster::rpc::Matter;
use crate::pending_reply::{Answer, Ticket};

/// Answers of a leader that this node has not come up to yet.
const BEHIND_MAX: usize = 64;

/// What a node knows of the others, and of the metadata.
pub trait Sight {
    /// The node.
    fn id(&self) -> u64;

    /// Its clock: milliseconds, which never stand still or go back.
    fn now_ms(&self) -> u64;

    /// The other nodes.
    fn others(&self) -> Vec<u64>;

    /// How another node is.
    fn state(&self, node: u64) -> PeerState;

    /// Which process of another node was heard last.
    fn boot(&self, node: u64) -> Option<u64>;

    /// Whether it has heard another node lately.
    fn hears(&self, node: u64) -> bool {
        self.state(node) == PeerState::Up
    }

    /// The nodes that another one says to hear.
    fn reach(&self, node: u64) -> BTreeSet<u64>;

    /// The nodes whose votes count in group 0.
    fn voters(&self) -> BTreeSet<u64>;

    /// How many milliseconds ago it asked a majority that has answered, if it leads group 0 and nobody else can.
    fn led_since(&self) -> Option<u64>;

    /// Index of the last command of the metadata that it has applied.
    fn index(&self) -> &AtomicU64;

    /// Its changes of the metadata.
    fn proposals(&self) -> &Proposals;
}

/// What a node answers to another that asks how far the metadata are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Told {
    /// Index of the last command that it has applied.
    pub index: u64,
    /// It leads group 0, and nobody else can.
    pub leads: bool,
}

impl Told {
    /// What this node says to `from`. From now on changes wait for that one.
    pub fn to(from: u64, sight: &impl Sight) -> Told {
        sight.proposals().other_applied(from, 0);
        Told {
            index: sight.index().load(Ordering::Acquire),
            leads: sight.led_since().is_some(),
        }
    }
}

/// A question to the others.
#[derive(Clone, Copy, Debug)]
pub struct Asking {
    asked_ms: u64,
    /// The leader's answer is enough.
    counts: bool,
}

/// How far a node said to be, and when it was asked.
#[derive(Clone, Copy)]
struct HowFar {
    node: u64,
    asked_ms: u64,
    index: u64,
}

#[derive(Default)]
struct Inner {
    /// When each node was asked what it has answered last.
    answered: BTreeMap<u64, u64>,
    /// The same of answers that the metadata here have come up to.
    reached: BTreeMap<u64, u64>,
    /// Answers that they have not come up to yet.
    ahead: VecDeque<HowFar>,
    /// When group 0's leader was asked, and how far the metadata were: further than here.
    behind: VecDeque<(u64, u64)>,
    waiting: Vec<Arc<Ticket>>,
    /// So many make it look for those whose connections have ended.
    waiting_max: usize,
}

/// At least so many tickets wait before it looks.
const WAITING_SWEEP_MIN: usize = 1024;

/// See the module. All times are those of [`Sight::now_ms`].
#[derive(Default)]
pub struct Fence {
    until_ms: AtomicU64,
    inner: Mutex<Inner>,
}

impl Fence {
    /// Whether the node may route.
    #[inline]
    pub fn is_open(&self, now_ms: u64) -> bool {
        now_ms < self.until_ms.load(Ordering::Acquire)
    }

    /// Whether all these nodes, which are those that are up, know that this one is there, so that changes wait for it: it may route, or they have
    /// answered since it might not. Only then what the leader says next is enough.
    fn is_waited_for(&self, up: &[u64], now_ms: u64) -> bool {
        let until_ms = self.until_ms.load(Ordering::Acquire);
        let inner = self.inner.lock();
        let since = |node: &u64| inner.answered.get(node).is_some_and(|ms| *ms >= until_ms);
        now_ms < until_ms || up.iter().all(since)
    }

    /// A node has answered what it was asked at `asked_ms`. As long as this node may route, a majority's answers are enough.
    fn answered(
        &self,
        (own, voters): (u64, &BTreeSet<u64>),
        said: HowFar,
        applied: u64,
        now_ms: u64,
    ) {
        let mut guard = self.inner.lock();
        let inner = &mut *guard;
        let last = inner.answered.entry(said.node).or_default();
        *last = said.asked_ms.max(*last);
        if inner.ahead.len() >= BEHIND_MAX {
            inner.ahead.pop_front();
        }
        inner.ahead.push_back(said);
        inner.ahead.retain(|said| {
            if said.index <= applied {
                let last = inner.reached.entry(said.node).or_default();
                *last = said.asked_ms.max(*last);
            }
            said.index > applied
        });
        let time = |voter: &u64| match *voter == own {
            true => now_ms,
            false => inner.reached.get(voter).copied().unwrap_or(0),
        };
        let mut times: Vec<u64> = voters.iter().map(time).collect();
        times.sort_unstable_by(|a, b| b.cmp(a));
        if let Some(majority_ms) = times.get(voters.len() / 2)
            && self.is_open(now_ms)
        {
            self.open_from(*majority_ms);
        }
    }

    /// The leader of group 0 was asked at `asked_ms`, and had the metadata up to `index`.
    fn led(&self, asked_ms: u64, index: u64, applied: &AtomicU64) {
        let mut inner = self.inner.lock();
        // Under the lock: what is applied from now on is told after this.
        if applied.load(Ordering::Acquire) < index {
            if inner.behind.len() >= BEHIND_MAX {
                inner.behind.pop_front();
            }
            return inner.behind.push_back((asked_ms, index));
        }
        self.open(inner, asked_ms);
    }

    /// Begins to ask the others, which have to be asked then: the nodes are in the answer.
    pub fn ask(&self, sight: &impl Sight) -> (Asking, Vec<u64>) {
        let asked_ms = sight.now_ms();
        let mut up = sight.others();
        up.retain(|node| sight.hears(*node));
        let counts = self.is_waited_for(&up, asked_ms);
        if let Some(age_ms) = sight.led_since().filter(|_| counts) {
            let since_ms = asked_ms.saturating_sub(age_ms);
            self.led(since_ms, 0, sight.index());
        }
        (Asking { asked_ms, counts }, up)
    }

    /// A node has answered.
    pub fn heard(&self, sight: &impl Sight, asking: Asking, node: u64, told: Told) {
        let Asking { asked_ms, counts } = asking;
        let Told { index, leads } = told;
        // One that was silent for a while, and is waited for again, says how far it is when it has applied something: that may be long.
        sight.proposals().other_applied(node, index);
        let said = HowFar {
            node,
            asked_ms,
            index,
        };
        let voters = sight.voters();
        let applied = sight.index().load(Ordering::Acquire);
        self.answered((sight.id(), &voters), said, applied, sight.now_ms());
        if leads && counts {
            self.led(asked_ms, index, sight.index());
        }
    }

    /// The metadata here have come up to an index.
    pub fn applied(&self, index: u64) {
        let mut inner = self.inner.lock();
        let mut reached = None;
        inner.behind.retain(|(asked_ms, at)| {
            if *at <= index {
                reached = reached.max(Some(*asked_ms));
            }
            *at > index
        });
        if let Some(asked_ms) = reached {
            self.open(inner, asked_ms);
        }
    }

    fn open_from(&self, ms: u64) {
        let until_ms = ms + FENCE.as_millis() as u64;
        self.until_ms.fetch_max(until_ms, Ordering::AcqRel);
    }

    fn open(&self, mut inner: parking_lot::MutexGuard<'_, Inner>, asked_ms: u64) {
        self.open_from(asked_ms);
        let waiting = std::mem::take(&mut inner.waiting);
        drop(inner);
        // Whoever finds the time over again asks again.
        for ticket in waiting {
            ticket.answer(Answer::Ended);
        }
    }

    /// Answers the ticket once the node may route: at once, or later.
    pub fn wait(&self, now_ms: u64, ticket: &Arc<Ticket>) -> Option<Answer> {
        let mut inner = self.inner.lock();
        if self.is_open(now_ms) {
            return Some(Answer::Ended);
        }
        // Not each time: when the node is cut off all connections come, one after the other.
        if inner.waiting.len() >= inner.waiting_max {
            inner.waiting.retain(|other| Arc::strong_count(other) > 1);
            inner.waiting_max = WAITING_SWEEP_MIN.max(2 * inner.waiting.len());
        }
        inner.waiting.push(Arc::clone(ticket));
        None
    }
}

/// The nodes that one does not hear, and another does: they may route.
fn unheard(sight: &impl Sight) -> BTreeSet<u64> {
    let others = sight.others().into_iter();
    let (up, away): (Vec<u64>, Vec<u64>) = others.partition(|node| sight.hears(*node));
    let heard = |node: &u64| up.iter().any(|other| sight.reach(*other).contains(node));
    away.into_iter().filter(heard).collect()
}

/// Whether another node hears one that this one does not: answers still wait for it, and it is not down.
pub fn is_unheard(sight: &impl Sight, node: u64) -> bool {
    unheard(sight).contains(&node)
}

/// Whether answers wait for a node no more, as soon as it is lost. One that is silent is left to [`Past`].
pub fn is_given_up(sight: &impl Sight, node: u64) -> bool {
    sight.state(node) != PeerState::Silent && !is_unheard(sight, node)
}

/// A node's process, and whom it says to hear.
type Reach = (Option<u64>, BTreeSet<u64>);

/// What all nodes that are heard had applied, and when.
#[derive(Default)]
pub struct Past {
    applied: VecDeque<(u64, u64)>,
    /// Of the nodes that are heard.
    reach: BTreeMap<u64, Reach>,
    /// When a process had ended that heard these nodes. What it had answered them lets them route for [`FENCE`].
    left: BTreeMap<u64, u64>,
}

impl Past {
    /// Those that are not heard, and that only a process has heard which ended within the last [`FENCE`].
    fn left(&mut self, sight: &impl Sight, now_ms: u64) -> Vec<u64> {
        let others = sight.others();
        let heard = others.iter().copied().filter(|node| sight.hears(*node));
        let reach = heard.map(|node| (node, (sight.boot(node), sight.reach(node))));
        for (node, (boot, reach)) in std::mem::replace(&mut self.reach, reach.collect()) {
            if sight.state(node) == PeerState::Gone || sight.boot(node) != boot {
                self.left
                    .extend(reach.into_iter().map(|node| (node, now_ms)));
            }
        }
        let fence_ms = FENCE.as_millis() as u64;
        self.left
            .retain(|_, since_ms| now_ms <= *since_ms + fence_ms);
        let may_route = |node: &u64| {
            let is_out = matches!(sight.state(*node), PeerState::Up | PeerState::Gone);
            !is_out && self.left.contains_key(node)
        };
        others.into_iter().filter(may_route).collect()
    }

    /// What all that are heard have applied for [`FENCE`], the unheard ones have applied too, or may not route. To be called often.
    pub fn count_unheard(&mut self, sight: &impl Sight) {
        let (mut nodes, now_ms) = (unheard(sight), sight.now_ms());
        nodes.extend(self.left(sight, now_ms));
        // Whatever became of the others: what they said may have come after they were given up.
        let counts = |node| nodes.contains(&node) || sight.hears(node);
        sight.proposals().only_others(counts);
        if nodes.is_empty() {
            return self.applied.clear();
        }
        let applied = sight.proposals().applied_without(&nodes);
        let here = sight.index().load(Ordering::Acquire);
        self.applied.push_back((now_ms, applied.min(here)));
        let mut index = 0;
        let fence_ms = FENCE.as_millis() as u64;
        let is_over = |(since_ms, _): &(u64, u64)| now_ms > since_ms + fence_ms;
        while self.applied.front().is_some_and(is_over)
            && let Some((_, at)) = self.applied.pop_front()
        {
            index = at;
        }
        for node in &nodes {
            sight.proposals().other_applied(*node, index);
        }
    }
}

impl Sight for Mirror {
    fn id(&self) -> u64 {
        self.id
    }

    fn now_ms(&self) -> u64 {
        self.now_ms()
    }

    fn others(&self) -> Vec<u64> {
        self.peers
            .get()
            .map(|peers| peers.nodes())
            .unwrap_or_default()
    }

    fn state(&self, node: u64) -> PeerState {
        let peers = self.peers.get();
        peers.map_or(PeerState::Unknown, |peers| peers.state(node).0)
    }

    fn boot(&self, node: u64) -> Option<u64> {
        Some(self.peers.get()?.state(node).1?.boot)
    }

    fn reach(&self, node: u64) -> BTreeSet<u64> {
        self.reach(node)
    }

    fn voters(&self) -> BTreeSet<u64> {
        self.voters()
    }

    fn led_since(&self) -> Option<u64> {
        self.metadata_leader()?;
        let age = self.metadata.get()?.quorum_age()?;
        (age < SURE).then_some(age.as_millis() as u64)
    }

    fn index(&self) -> &AtomicU64 {
        &self.applied
    }

    fn proposals(&self) -> &Proposals {
        self.proposals()
    }
}

impl Mirror {
    /// Whether the metadata here are as the cluster has them, so that a message may be routed by them.
    #[inline]
    pub fn knows_metadata(&self, now_ms: u64) -> bool {
        self.fence.is_open(now_ms)
    }

    /// Answers the ticket once [`Mirror::knows_metadata`] is true again.
    pub fn await_metadata(&self, ticket: &Arc<Ticket>) -> Option<Answer> {
        self.fence.wait(self.now_ms(), ticket)
    }

    /// What this node says to another that asks how far the metadata are: `index u64, leads u8, memory u8, disk u8`, the last two its
    /// alarms: who did not hear it for a while has forgotten them.
    pub(crate) fn how_far(&self, from: u64) -> Vec<u8> {
        let told = Told::to(from, self);
        let mut out = told.index.to_le_bytes().to_vec();
        out.push(u8::from(told.leads));
        let own = self.node();
        let alarms = own.map(|node| (node.alarms().memory(), node.alarms().disk()));
        let (memory, disk) = alarms.unwrap_or_default();
        out.extend([u8::from(memory), u8::from(disk)]);
        out
    }

    /// Asks the others, so that this node may go on routing.
    pub(crate) fn keep_fence(self: &Arc<Self>) {
        let (asking, nodes) = self.fence.ask(&**self);
        for node in nodes {
            self.ask_clock(node);
            let mirror = Arc::clone(self);
            let told = move |answer: Option<bytes::Bytes>| {
                if let Some(answer) = answer {
                    mirror.fence_answered(node, asking, &answer);
                }
            };
            self.ask(node, Matter::HowFar, &[], Box::new(told));
        }
    }

    fn fence_answered(&self, node: u64, asking: Asking, answer: &[u8]) {
        let Some((index, [leads, memory, disk])) = answer.split_first_chunk::<8>() else {
            return;
        };
        if let Some(own) = self.node() {
            own.set_alarms_of(node, *memory == 1, *disk == 1);
        }
        let told = Told {
            index: u64::from_le_bytes(*index),
            leads: *leads == 1,
        };
        self.fence.heard(self, asking, node, told);
    }
}

#[cfg(test)]
mod tests {
    use leveret_queue::SessionId;

    use super::*;
    use crate::pending_reply::Question;
    use leveret_replication::proposals::Carrier;
    use leveret_replication::session::Leader;

    const FENCE_MS: u64 = FENCE.as_millis() as u64;

    fn voters() -> BTreeSet<u64> {
        BTreeSet::from([1, 2, 3])
    }

    /// As far as the metadata here are.
    fn said(node: u64, asked_ms: u64) -> HowFar {
        let index = 7;
        HowFar {
            node,
            asked_ms,
            index,
        }
    }

    #[test]
    fn a_majority_keeps_it_open_and_only_the_leader_opens_it() {
        let (fence, applied) = (Fence::default(), AtomicU64::new(7));
        let voters = voters();
        let me = (1, &voters);
        fence.answered(me, said(2, 10_000), 7, 10_001);
        assert!(!fence.is_open(10_001));
        fence.led(10_000, 7, &applied);
        assert!(fence.is_open(10_001) && fence.is_open(9_999 + FENCE_MS));
        assert!(!fence.is_open(10_000 + FENCE_MS));
        fence.answered(me, said(2, 10_500), 7, 10_501);
        assert!(fence.is_open(10_499 + FENCE_MS));
        // The process was stopped: an answer that it finds when it goes on is not enough, however many there are.
        let later = 20_000;
        fence.answered(me, said(2, 10_600), 7, later);
        assert!(!fence.is_waited_for(&[2, 3], later));
        fence.answered(me, said(2, later), 7, later);
        assert!(fence.is_waited_for(&[2], later) && !fence.is_waited_for(&[2, 3], later));
        fence.answered(me, said(3, later), 7, later);
        assert!(fence.is_waited_for(&[2, 3], later) && !fence.is_open(later));
    }

    #[test]
    fn one_node_of_five_is_no_majority() {
        let fence = Fence::default();
        let voters: BTreeSet<u64> = (1..=5).collect();
        let me = (1, &voters);
        fence.led(10_000, 0, &AtomicU64::new(0));
        fence.answered(me, said(2, 10_500), 7, 10_501);
        assert!(!fence.is_open(10_000 + FENCE_MS));
        fence.answered(me, said(5, 10_400), 7, 10_501);
        assert!(fence.is_open(10_399 + FENCE_MS) && !fence.is_open(10_400 + FENCE_MS));
    }

    /// Only one other node is heard; what it has learnt from the third must be here, too.
    #[test]
    fn who_is_behind_the_others_does_not_go_on() {
        let fence = Fence::default();
        let voters = voters();
        let me = (1, &voters);
        fence.led(10_000, 0, &AtomicU64::new(0));
        fence.answered(me, said(2, 10_500), 6, 10_501);
        assert!(!fence.is_open(10_000 + FENCE_MS));
        let nothing_new = HowFar {
            index: 9,
            ..said(2, 10_600)
        };
        fence.answered(me, nothing_new, 8, 10_601);
        assert!(fence.is_open(10_499 + FENCE_MS) && !fence.is_open(10_500 + FENCE_MS));
    }

    #[test]
    fn what_the_leader_has_must_be_here_first() {
        let (fence, applied) = (Fence::default(), AtomicU64::new(7));
        let ticket = Ticket::new(Question::Metadata, Arc::default());
        assert!(fence.wait(10_000, &ticket).is_none());
        fence.led(10_000, 9, &applied);
        fence.applied(8);
        assert!(!fence.is_open(10_001) && !ticket.is_answered());
        fence.applied(9);
        assert!(fence.is_open(10_001) && ticket.is_answered());
        assert!(fence.wait(10_001, &ticket).is_some());
    }

    #[test]
    fn tickets_of_connections_that_have_ended_go() {
        let fence = Fence::default();
        let ticket = || Ticket::new(Question::Metadata, Arc::default());
        let open: Vec<_> = (0..3000).map(|_| ticket()).collect();
        for waits in &open {
            assert!(fence.wait(10_000, waits).is_none());
            assert!(fence.wait(10_000, &ticket()).is_none());
        }
        let waiting = fence.inner.lock().waiting.len();
        assert!((3000..6000).contains(&waiting), "{waiting}");
        fence.led(10_000, 0, &AtomicU64::new(0));
        assert!(open.iter().all(|waits| waits.is_answered()));
    }

    /// Node 1, which does not reach node 3; node 2 does.
    struct Seen {
        now_ms: u64,
        second: PeerState,
        index: AtomicU64,
        proposals: Proposals,
    }

    struct Nowhere;

    impl Carrier for Nowhere {
        fn carry(&self, _: Leader, _: bytes::Bytes) {}
    }

    impl Sight for Seen {
        fn id(&self) -> u64 {
            1
        }

        fn now_ms(&self) -> u64 {
            self.now_ms
        }

        fn others(&self) -> Vec<u64> {
            vec![2, 3]
        }

        fn state(&self, node: u64) -> PeerState {
            match node {
                2 => self.second,
                _ => PeerState::Silent,
            }
        }

        fn boot(&self, node: u64) -> Option<u64> {
            Some(node)
        }

        fn reach(&self, _: u64) -> BTreeSet<u64> {
            voters()
        }

        fn voters(&self) -> BTreeSet<u64> {
            voters()
        }

        fn led_since(&self) -> Option<u64> {
            None
        }

        fn index(&self) -> &AtomicU64 {
            &self.index
        }

        fn proposals(&self) -> &Proposals {
            &self.proposals
        }
    }

    /// Seed 2007 of the simulated cluster. What the one that ended had answered last lets the third node route for a while.
    #[test]
    fn a_node_is_waited_for_while_it_may_route_by_the_word_of_one_that_has_ended() {
        let session = SessionId {
            node: 1,
            incarnation: 1,
        };
        let mut seen = Seen {
            now_ms: 10_000,
            second: PeerState::Up,
            index: AtomicU64::new(7),
            proposals: Proposals::new(session, Arc::new(Nowhere)),
        };
        let mut past = Past::default();
        past.count_unheard(&seen);
        (seen.now_ms, seen.second) = (10_050, PeerState::Gone);
        seen.index.store(8, Ordering::Relaxed);
        assert!(!is_given_up(&seen, 3));
        past.count_unheard(&seen);
        seen.now_ms += FENCE_MS;
        past.count_unheard(&seen);
        assert!(!seen.proposals.is_everywhere(8));
        seen.now_ms += 1;
        past.count_unheard(&seen);
        assert!(seen.proposals.is_everywhere(8));
    }
}
