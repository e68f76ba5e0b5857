//! Tracks this node's metadata commands from proposal to reply.
//!
//! Each command gets the next number in this node's session and goes to the leader of the metadata
//! group (group 0). It is resent to every new leader until this node has applied it. The state
//! machine applies each number once ([`Applied`]). The reply waits until every node that may serve
//! publishes has applied the command too, so that after an AMQP `-ok` a publish through any node
//! sees the change.
//!
//! A partitioned node may find its next leader hours later. Commands that their callers have
//! abandoned by then are replaced by no-ops ([`Proposals::propose_while`]).
//!
//! Commands share entries. While `ENTRIES_IN_FLIGHT_MAX` entries of this node await their commit,
//! further commands wait and then go as one batch. A lone command never waits.

mod entry;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use leveret_amqp_codec::ReplyCode;
use leveret_bytes::{ByteReader, NodeId};
use leveret_cluster::raft::types::LastingTerm;
use leveret_queue::SessionId;
use leveret_topology::{Command, Outcome, Refusal};
use parking_lot::Mutex;

use self::entry::BATCH_BYTES_MAX;
pub use self::entry::{BATCH_COMMANDS_MAX, EncodedCommand, entry_head, split_entry};
use super::session::Leader;

/// Limit on this node's commands in flight.
const IN_FLIGHT_MAX: usize = 65_536;
/// The number of this node's unapplied entries from which further commands wait for a batch.
const ENTRIES_IN_FLIGHT_MAX: usize = 2;

/// A callback for when all serving nodes have applied an index.
type OnPropagated = Box<dyn FnOnce() + Send>;

/// A callback that receives a command's outcome.
pub type OnOutcome = Box<dyn FnOnce(Result<Outcome, Refusal>) + Send>;

/// Returns whether a command should still be resent. It runs under a lock, so it must only read.
pub type StillWanted = Box<dyn Fn() -> bool + Send>;

/// Carries commands to the metadata leader, preserving call order.
pub trait Carrier: Send + Sync {
    /// Sends a command, or drops it if the leader is unreachable. It is resent to the next leader.
    fn carry(&self, to: Leader, payload: Bytes);
}

struct InFlight {
    number: u64,
    json: Vec<u8>,
    /// The command must follow its predecessor in the same entry.
    is_chained: bool,
    wanted: StillWanted,
    on_done: Option<OnOutcome>,
    /// The log index and the outcome, once this node has applied the command.
    applied: Option<(u64, Result<Outcome, Refusal>)>,
}

#[derive(Default)]
struct Inner {
    leader: Option<Leader>,
    /// The most recent leader, kept while `leader` is `None`.
    last_leader: Option<Leader>,
    last: u64,
    /// The commands that are not answered yet. Their numbers are consecutive, up to `last`.
    in_flight: VecDeque<InFlight>,
    /// The number of the last command that is applied here or was sent to `leader`.
    sent: u64,
    /// The last number in each entry that was sent to `leader` and is not applied here.
    entries: VecDeque<u64>,
    /// The applied index of each other node that may serve publishes.
    peers: BTreeMap<NodeId, u64>,
    /// Callbacks that wait for all of `peers` to reach an index.
    waiting: Vec<(u64, OnPropagated)>,
}

impl Inner {
    /// The lowest applied index among the other nodes that may serve publishes.
    fn propagated(&self) -> u64 {
        self.peers.values().copied().min().unwrap_or(u64::MAX)
    }

    /// The position in `in_flight` of the command with this number, unless it is answered.
    fn position(&self, number: u64) -> Option<usize> {
        usize::try_from(number.checked_sub(self.in_flight.front()?.number)?).ok()
    }

    /// Records that the commands up to `number` are applied here.
    fn applied_up_to(&mut self, number: u64) {
        self.sent = self.sent.max(number.min(self.last));
        self.entries.retain(|last| *last > number);
    }

