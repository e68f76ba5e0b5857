//! The state machines of the groups, as `leveret-cluster` drives them.

use std::any::Any;
use std::io;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use leveret_cluster::raft::snapshot::{MemorySink, SnapshotSink, SnapshotSource, memory_source};
use leveret_cluster::raft::state_machine::{Committed, Machine};
use leveret_cluster::raft::types::lasting_term;
use leveret_queue::{Location, SessionId};
use leveret_replication::digests::{CheckId, Seen};
use leveret_replication::leader::MirrorGroup;
use leveret_replication::proposals::{Applied, Numbered};
use leveret_topology::{Command, Refusal, Topology};

use crate::Node;

/// Who has the metadata that group 0 changes, and acts on them: a node of a cluster, or what stands for one in the simulated cluster.
pub trait Keeper: Send + Sync + 'static {
    /// The process, once it has its place in the cluster.
    fn life(&self) -> Option<SessionId>;

    /// The metadata, as a checkpoint has them.
    fn encoded(&self) -> Vec<u8>;

    /// Applies a committed command, and tells who proposed it.
    fn take_command(&self, index: u64, numbered: &Numbered);

    /// A committed command of this session cannot be read here: tells who proposed it.
    fn refuse_command(&self, index: u64, session: SessionId, number: u64, error: String);

    /// Whether a node was removed.
    fn has_removed(&self, node: u64) -> bool;

    /// Everything up to an index is applied.
    fn come_to(&self, index: u64);

    /// Has these metadata instead, of a checkpoint or of another member. They are as of `index`; `sessions`: the commands that are in them.
    fn take_over(&self, index: u64, topology: Topology, sessions: &Applied);

    /// The others have counted this process as down.
    fn told_down(&self);

    /// A new life of a node has begun.
    fn node_begun(&self, life: SessionId);

    /// Something of the nodes may be different.
    fn nodes_changed(&self);

    /// A check is applied: `look` says what the metadata are.
    fn checked(&self, _id: CheckId, _look: &dyn Fn() -> Seen) {}
}

impl Keeper for Node {
    fn life(&self) -> Option<SessionId> {
        self.mirror().map(|mirror| mirror.session_id())
    }

    fn encoded(&self) -> Vec<u8> {
        self.topology().snapshot()
    }

    fn take_command(&self, index: u64, numbered: &Numbered) {
        self.apply_command(index, numbered);
    }

    fn refuse_command(&self, index: u64, session: SessionId, number: u64, error: String) {
        if let Some(mirror) = self.mirror() {
            let refused = Err(Refusal::precondition(error));
            mirror.proposals().applied(index, session, number, refused);
        }
    }

    fn has_removed(&self, node: u64) -> bool {
        self.topology().forgotten_node(node).is_some()
    }

    fn come_to(&self, index: u64) {
        self.metadata_applied(index);
    }

    fn take_over(&self, index: u64, topology: Topology, sessions: &Applied) {
        self.replace_topology(index, topology);
        if let Some(mirror) = self.mirror() {
            // Before what waits for a queue goes on: a snapshot makes none, and who leads would not find it.
            mirror.metadata_replaced();
            mirror.metadata_applied(index);
            mirror.nodes_changed();
            let last = sessions.last(mirror.session_id());
            mirror.proposals().replaced(index, last);
        }
    }

    fn told_down(&self) {
        if let Some(mirror) = self.mirror() {
            mirror.told_down();
        }
    }

    fn node_begun(&self, life: SessionId) {
        if let Some(mirror) = self.mirror() {
            mirror.node_up(life);
        }
    }

    fn nodes_changed(&self) {
        if let Some(mirror) = self.mirror() {
            mirror.nodes_changed();
        }
    }

    fn checked(&self, id: CheckId, look: &dyn Fn() -> Seen) {
        if let Some(mirror) = self.mirror() {
            mirror.note(id, look);
        }
    }
}

/// Group 0: the metadata. Its state is its keeper's topology; what is here is what only group 0 has.
pub struct MetadataMachine {
    keeper: Weak<dyn Keeper>,
    sessions: Applied,
    /// The last index that was applied.
    index: u64,
}

