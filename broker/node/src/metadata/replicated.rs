//! The Raft state machines of the metadata group and of the queue groups, as `leveret-cluster`
//! drives them.

use std::any::Any;
use std::io;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use leveret_cluster::raft::snapshot::{MemorySink, SnapshotSink, SnapshotSource, memory_source};
use leveret_cluster::raft::state_machine::{Committed, Machine, PendingCheckpoint, Unapplied};
use leveret_cluster::raft::types::lasting_term;
use leveret_cluster::version::{NEWEST, Version};
use leveret_queue::{Location, SessionId};
use leveret_replication::blocking::{LONG_BYTES, run_blocking};
use leveret_replication::digests::{CheckId, ReplicaDigest};
use leveret_replication::leader::ReplicatedGroup;
use leveret_replication::proposals::{Applied, EncodedCommand, NumberedCommand, split_entry};
use leveret_topology::{Command, Refusal, Topology};

use crate::Node;

/// Size from which a batch is applied off the runtime's worker, in commands. A chain always is.
const LONG_BATCH_COMMANDS: usize = 128;
/// How many times longer it takes to encode or decode JSON than to copy it, roughly.
const JSON_COST: usize = 16;

/// Owns the replicated metadata and reacts to its changes. A cluster node implements it, and so
/// does the simulation.
pub trait MetadataHost: Send + Sync + 'static {
    /// This process's node id and boot number, once it has joined the cluster.
    fn life(&self) -> Option<SessionId>;

    /// The metadata, encoded for a checkpoint.
    fn encoded(&self) -> Vec<u8>;

    /// Applies a committed command and notifies its proposer.
    fn take_command(&self, index: u64, numbered: &NumberedCommand);

    /// Like [`MetadataHost::take_command`], and returns `false` if the command was refused. A host
    /// in a cluster that uses chains must override it.
    fn try_command(&self, index: u64, numbered: &NumberedCommand) -> bool {
        self.take_command(index, numbered);
        true
    }

    /// Notifies the proposer that its committed command exceeds a limit of the decoder, or follows
    /// a refused command in a chain.
    fn refuse_command(&self, index: u64, session: SessionId, number: u64, error: String);

    /// Whether a node was removed from the cluster.
    fn has_removed(&self, node: u64) -> bool;

    /// Called when all entries up to `index` are applied.
    fn come_to(&self, index: u64);

    /// Replaces the metadata with that of a checkpoint or snapshot taken at `index`. `sessions`
    /// says which commands it includes.
    fn take_over(&self, index: u64, topology: Topology, sessions: &Applied);

    /// Called when the cluster has marked this process down.
    fn told_down(&self);

    /// Called when a node has started with a new boot number.
    fn node_begun(&self, life: SessionId);

    /// Called when the list of nodes or their states may have changed.
    fn nodes_changed(&self);

    /// Called when a `check_mirrors` entry is applied. The closure computes the metadata digest.
    fn checked(&self, _id: CheckId, _look: &dyn Fn() -> ReplicaDigest) {}
}

impl MetadataHost for Node {
    fn life(&self) -> Option<SessionId> {
        self.cluster().map(|cluster| cluster.session_id())
    }

    fn encoded(&self) -> Vec<u8> {
        self.topology().snapshot()
    }

    fn take_command(&self, index: u64, numbered: &NumberedCommand) {
        self.apply_command(index, numbered);
    }

    fn try_command(&self, index: u64, numbered: &NumberedCommand) -> bool {
        self.try_apply_command(index, numbered)
    }