    /// The commands of the next entry: as many unsent ones as fit, and only whole chains.
    fn next_entry(&self) -> Vec<EncodedCommand<'_>> {
        let first = self.position(self.sent + 1);
        let unsent = self.in_flight.iter().skip(first.unwrap_or(usize::MAX));
        let (mut commands, mut bytes, mut chain_start) = (Vec::new(), 0, 0);
        for command in unsent {
            if !command.is_chained {
                chain_start = commands.len();
            }
            bytes += command.json.len();
            if chain_start > 0 && (commands.len() >= BATCH_COMMANDS_MAX || bytes > BATCH_BYTES_MAX)
            {
                commands.truncate(chain_start);
                break;
            }
            commands.push(EncodedCommand {
                number: command.number,
                is_chained: command.is_chained,
                json: &command.json,
            });
        }
        commands
    }
}

/// This node's metadata commands in flight, and the other nodes' progress in applying them.
pub struct Proposals {
    session: SessionId,
    inner: Mutex<Inner>,
    carrier: Arc<dyn Carrier>,
}

impl std::fmt::Debug for Proposals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "Proposals({} under way)",
            self.inner.lock().in_flight.len()
        )
    }
}

impl Proposals {
    /// Creates an empty tracker that has no leader yet.
    pub fn new(session: SessionId, carrier: Arc<dyn Carrier>) -> Proposals {
        Proposals {
            session,
            inner: Mutex::default(),
            carrier,
        }
    }

    /// Proposes a command. The callback runs on whichever thread learns the outcome.
    pub fn propose(&self, command: &Command, on_done: OnOutcome) {
        self.propose_while(command, Box::new(|| true), on_done);
    }

    /// Like [`Proposals::propose`], but a new leader gets a no-op instead if `wanted` returns
    /// `false`. The callback may then receive the no-op's outcome, so nothing may depend on it.
    pub fn propose_while(&self, command: &Command, wanted: StillWanted, on_done: OnOutcome) {
        self.enqueue(vec![(command.encode(), (wanted, on_done))]);
    }

    /// Proposes the first of `commands` as a chain, and returns how many: those that fit into one
    /// entry, and at least one. The commands that follow a refused one are refused too.
    ///
    /// `callbacks` is called for each proposed command in turn, and returns the arguments of
    /// [`Proposals::propose_while`]. The outcomes may be reported by several threads, in any order.
    pub fn propose_chain(
        &self,
        commands: &[&Command],
        mut callbacks: impl FnMut() -> (StillWanted, OnOutcome),
    ) -> usize {
        let (mut chain, mut bytes) = (Vec::new(), 0);
        for command in commands.iter().take(BATCH_COMMANDS_MAX) {
            let json = command.encode();
            bytes += json.len();
            if bytes > BATCH_BYTES_MAX && !chain.is_empty() {
                break;
            }
            chain.push((json, callbacks()));
        }
        let count = chain.len();
        self.enqueue(chain);
        count
    }

    /// Proposes a command to the current metadata leader only. For decisions that this node makes
    /// as a leader: if one still holds after a leader change, it is made again.
    pub fn propose_once(&self, command: &Command, on_done: OnOutcome) {
        self.propose_while(command, Box::new(|| false), on_done);
    }

    /// Numbers the encoded commands of a chain, and sends them if the window allows.
    fn enqueue(&self, chain: Vec<(Vec<u8>, (StillWanted, OnOutcome))>) {
        let mut inner = self.inner.lock();
        if inner.in_flight.len() + chain.len() > IN_FLIGHT_MAX {
            drop(inner);
            let text = "too many changes of the metadata are in flight";
            for (_, (_, on_done)) in chain {
                on_done(Err(Refusal::new(ReplyCode::ResourceError, text)));
            }
            return;
        }
        for (at, (json, (wanted, on_done))) in chain.into_iter().enumerate() {
            inner.last += 1;
            let number = inner.last;
            inner.in_flight.push_back(InFlight {
                number,
                json,
                is_chained: at > 0,
                wanted,
                on_done: Some(on_done),
                applied: None,
            });
        }
        self.send(&mut inner, ENTRIES_IN_FLIGHT_MAX);
    }

    /// Sends unsent commands until `window` entries are in flight. This runs under the lock, because
    /// commands are applied only in the order of their numbers.
    fn send(&self, inner: &mut Inner, window: usize) {
        let Some(leader) = inner.leader else { return };
        while inner.entries.len() < window {
            let commands = inner.next_entry();
            let Some(last) = commands.last().map(|command| command.number) else {
                return;
            };
            self.carrier
                .carry(leader, entry::encode(self.session, &commands));
            inner.sent = last;
            inner.entries.push_back(last);
        }
    }