impl MetadataMachine {
    /// Of a keeper without metadata.
    pub fn new<K: Keeper>(keeper: &Arc<K>) -> MetadataMachine {
        let keeper: Weak<K> = Arc::downgrade(keeper);
        MetadataMachine {
            keeper,
            sessions: Applied::default(),
            index: 0,
        }
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = self.index.to_le_bytes().to_vec();
        self.sessions.encode(&mut out);
        if let Some(keeper) = self.keeper.upgrade() {
            out.extend_from_slice(&keeper.encoded());
        }
        out
    }

    /// Applies a command, and what follows from it for nodes and their sessions.
    fn take_command(&mut self, keeper: &dyn Keeper, numbered: &Numbered) {
        keeper.take_command(self.index, numbered);
        if let Command::NodeDown(down) = &numbered.command {
            let over = SessionId {
                node: down.node,
                incarnation: down.incarnation,
            };
            if keeper.life() == Some(over) {
                keeper.told_down();
            }
        }
        if let Command::NodeUp(up) = &numbered.command {
            let life = SessionId {
                node: up.node,
                incarnation: up.incarnation,
            };
            self.sessions.forget_before(life);
            keeper.node_begun(life);
        }
        // One that stays after all goes on with its numbers.
        if let Command::NodeRemoved(removed) = &numbered.command
            && keeper.has_removed(removed.node)
        {
            self.sessions.forget_before(SessionId {
                node: removed.node,
                incarnation: u64::MAX,
            });
        }
        if numbered.command.is_about_nodes() {
            keeper.nodes_changed();
        }
    }

    fn take(&mut self, state: &[u8]) -> io::Result<()> {
        let short = || io::Error::other("a metadata checkpoint is too short");
        let (index, rest) = state.split_first_chunk::<8>().ok_or_else(short)?;
        let (sessions, rest) = Applied::decode(rest).ok_or_else(short)?;
        let topology = Topology::restore(rest).map_err(io::Error::other)?;
        self.index = u64::from_le_bytes(*index);
        self.sessions = sessions;
        if let Some(keeper) = self.keeper.upgrade() {
            keeper.take_over(self.index, topology, &self.sessions);
        }
        Ok(())
    }
}

impl Machine for MetadataMachine {
    fn apply(&mut self, entries: &mut dyn Iterator<Item = Committed>) {
        let Some(keeper) = self.keeper.upgrade() else {
            return;
        };
        for entry in entries {
            self.index = entry.log_id.index;
            if let Some(id) = CheckId::decode(&entry.data) {
                keeper.checked(id, &|| Seen::metadata(self.index, || self.encode()));
                continue;
            }
            let Some((session, number)) = Numbered::head(&entry.data) else {
                tracing::error!(index = self.index, "passed over in the metadata's log");
                continue;
            };
            // The numbers of a node that was removed are forgotten: it would count anew.
            if keeper.has_removed(session.node) || !self.sessions.take(session, number) {
                continue;
            }
            match Numbered::decode(&entry.data) {
                Ok(numbered) => self.take_command(&*keeper, &numbered),
                Err(error) => {
                    // Its number is used up: what its session has proposed behind it counts.
                    tracing::error!(index = self.index, %error, "passed over in the metadata's log");
                    keeper.refuse_command(self.index, session, number, error);
                }
            }
        }
        keeper.come_to(self.index);
    }

    fn checkpoint(&mut self) -> Vec<u8> {
        self.encode()
    }

    fn restore(&mut self, state: Bytes) -> io::Result<()> {
        self.take(&state)
    }

    fn snapshot(&mut self) -> Arc<dyn SnapshotSource> {
        memory_source(Bytes::from(self.encode()))
    }

    fn sink(&mut self) -> Box<dyn SnapshotSink> {
        Box::new(MemorySink::default())
    }

    fn install(&mut self, received: Box<dyn Any + Send>) -> io::Result<()> {
        let state = received
            .downcast::<Bytes>()
            .map_err(|_| io::Error::other("not a snapshot of the metadata"))?;
        self.take(&state)
    }
}