    fn refuse_command(&self, index: u64, session: SessionId, number: u64, error: String) {
        if let Some(cluster) = self.cluster() {
            let refused = Err(Refusal::precondition(error));
            cluster.proposals().applied(index, session, number, refused);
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
        self.allow_batches_if_finalized();
        if let Some(cluster) = self.cluster() {
            // This must precede waking the requests that wait for a queue: a snapshot creates no
            // queues in the groups, so the current leader would not find them.
            cluster.metadata_replaced();
            cluster.metadata_applied(index);
            cluster.nodes_changed();
            let last = sessions.last(cluster.session_id());
            cluster.proposals().snapshot_installed(index, last);
        }
    }

    fn told_down(&self) {
        if let Some(cluster) = self.cluster() {
            cluster.handle_marked_down();
        }
    }

    fn node_begun(&self, life: SessionId) {
        if let Some(cluster) = self.cluster() {
            cluster.node_up(life);
        }
    }

    fn nodes_changed(&self) {
        if let Some(cluster) = self.cluster() {
            cluster.nodes_changed();
        }
    }

    fn checked(&self, id: CheckId, look: &dyn Fn() -> ReplicaDigest) {
        if let Some(cluster) = self.cluster() {
            cluster.record_metadata_digest(id, look);
        }
    }
}

/// The state machine of the metadata group. The host owns the topology; this type adds command
/// deduplication and the metadata index.
///
/// Each command gets a *metadata index* of its own, which becomes the id of the queue that it
/// creates. That is its entry's index in the Raft log, or the previous command's index plus one if
/// that is higher. The two indexes are equal until the first batch.
pub struct MetadataMachine {
    host: Weak<dyn MetadataHost>,
    sessions: Applied,
    /// The last metadata index that was applied.
    index: u64,
    /// The size of the last encoded state plus that of the entries since, in bytes.
    state_bytes: usize,
    failure: Option<Unapplied>,
}

/// Whether a decoding error says that a client's value is too deeply nested or too large. Such a
/// command can be committed, and every release refuses it in the same way.
fn exceeds_decoder_limit(error: &str) -> bool {
    let cause = error.strip_prefix("not a metadata command: ");
    let limits = [
        "recursion limit exceeded",
        "field table is nested deeper",
        "field table of ",
    ];
    cause.is_some_and(|cause| limits.iter().any(|limit| cause.starts_with(limit)))
}

fn check_supported(cluster_version: Version) -> Result<(), String> {
    match cluster_version <= NEWEST {
        true => Ok(()),
        false => Err(format!(
            "the cluster is at version {cluster_version}, and the newest version of this build is {NEWEST}"
        )),
    }
}

impl MetadataMachine {
    /// Creates the machine for a host whose metadata is still empty.
    pub fn new<K: MetadataHost>(host: &Arc<K>) -> MetadataMachine {
        let host: Weak<K> = Arc::downgrade(host);
        MetadataMachine {
            host,
            sessions: Applied::default(),
            index: 0,
            state_bytes: 0,
            failure: None,
        }
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = self.index.to_le_bytes().to_vec();
        self.sessions.encode(&mut out);
        if let Some(host) = self.host.upgrade() {
            out.extend_from_slice(&host.encoded());
        }
        out
    }

    /// Encodes the state without stalling the runtime's other tasks.
    fn encode_state(&mut self) -> Vec<u8> {
        let state = run_blocking(self.state_bytes.saturating_mul(JSON_COST), || self.encode());
        self.state_bytes = state.len();
        state
    }

    /// Applies an entry. Returns the reason if this build cannot.
    fn apply_entry(&mut self, host: &dyn MetadataHost, entry: &Committed) -> Result<(), String> {
        let log_index = entry.log_id.index;
        if let Some(id) = CheckId::decode(&entry.data) {
            self.index = self.index.max(log_index);
            host.checked(id, &|| ReplicaDigest::metadata(log_index, || self.encode()));
            return Ok(());
        }
        let (session, commands) = split_entry(&entry.data)?;
        self.state_bytes = self.state_bytes.saturating_add(entry.data.len());
        let is_long = commands.len() >= LONG_BATCH_COMMANDS
            || commands.iter().any(|command| command.is_chained);
        run_blocking(if is_long { LONG_BYTES } else { 0 }, || {
            self.apply_commands(host, log_index, session, &commands)
        })?;
        self.index = self.index.max(log_index);
        Ok(())
    }