    /// Sends the commands that wait for a batch. Call it periodically, so that a slow commit or a
    /// stalled disk on this node does not hold them back.
    pub fn flush(&self) {
        self.send(&mut self.inner.lock(), usize::MAX);
    }

    /// Whether further commands may be waiting for [`Proposals::flush`].
    pub fn has_entries_in_flight(&self) -> bool {
        !self.inner.lock().entries.is_empty()
    }

    /// The current metadata leader, if one is known.
    pub fn leader(&self) -> Option<Leader> {
        self.inner.lock().leader
    }

    /// The most recent metadata leader, even if none is known now.
    pub fn last_leader(&self) -> Option<Leader> {
        self.inner.lock().last_leader
    }

    /// Accepts a leader of any term again, if the last one was an earlier process of `node`. That
    /// process or the new one may run on an older copy, whose terms are not the group's.
    pub fn node_restarted(&self, node: NodeId) {
        let inner = &mut *self.inner.lock();
        if let (None, Some(last)) = (inner.leader, &mut inner.last_leader)
            && last.node == node
        {
            last.term = LastingTerm(0);
        }
    }

    /// Sets the metadata leader, or `None` if it is unknown, and resends all unapplied commands to
    /// a new one.
    pub fn set_leader(&self, leader: Option<Leader>) {
        let mut inner = self.inner.lock();
        if inner.leader == leader {
            return;
        }
        let last = inner.last_leader.map_or(LastingTerm(0), |last| last.term);
        if leader.is_some_and(|next| next.term < last) {
            // Two announcements crossed. The older leader would never reply.
            return;
        }
        inner.leader = leader;
        let Some(leader) = leader else { return };
        inner.last_leader = Some(leader);
        let mut unapplied = 0;
        for in_flight in inner
            .in_flight
            .iter_mut()
            .filter(|proposal| proposal.applied.is_none())
        {
            unapplied += 1;
            if !(in_flight.wanted)() {
                // Send a no-op, since numbers must have no gaps. If a previous leader committed the
                // original, the original counts.
                in_flight.json = Command::NoOp.encode();
            }
        }
        // Commands are applied in order, so the unapplied ones are the last.
        inner.sent = inner.last - unapplied;
        inner.entries.clear();
        self.send(&mut inner, usize::MAX);
    }

    /// Clears the metadata leader if it is on `node`.
    pub fn clear_leader_on(&self, node: NodeId) {
        let mut inner = self.inner.lock();
        inner.leader = inner.leader.filter(|leader| leader.node != node);
    }

    /// Records that this node has applied a command. Commands of other sessions are ignored.
    pub fn applied(
        &self,
        index: u64,
        session: SessionId,
        number: u64,
        result: Result<Outcome, Refusal>,
    ) {
        if session != self.session {
            return;
        }
        let mut inner = self.inner.lock();
        let position = inner.position(number);
        if let Some(in_flight) = position.and_then(|at| inner.in_flight.get_mut(at)) {
            in_flight.applied = Some((index, result));
        }
        inner.applied_up_to(number);
        self.send(&mut inner, ENTRIES_IN_FLIGHT_MAX);
        Self::complete_ready(inner);
    }

    /// Records that a snapshot at `index` was installed, which covers this session's commands up to
    /// `last`. Those not applied here fail with an error, because their outcome is unknown.
    pub fn snapshot_installed(&self, index: u64, last: u64) {
        leveret_host::reached("a snapshot replaces the metadata");
        let mut inner = self.inner.lock();
        for in_flight in &mut inner.in_flight {
            if in_flight.number <= last && in_flight.applied.is_none() {
                let text = "the change was decided while this node was behind; what came of it is not known here";
                let unknown = Refusal::new(ReplyCode::InternalError, text);
                in_flight.applied = Some((index, Err(unknown)));
            }
        }
        inner.applied_up_to(last);
        self.send(&mut inner, ENTRIES_IN_FLIGHT_MAX);
        Self::complete_ready(inner);
    }

    /// Whether every other node that may serve publishes has applied `index`.
    pub fn is_propagated(&self, index: u64) -> bool {
        self.inner.lock().propagated() >= index
    }