/// Milliseconds since 1970, as the node counts them.
pub type NowMs = Box<dyn Fn() -> u64 + Send + Sync>;

/// A group of mirrored queues.
pub struct QueueMachine {
    group: Arc<MirrorGroup>,
    now_ms: NowMs,
    generation: u32,
    barrier: Location,
}

impl QueueMachine {
    /// Of this mirror, in this generation of its group.
    pub fn new(group: Arc<MirrorGroup>, now_ms: NowMs, generation: u32) -> QueueMachine {
        QueueMachine {
            group,
            now_ms,
            generation,
            barrier: Location(0),
        }
    }
}

impl Machine for QueueMachine {
    fn apply(&mut self, entries: &mut dyn Iterator<Item = Committed>) {
        let now_ms = (self.now_ms)();
        for entry in entries {
            let location = Location(entry.location.to_u64());
            if !entry.follows {
                // Something was truncated between the entry before and this one: no run goes on across.
                self.barrier = location;
            }
            let index = entry.log_id.index;
            let term = lasting_term(self.generation, entry.log_id.leader_id.term);
            let at = (term, index);
            let applied = self
                .group
                .apply(at, &entry.data, location, self.barrier, now_ms);
            if let Err(error) = applied {
                tracing::error!(group = self.group.id(), index, %error, "malformed entry in a group's log");
            }
        }
    }

    fn checkpoint(&mut self) -> Vec<u8> {
        self.group.checkpoint()
    }

    fn restore(&mut self, state: Bytes) -> io::Result<()> {
        self.group.restore(&state)
    }

    fn snapshot(&mut self) -> Arc<dyn SnapshotSource> {
        leveret_replication::transfer::source(&self.group)
    }

    fn sink(&mut self) -> Box<dyn SnapshotSink> {
        leveret_replication::transfer::sink(&self.group)
    }