    /// Applies the commands of one entry. The host takes its locks for one command at a time.
    fn apply_commands(
        &mut self,
        host: &dyn MetadataHost,
        log_index: u64,
        session: SessionId,
        commands: &[EncodedCommand<'_>],
    ) -> Result<(), String> {
        let mut was_accepted = true;
        for encoded in commands {
            let number = encoded.number;
            // Skip commands of removed nodes: their numbers are forgotten, so a duplicate would be
            // applied again.
            if host.has_removed(session.node) || !self.sessions.take(session, number) {
                continue;
            }
            self.index = log_index.max(self.index + 1);
            let refusal = match Command::decode(encoded.json).map_err(|e| e.to_string()) {
                _ if encoded.is_chained && !was_accepted => {
                    "the command before this one was refused".to_owned()
                }
                Ok(command) => {
                    command.cluster_version().map_or(Ok(()), check_supported)?;
                    let numbered = NumberedCommand {
                        session,
                        number,
                        command,
                    };
                    was_accepted = self.take_command(host, &numbered);
                    continue;
                }
                Err(error) if exceeds_decoder_limit(&error) => error,
                Err(error) => return Err(error),
            };
            // The number is consumed, so the session's later commands still apply.
            host.refuse_command(self.index, session, number, refusal);
            was_accepted = false;
        }
        Ok(())
    }

    /// Applies a command and its side effects on nodes and their sessions. Returns `false` if the
    /// command was refused.
    fn take_command(&mut self, host: &dyn MetadataHost, numbered: &NumberedCommand) -> bool {
        let is_accepted = host.try_command(self.index, numbered);
        if let Command::NodeDown(down) = &numbered.command {
            let over = SessionId {
                node: down.node,
                incarnation: down.incarnation,
            };
            if host.life() == Some(over) {
                host.told_down();
            }
        }
        if let Command::NodeUp(up) = &numbered.command {
            let life = SessionId {
                node: up.node,
                incarnation: up.incarnation,
            };
            self.sessions.forget_before(life);
            host.node_begun(life);
        }
        // A node whose removal was withdrawn keeps its command numbers.
        if let Command::NodeRemoved(removed) = &numbered.command
            && host.has_removed(removed.node)
        {
            self.sessions.forget_before(SessionId {
                node: removed.node,
                incarnation: u64::MAX,
            });
        }
        if numbered.command.is_about_nodes() {
            host.nodes_changed();
        }
        is_accepted
    }

    fn take(&mut self, state: &[u8]) -> io::Result<()> {
        let short = || io::Error::other("a metadata checkpoint is too short");
        let (index, rest) = state.split_first_chunk::<8>().ok_or_else(short)?;
        let (sessions, rest) = Applied::decode(rest).ok_or_else(short)?;
        self.state_bytes = state.len();
        let topology = run_blocking(state.len() * JSON_COST, || Topology::restore(rest));
        let topology = topology.map_err(io::Error::other)?;
        check_supported(topology.cluster_version()).map_err(io::Error::other)?;
        self.index = u64::from_le_bytes(*index);
        self.sessions = sessions;
        if let Some(host) = self.host.upgrade() {
            host.take_over(self.index, topology, &self.sessions);
        }
        Ok(())
    }
}

impl Machine for MetadataMachine {
    fn apply(&mut self, entries: &mut dyn Iterator<Item = Committed>) {
        let Some(host) = self.host.upgrade() else {
            return;
        };
        for entry in entries {
            if let Err(reason) = self.apply_entry(&*host, &entry) {
                let log_id = entry.log_id;
                self.failure = Some(Unapplied { log_id, reason });
                return;
            }
        }
        host.come_to(self.index);
    }

    fn failure(&self) -> Option<&Unapplied> {
        self.failure.as_ref()
    }

    fn checkpoint(&mut self) -> Vec<u8> {
        self.encode_state()
    }

    fn restore(&mut self, state: Bytes) -> io::Result<()> {
        self.take(&state)
    }