    /// Runs the callback once [`Proposals::is_propagated`] is true for `index`.
    pub fn await_propagation(&self, index: u64, on_done: impl FnOnce() + Send + 'static) {
        let mut inner = self.inner.lock();
        if inner.propagated() < index {
            return inner.waiting.push((index, Box::new(on_done)));
        }
        drop(inner);
        on_done();
    }

    /// Records another node's applied index.
    pub fn peer_applied(&self, node: NodeId, index: u64) {
        let mut inner = self.inner.lock();
        let known = inner.peers.entry(node).or_default();
        *known = index.max(*known);
        Self::complete_ready(inner);
    }

    /// The lowest applied index among the other nodes, ignoring those in `nodes`.
    pub fn applied_without(&self, nodes: &BTreeSet<NodeId>) -> u64 {
        let inner = self.inner.lock();
        let peers = inner.peers.iter().filter(|(node, _)| !nodes.contains(node));
        peers.map(|(_, index)| *index).min().unwrap_or(u64::MAX)
    }

    /// Whether replies wait for `node` to apply their commands.
    pub fn waits_for(&self, node: NodeId) -> bool {
        self.inner.lock().peers.contains_key(&node)
    }

    /// Stops waiting for a node that has stopped serving clients.
    pub fn remove_peer(&self, node: NodeId) {
        let mut inner = self.inner.lock();
        inner.peers.remove(&node);
        Self::complete_ready(inner);
    }

    /// Stops waiting for every node for which the predicate returns `false`.
    pub fn retain_peers(&self, keep: impl Fn(NodeId) -> bool) {
        let mut inner = self.inner.lock();
        let before = inner.peers.len();
        inner.peers.retain(|node, _| keep(*node));
        if inner.peers.len() < before {
            Self::complete_ready(inner);
        }
    }

    fn complete_ready(mut inner: parking_lot::MutexGuard<'_, Inner>) {
        let propagated = inner.propagated();
        let reached = |(index, _): &mut (u64, OnPropagated)| *index <= propagated;
        let waited: Vec<_> = inner.waiting.extract_if(.., reached).collect();
        let mut done = Vec::new();
        while let Some(first) = inner.in_flight.front_mut() {
            // A refused command changed nothing, so its reply need not wait for other nodes.
            match &first.applied {
                Some((index, result)) if *index <= propagated || result.is_err() => {}
                _ => break,
            }
            let on_done = first.on_done.take();
            let applied = first.applied.take();
            done.extend(on_done.zip(applied.map(|(_, result)| result)));
            inner.in_flight.pop_front();
        }
        drop(inner);
        for (on_done, result) in done {
            on_done(result);
        }
        for (_, on_done) in waited {
            on_done();
        }
    }
}

/// The number of the last applied command of each session. The metadata state machine uses it to
/// apply commands once and in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Applied {
    sessions: BTreeMap<SessionId, u64>,
}

impl Applied {
    /// Returns whether `number` is the session's next, and if so records it as applied.
    pub fn take(&mut self, session: SessionId, number: u64) -> bool {
        let last = self.sessions.entry(session).or_default();
        let next = number == *last + 1;
        if next {
            *last = number;
        } else if *last == 0 {
            self.sessions.remove(&session);
        }
        next
    }

    /// Forgets the sessions of a node's earlier boots, which will resend nothing.
    pub fn forget_before(&mut self, process: SessionId) {
        self.sessions
            .retain(|session, _| session.node != process.node || session.boot >= process.boot);
    }

    /// The number of the session's last applied command, or 0.
    pub fn last(&self, session: SessionId) -> u64 {
        self.sessions.get(&session).copied().unwrap_or(0)
    }

    /// The sessions whose numbers are kept, ordered by node and boot.
    pub fn sessions(&self) -> impl Iterator<Item = SessionId> {
        self.sessions.keys().copied()
    }

    /// Appends `count u32`, then `node u64, boot u64, number u64` for each session.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&(self.sessions.len() as u32).to_le_bytes());
        for (session, number) in &self.sessions {
            for word in [session.node.0, session.boot, *number] {
                out.extend_from_slice(&word.to_le_bytes());
            }
        }
    }

    /// Decodes the output of [`Applied::encode`], and also returns the remaining bytes.
    pub fn decode(bytes: &[u8]) -> Option<(Applied, &[u8])> {
        let mut input = ByteReader::new(bytes);
        let mut sessions = BTreeMap::new();
        for _ in 0..input.u32().ok()? {
            let (node, boot) = (input.u64().ok()?, input.u64().ok()?);
            sessions.insert(
                SessionId {
                    node: NodeId(node),
                    boot,
                },
                input.u64().ok()?,
            );
        }
        Some((Applied { sessions }, input.rest()))
    }
}