    fn install(&mut self, received: Box<dyn Any + Send>) -> io::Result<()> {
        leveret_replication::transfer::install(&self.group, received)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use leveret_cluster::raft::types::log_id;
    use leveret_queue::{BatchBuilder, ConsumerSpec};
    use leveret_topology::{ChangeNode, SetGlobalParameter};
    use parking_lot::Mutex;

    use super::*;
    use crate::cluster::Mirror;
    use crate::cluster::node_up as up;
    use crate::pending_reply::{Question, Ticket};
    use leveret_replication::leader::Beginning;

    /// The metadata, and the numbers that were applied of each node's session.
    #[derive(Default)]
    struct Kept {
        topology: Mutex<Topology>,
        taken: Mutex<Vec<(u64, u64)>>,
        refused: Mutex<Vec<(u64, u64)>>,
    }

    impl Keeper for Kept {
        fn life(&self) -> Option<SessionId> {
            None
        }

        fn encoded(&self) -> Vec<u8> {
            self.topology.lock().snapshot()
        }

        fn take_command(&self, index: u64, numbered: &Numbered) {
            let _ = self.topology.lock().apply(index, &numbered.command);
            let of = (numbered.session.node, numbered.number);
            self.taken.lock().push(of);
        }

        fn refuse_command(&self, _: u64, session: SessionId, number: u64, _: String) {
            self.refused.lock().push((session.node, number));
        }

        fn has_removed(&self, node: u64) -> bool {
            self.topology.lock().forgotten_node(node).is_some()
        }

        fn come_to(&self, _: u64) {}

        fn take_over(&self, _: u64, _: Topology, _: &Applied) {}

        fn told_down(&self) {}

        fn node_begun(&self, _: SessionId) {}

        fn nodes_changed(&self) {}
    }

    /// What comes of these commands, with node and number.
    fn applied(commands: &[(u64, u64, Command)]) -> Arc<Kept> {
        let kept = Arc::new(Kept::default());
        let mut machine = MetadataMachine::new(&kept);
        let committed = |(index, (node, number, command)): (u64, &(u64, u64, Command))| {
            let session = SessionId {
                node: *node,
                incarnation: 1,
            };
            Committed {
                log_id: log_id(1, index),
                location: leveret_storage::Location::ZERO,
                follows: true,
                data: Numbered::encode(session, *number, command),
            }
        };
        machine.apply(&mut (1..).zip(commands).map(committed));
        kept
    }

    /// Which of them are applied.
    fn taken(commands: &[(u64, u64, Command)]) -> Vec<(u64, u64)> {
        applied(commands).taken.lock().clone()
    }

    #[test]
    fn what_cannot_be_read_is_refused_and_holds_nothing_up() {
        let value = (0..126).fold(serde_json::json!(1), |inner, _| serde_json::json!([inner]));
        let deep = SetGlobalParameter {
            name: "n".into(),
            value,
        };
        let commands = [
            (1, 1, up(1, 0)),
            (1, 2, Command::SetGlobalParameter(deep)),
            (1, 3, up(1, 0)),
        ];
        let kept = applied(&commands);
        assert_eq!(*kept.taken.lock(), [(1, 1), (1, 3)]);
        assert_eq!(*kept.refused.lock(), [(1, 2)]);
    }

    /// Seed 1345 of the simulated cluster: nothing that it declared was answered any more.
    #[test]
    fn a_node_that_stays_after_all_is_still_heard() {
        let change = ChangeNode { node: 2 };
        let commands = [
            (1, 1, up(1, 0)),
            (2, 1, up(2, 0)),
            (1, 2, Command::ForgetNode(change.clone())),
            (2, 2, Command::KeepNode(change.clone())),
            // Its leader had not heard of that.
            (1, 3, Command::NodeRemoved(change.clone())),
            (2, 3, Command::NodeJoined(change)),
        ];
        let all = commands.iter().map(|(node, number, _)| (*node, *number));
        assert_eq!(taken(&commands), all.collect::<Vec<_>>());
    }

    /// Seed 2421 of the simulated cluster.
    #[test]
    fn what_a_node_sends_again_that_was_removed_does_not_count() {
        let change = ChangeNode { node: 2 };
        let commands = [
            (1, 1, up(1, 0)),
            (2, 1, up(2, 0)),
            (1, 2, Command::ForgetNode(change.clone())),
            (1, 3, Command::NodeRemoved(change)),
            (2, 1, up(2, 0)),
            (1, 4, up(1, 0)),
        ];
        assert_eq!(taken(&commands), [(1, 1), (2, 1), (1, 2), (1, 3), (1, 4)]);
    }

    /// The leader had heard that there is one, and did not find it: messages to it were confirmed and lost.
    #[test]
    fn who_waits_for_a_queue_that_comes_with_a_snapshot_waits_for_the_next_leader() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut config = leveret_config::Config::default();
        config.node.data_dir = dir.path().to_path_buf();
        let (node, _) = Node::start(config, 1 << 30).expect("the node starts");
        let mirror = Mirror::new(1, 5, 1, node.bodies());
        node.set_mirror(Arc::clone(&mirror));
        let mirrored = &mirror.groups()[0];
        let beginning = Beginning {
            term: 1,
            queues: Vec::new(),
            metadata: 6,
            formed: 0,
            lives: Vec::new(),
            up: Vec::new(),
            end: Location(0),
            now_ms: 0,
        };
        let leader = mirrored.group.lead(beginning, BTreeSet::new);
        let first = BatchBuilder::default().finish(None);
        let applied = mirrored
            .group
            .apply((1, 1), &first, Location(1), Location(0), 0);
        applied.expect("a well-formed entry");
        mirrored.session.lead_by(Some(leader));
        let spec = ConsumerSpec::new(Arc::new(()), 1);
        let ticket = Ticket::new(Question::Attach, Arc::default());
        mirrored.session.attach(7, spec, false, &ticket);
        node.take_over(9, Topology::default(), &Applied::default());
        assert!(!ticket.is_answered(), "{:?}", ticket.get());
        assert_eq!(mirrored.group.leads(), 0);
    }
}