    fn snapshot(&mut self) -> Arc<dyn SnapshotSource> {
        memory_source(Bytes::from(self.encode_state()))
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

/// The node's clock, in milliseconds since the Unix epoch.
pub type NowMs = Box<dyn Fn() -> u64 + Send + Sync>;

/// The state machine of a replicated queue group.
pub struct QueueMachine {
    group: Arc<ReplicatedGroup>,
    now_ms: NowMs,
    generation: u32,
    barrier: Location,
    failure: Option<Unapplied>,
}

impl QueueMachine {
    /// Creates the machine for a replica in the given generation of its group.
    pub fn new(group: Arc<ReplicatedGroup>, now_ms: NowMs, generation: u32) -> QueueMachine {
        QueueMachine {
            group,
            now_ms,
            generation,
            barrier: Location(0),
            failure: None,
        }
    }
}

impl Machine for QueueMachine {
    fn apply(&mut self, entries: &mut dyn Iterator<Item = Committed>) {
        let now_ms = (self.now_ms)();
        for entry in entries {
            let location = Location(entry.location.to_u64());
            if !entry.follows {
                // The log was truncated between the previous entry and this one. No run of messages
                // may span the gap.
                self.barrier = location;
            }
            let index = entry.log_id.index;
            let term = lasting_term(self.generation, entry.log_id.leader_id.term);
            let at = (term, index);
            let applied = self
                .group
                .apply(at, &entry.data, location, self.barrier, now_ms);
            if let Err(error) = applied {
                // The entry may be partly applied, so nothing may be delivered from this state.
                self.group.step_down();
                self.failure = Some(Unapplied {
                    log_id: entry.log_id,
                    reason: error.to_string(),
                });
                return;
            }
        }
    }

    fn failure(&self) -> Option<&Unapplied> {
        self.failure.as_ref()
    }

    fn checkpoint(&mut self) -> Vec<u8> {
        self.group.checkpoint()
    }

    fn begin_checkpoint(&mut self) -> Box<dyn PendingCheckpoint> {
        self.group.begin_checkpoint()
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
mod batch_tests;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use leveret_cluster::raft::types::log_id;
    use leveret_queue::{BatchBuilder, ConsumerSpec};
    use leveret_topology::{ChangeNode, SetGlobalParameter};
    use parking_lot::Mutex;

    use super::*;
    use crate::cluster::ClusterNode;
    use crate::cluster::node_up as up;
    use crate::pending_reply::{PendingReply, Question};
    use leveret_replication::leader::LeaderInit;

    /// A host that records the node and number of each applied or refused command.
    #[derive(Default)]
    struct RecordingHost {
        topology: Mutex<Topology>,
        taken: Mutex<Vec<(u64, u64)>>,
        refused: Mutex<Vec<(u64, u64)>>,
    }

    impl MetadataHost for RecordingHost {
        fn life(&self) -> Option<SessionId> {
            None
        }

        fn encoded(&self) -> Vec<u8> {
            self.topology.lock().snapshot()
        }

        fn take_command(&self, index: u64, numbered: &NumberedCommand) {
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

    /// Applies commands, each given with its node and number.
    fn applied(commands: &[(u64, u64, Command)]) -> Arc<RecordingHost> {
        let kept = Arc::new(RecordingHost::default());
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
                data: NumberedCommand::encode(session, *number, command),
            }
        };
        machine.apply(&mut (1..).zip(commands).map(committed));
        kept
    }

    /// The node and number of each command that was applied.
    fn taken(commands: &[(u64, u64, Command)]) -> Vec<(u64, u64)> {
        applied(commands).taken.lock().clone()
    }

    #[test]
    fn too_deeply_nested_command_is_refused_and_later_ones_apply() {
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

    fn committed(index: u64, data: Bytes) -> Committed {
        Committed {
            log_id: log_id(1, index),
            location: leveret_storage::Location::ZERO,
            follows: true,
            data,
        }
    }

    fn numbered(number: u64, command: &Command) -> Bytes {
        let session = SessionId {
            node: 1,
            incarnation: 1,
        };
        NumberedCommand::encode(session, number, command)
    }

    #[test]
    fn too_deeply_nested_argument_is_refused() {
        use leveret_protocol::FieldValue;
        let deep = (0..500).fold(FieldValue::Int(1), |inner, _| {
            FieldValue::Array(vec![inner])
        });
        let mut declare = leveret_topology::DeclareQueue::new("/", "q");
        declare.arguments.insert("deep", deep);
        let kept = applied(&[(1, 1, Command::DeclareQueue(declare)), (1, 2, up(1, 0))]);
        assert_eq!(*kept.refused.lock(), [(1, 1)]);
        assert_eq!(*kept.taken.lock(), [(1, 2)]);
    }

    #[test]
    fn too_large_argument_is_refused() {
        use leveret_protocol::field_table::{FieldValue, TABLE_SIZE_MAX};
        let large = FieldValue::Array(vec![FieldValue::LongStr(vec![b'a'; TABLE_SIZE_MAX])]);
        let mut declare = leveret_topology::DeclareQueue::new("/", "q");
        declare.arguments.insert("large", large);
        let kept = applied(&[(1, 1, Command::DeclareQueue(declare))]);
        assert_eq!(*kept.refused.lock(), [(1, 1)]);
    }

    #[test]
    fn metadata_stops_at_an_entry_that_it_cannot_apply() {
        let header = numbered(2, &up(1, 0)).slice(..32);
        let with_json = |json: &str| Bytes::from([&header[..], json.as_bytes()].concat());
        let later_version = numbered(2, &Command::set_cluster_version(NEWEST + 1));
        // The argument is a table with one value of the type `?`.
        let later_type = r#"{"v":1,"command":{"DeclareQueue":{"arguments":[["a",{"w":"AD8="}]]}}}"#;
        for (entry, reason) in [
            (with_json(later_type), "unknown type"),
            (Bytes::from_static(&[9; 40]), "unknown kind of entry"),
            (with_json(r#"{"v":2,"command":{}}"#), "version 2"),
            (with_json(r#"{"v":1,"command":{"New":{}}}"#), "`New`"),
            (with_json(r#"{"v":1,"command":{"NodeUp":{}}}"#), "`node`"),
            (later_version, "the newest version of this build"),
        ] {
            let host = Arc::new(RecordingHost::default());
            let mut machine = MetadataMachine::new(&host);
            let entries = [numbered(1, &up(1, 0)), entry, numbered(3, &up(1, 0))];
            machine.apply(&mut (1..).zip(entries).map(|(at, data)| committed(at, data)));
            let failure = machine.failure().expect("a failure");
            assert_eq!(failure.log_id, log_id(1, 2));
            assert!(failure.reason.contains(reason), "{}", failure.reason);
            assert_eq!(*host.taken.lock(), [(1, 1)]);
        }
    }

    #[test]
    fn snapshot_of_a_later_cluster_version_is_refused() {
        let host = Arc::new(RecordingHost::default());
        let raise = Command::set_cluster_version(NEWEST + 1);
        host.topology.lock().apply(1, &raise).expect("applied");
        let mut machine = MetadataMachine::new(&host);
        let snapshot = Bytes::from(machine.checkpoint());
        let error = machine.install(Box::new(snapshot)).expect_err("too new");
        assert!(
            error
                .to_string()
                .contains("the newest version of this build")
        );
    }

    #[test]
    fn queue_group_stops_at_an_entry_or_snapshot_that_it_cannot_decode() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut config = leveret_config::Config::default();
        config.node.data_dir = dir.path().to_path_buf();
        let (node, _) = Node::start(config, 1 << 30).expect("the node starts");
        let cluster = ClusterNode::new(1, 5, 1, node.bodies());
        let group = &cluster.groups()[0].group;
        let mut machine = QueueMachine::new(Arc::clone(group), Box::new(|| 0), 0);
        let create = |queue| {
            let mut batch = BatchBuilder::default();
            batch.create(queue, 0);
            batch.finish(None)
        };
        let entries = [create(7), Bytes::from_static(&[9; 16]), create(8)];
        machine.apply(&mut (1..).zip(entries).map(|(at, data)| committed(at, data)));
        assert_eq!(machine.failure().expect("a failure").log_id, log_id(1, 2));
        let replica = group.pin_replica();
        assert_eq!(replica.queues().map(|(id, _)| id).collect::<Vec<_>>(), [7]);

        // The chunk's kind and a magic number precede the format version.
        let mut chunk = [&[1][..], &replica.encode()].concat();
        chunk[5] += 1;
        let mut sink = machine.sink();
        sink.chunk(chunk.into()).expect("stored");
        let received = sink.finish().expect("not retried");
        let error = machine.install(received).expect_err("a newer format");
        assert!(error.to_string().contains("version"), "{error}");
    }

    /// Simulation seed 1345. If its numbers were forgotten, none of its declarations would be
    /// answered.
    #[test]
    fn commands_apply_after_removal_is_withdrawn() {
        let change = ChangeNode { node: 2 };
        let commands = [
            (1, 1, up(1, 0)),
            (2, 1, up(2, 0)),
            (1, 2, Command::ForgetNode(change.clone())),
            (2, 2, Command::KeepNode(change.clone())),
            // The metadata leader had not seen the withdrawal yet.
            (1, 3, Command::NodeRemoved(change.clone())),
            (2, 3, Command::NodeJoined(change)),
        ];
        let all = commands.iter().map(|(node, number, _)| (*node, *number));
        assert_eq!(taken(&commands), all.collect::<Vec<_>>());
    }

    /// Simulation seed 2421.
    #[test]
    fn resent_command_of_removed_node_is_ignored() {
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

    /// Otherwise the leader believes that the queue exists but cannot find it, and messages to it
    /// are confirmed and lost.
    #[test]
    fn request_for_queue_from_snapshot_waits_for_next_era() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut config = leveret_config::Config::default();
        config.node.data_dir = dir.path().to_path_buf();
        let (node, _) = Node::start(config, 1 << 30).expect("the node starts");
        let cluster = ClusterNode::new(1, 5, 1, node.bodies());
        node.set_cluster(Arc::clone(&cluster));
        let mirrored = &cluster.groups()[0];
        let beginning = LeaderInit {
            term: 1,
            queues: Vec::new(),
            metadata: 6,
            formed: 0,
            lives: Vec::new(),
            up: Vec::new(),
            end: Location(0),
            now_ms: 0,
        };
        let leader = mirrored.group.become_leader(beginning, BTreeSet::new);
        let first = BatchBuilder::default().finish(None);
        let applied = mirrored
            .group
            .apply((1, 1), &first, Location(1), Location(0), 0);
        applied.expect("a well-formed entry");
        mirrored.session.set_leader(Some(leader));
        let spec = ConsumerSpec::new(Arc::new(()), 1);
        let ticket = PendingReply::new(Question::Attach, Arc::default());
        mirrored.session.attach(7, spec, false, &ticket);
        node.take_over(9, Topology::default(), &Applied::default());
        assert!(!ticket.is_answered(), "{:?}", ticket.get());
        assert_eq!(mirrored.group.leader_term(), 0);
    }
}