#[cfg(test)]
mod batch_tests;

#[cfg(test)]
mod tests {
    use leveret_cluster::raft::types::LastingTerm;
    use leveret_topology::{CloseConnection, Command, OwnerId};

    use super::*;

    const SESSION: SessionId = SessionId {
        node: NodeId(1),
        boot: 5,
    };

    #[derive(Default)]
    struct Carried(Mutex<Vec<(Leader, u64)>>);

    impl Carrier for Carried {
        fn carry(&self, to: Leader, payload: Bytes) {
            let (_, number) = entry_head(&payload).expect("a head");
            self.0.lock().push((to, number));
        }
    }

    fn command() -> Command {
        Command::CloseConnection(CloseConnection {
            connection: OwnerId(7),
        })
    }

    fn leader(node: NodeId, term: LastingTerm) -> Leader {
        Leader { node, term, era: 0 }
    }

    type Completed = Arc<Mutex<Vec<u64>>>;

    fn proposals(completed: &Completed, count: u64) -> (Proposals, Arc<Carried>) {
        let carried = Arc::new(Carried::default());
        let proposals = Proposals::new(SESSION, carried.clone());
        for number in 1..=count {
            let completed = Arc::clone(completed);
            let on_done = Box::new(move |_| completed.lock().push(number));
            proposals.propose(&command(), on_done);
        }
        (proposals, carried)
    }

    #[test]
    fn command_payload_round_trips() {
        let encoded = [EncodedCommand {
            number: 9,
            is_chained: false,
            json: &command().encode(),
        }];
        let payload = entry::encode(SESSION, &encoded);
        assert_eq!(entry_head(&payload), Some((SESSION, 9)));
        assert_eq!(commands_of(&payload), [command()]);
        for end in 0..entry::HEADER_BYTES {
            assert!(split_entry(&payload[..end]).is_err());
        }
    }

    fn commands_of(payload: &[u8]) -> Vec<Command> {
        let (_, commands) = split_entry(payload).expect("an entry");
        let decode = |command: &EncodedCommand| Command::decode(command.json).expect("a command");
        commands.iter().map(decode).collect()
    }

    #[test]
    fn unapplied_commands_are_resent_in_order() {
        let completed = Completed::default();
        let (proposals, carried) = proposals(&completed, 3);
        proposals.set_leader(Some(leader(NodeId(2), LastingTerm(4))));
        proposals.applied(10, SESSION, 1, Ok(Outcome::default()));
        proposals.set_leader(None);
        proposals.set_leader(Some(leader(NodeId(3), LastingTerm(5))));
        let to = |l: Leader, numbers: &[u64]| numbers.iter().map(|n| (l, *n)).collect::<Vec<_>>();
        // Each leader gets one batch, which has the number of its first command.
        let mut want = to(leader(NodeId(2), LastingTerm(4)), &[1]);
        want.extend(to(leader(NodeId(3), LastingTerm(5)), &[2]));
        assert_eq!(*carried.0.lock(), want);
        assert_eq!(*completed.lock(), [1]);
    }

    #[test]
    fn stale_leader_is_ignored() {
        let (proposals, carried) = proposals(&Completed::default(), 1);
        proposals.set_leader(Some(leader(NodeId(3), LastingTerm(5))));
        proposals.set_leader(Some(leader(NodeId(2), LastingTerm(4))));
        assert_eq!(proposals.leader(), Some(leader(NodeId(3), LastingTerm(5))));
        assert_eq!(*carried.0.lock(), [(leader(NodeId(3), LastingTerm(5)), 1)]);
    }

    #[test]
    fn abandoned_command_is_resent_as_a_no_op() {
        #[derive(Default)]
        struct Commands(Mutex<Vec<Command>>);

        impl Carrier for Commands {
            fn carry(&self, _: Leader, payload: Bytes) {
                self.0.lock().extend(commands_of(&payload));
            }
        }

        let carried = Arc::new(Commands::default());
        let proposals = Proposals::new(SESSION, carried.clone());
        let client = Arc::new(());
        let waits = Arc::downgrade(&client);
        let wanted = Box::new(move || waits.strong_count() > 0);
        proposals.propose_while(&command(), wanted, Box::new(|_| ()));
        proposals.set_leader(Some(leader(NodeId(2), LastingTerm(4))));
        proposals.set_leader(Some(leader(NodeId(3), LastingTerm(5))));
        drop(client);
        proposals.set_leader(Some(leader(NodeId(2), LastingTerm(6))));
        assert_eq!(*carried.0.lock(), [command(), command(), Command::NoOp]);
    }

    #[test]
    fn reply_waits_until_all_serving_nodes_have_applied() {
        let completed = Completed::default();
        let (proposals, _) = proposals(&completed, 2);
        proposals.peer_applied(NodeId(2), 9);
        proposals.peer_applied(NodeId(3), 9);
        proposals.applied(10, SESSION, 1, Ok(Outcome::default()));
        assert!(completed.lock().is_empty());
        proposals.peer_applied(NodeId(2), 10);
        assert!(completed.lock().is_empty());
        // The node that lags behind stops serving, so the reply does not wait for it.
        proposals.remove_peer(NodeId(3));
        assert_eq!(*completed.lock(), [1]);
        let refused = Refusal::new(ReplyCode::NotFound, "no");
        proposals.applied(11, SESSION, 2, Err(refused));
        assert_eq!(*completed.lock(), [1, 2]);
    }

    #[test]
    fn waiting_for_an_index_ends_when_all_serving_nodes_reach_it() {
        let (proposals, _) = proposals(&Completed::default(), 0);
        let on_done = Arc::new(Mutex::new(0));
        let wait = |index| {
            let on_done = Arc::clone(&on_done);
            proposals.await_propagation(index, move || *on_done.lock() += 1);
        };
        wait(10);
        assert_eq!(*on_done.lock(), 1);
        proposals.peer_applied(NodeId(2), 9);
        proposals.peer_applied(NodeId(3), 10);
        assert!(proposals.is_propagated(9) && !proposals.is_propagated(10));
        wait(9);
        assert_eq!(*on_done.lock(), 2);
        wait(10);
        wait(11);
        assert_eq!(*on_done.lock(), 2);
        proposals.peer_applied(NodeId(2), 10);
        assert_eq!(*on_done.lock(), 3);
        proposals.remove_peer(NodeId(2));
        proposals.remove_peer(NodeId(3));
        assert_eq!(*on_done.lock(), 4);
    }

    #[test]
    fn commands_covered_by_a_snapshot_complete_and_do_not_block_later_ones() {
        let completed = Completed::default();
        let (proposals, _) = proposals(&completed, 3);
        proposals.peer_applied(NodeId(2), 20);
        proposals.snapshot_installed(20, 2);
        assert_eq!(*completed.lock(), [1, 2]);
        proposals.applied(20, SESSION, 3, Ok(Outcome::default()));
        assert_eq!(*completed.lock(), [1, 2, 3]);
    }

    #[test]
    fn commands_of_other_sessions_are_ignored() {
        let completed = Completed::default();
        let (proposals, _) = proposals(&completed, 1);
        let other = SessionId {
            node: NodeId(2),
            boot: 5,
        };
        proposals.applied(10, other, 1, Ok(Outcome::default()));
        assert!(completed.lock().is_empty());
    }

    #[test]
    fn a_number_is_applied_once_and_in_order() {
        let mut applied = Applied::default();
        assert!(!applied.take(SESSION, 2));
        assert!(applied.take(SESSION, 1));
        assert!(!applied.take(SESSION, 1));
        assert!(applied.take(SESSION, 2));
        let mut bytes = Vec::new();
        applied.encode(&mut bytes);
        bytes.push(9);
        assert_eq!(Applied::decode(&bytes), Some((applied.clone(), &[9][..])));
        applied.forget_before(SESSION);
        assert!(!applied.take(SESSION, 2));
        applied.forget_before(SessionId {
            node: NodeId(1),
            boot: 6,
        });
        assert!(applied.take(SESSION, 1));
    }
}
