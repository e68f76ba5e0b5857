//! The Raft state machine of the metadata group.

use std::any::Any;
use std::io;
use std::sync::{Arc, LazyLock, Weak};

use bytes::Bytes;
use leveret_bytes::NodeId;
use leveret_cluster::raft::snapshot::{
    MemorySink, SnapshotChunks, SnapshotSink, SnapshotSource, memory_source,
};
use leveret_cluster::raft::state_machine::{
    Committed, PendingCheckpoint, ReplicatedState, Unapplied,
};
use leveret_cluster::version::{NEWEST, Version};
use leveret_host::blocking::{LONG_BYTES, run_blocking};
use leveret_queue::SessionId;
use leveret_replication::digests::{CheckId, ReplicaDigest};
use leveret_replication::proposals::{Applied, EncodedCommand, split_entry};
use leveret_topology::{Command, DecodeError, FrozenTopology, Topology};

/// Size from which a batch is applied off the runtime's worker, in commands. A chain always is.
const LONG_BATCH_COMMANDS: usize = 128;
/// The target of the trace events that the simulation checks.
const HISTORY: &str = "leveret_raft_history";
/// How many times longer it takes to encode or decode JSON than to copy it, roughly.
const JSON_COST: usize = 16;

/// Owns the replicated metadata and reacts to its changes. A cluster node implements it, and so
/// does the simulation.
pub(crate) trait MetadataHost: Send + Sync + 'static {
    /// This process's node id and boot number, once it has joined the cluster.
    fn life(&self) -> Option<SessionId>;

    /// The metadata, encoded for a checkpoint.
    fn encoded(&self) -> Vec<u8>;

    /// The metadata, for a checkpoint that is encoded while further commands are applied.
    fn frozen(&self) -> FrozenTopology;

    /// Applies a committed command and notifies its proposer. Returns `false` if it was refused.
    fn apply_command(&self, index: u64, numbered: &NumberedCommand) -> bool;

    /// Notifies the proposer that its committed command exceeds a limit of the decoder, or follows
    /// a refused command in a chain.
    fn refuse_command(&self, index: u64, session: SessionId, number: u64, error: String);

    /// Whether a node was removed from the cluster.
    fn has_removed(&self, node: NodeId) -> bool;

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
    fn checked(&self, id: CheckId, look: &dyn Fn() -> ReplicaDigest);
}

/// A committed command with its proposer.
pub struct NumberedCommand {
    /// The session that proposed the command.
    pub session: SessionId,
    /// The command's number in that session.
    pub number: u64,
    /// The change to apply.
    pub command: Command,
}

/// The state machine of the metadata group. The host owns the topology; this type adds command
/// deduplication and the metadata index.
///
/// Each command gets a *metadata index* of its own, which becomes the id of the queue that it
/// creates. That is its entry's index in the Raft log, or the previous command's index plus one if
/// that is higher. The two indexes are equal until the first batch.
pub(crate) struct MetadataMachine {
    host: Weak<dyn MetadataHost>,
    sessions: Applied,
    /// The last metadata index that was applied.
    index: u64,
    /// The size of the last encoded state plus that of the entries since, in bytes.
    state_bytes: usize,
    failure: Option<Unapplied>,
}

/// A checkpoint whose topology is not encoded yet.
struct FrozenState {
    head: Vec<u8>,
    topology: Option<FrozenTopology>,
}

impl PendingCheckpoint for FrozenState {
    fn encode(&mut self) -> Vec<u8> {
        let mut state = std::mem::take(&mut self.head);
        state.extend(
            self.topology
                .take()
                .map(FrozenTopology::encode)
                .unwrap_or_default(),
        );
        state
    }
}

/// A snapshot that is encoded when it is first sent, on a thread that may block.
struct LazySource(LazyLock<Bytes, Box<dyn FnOnce() -> Bytes + Send>>);

impl SnapshotSource for LazySource {
    fn open(&self, have: &[u8]) -> io::Result<Box<dyn SnapshotChunks>> {
        memory_source(Bytes::clone(&self.0)).open(have)
    }
}

/// Whether a decoding error says that a client's value is too deeply nested or too large. Such a
/// command can be committed, and every release refuses it in the same way.
fn exceeds_decoder_limit(error: &DecodeError) -> bool {
    let DecodeError::Json(cause) = error else {
        return false;
    };
    // serde_json keeps a cause only as text.
    let cause = cause.to_string();
    let limits = [
        "recursion limit exceeded",
        "field table is nested deeper",
        "field table of ",
    ];
    limits.iter().any(|limit| cause.starts_with(limit))
}

fn check_supported(cluster_version: Version) -> Result<(), String> {
    if cluster_version <= NEWEST {
        Ok(())
    } else {
        Err(format!(
            "the cluster is at version {cluster_version}, and the newest version of this build is {NEWEST}"
        ))
    }
}

impl MetadataMachine {
    /// Creates the machine for a host whose metadata is still empty.
    pub(crate) fn new<K: MetadataHost>(host: &Arc<K>) -> MetadataMachine {
        let host: Weak<K> = Arc::downgrade(host);
        MetadataMachine {
            host,
            sessions: Applied::default(),
            index: 0,
            state_bytes: 0,
            failure: None,
        }
    }

    /// The part of the state that precedes the topology.
    fn encode_head(&self) -> Vec<u8> {
        let mut out = self.index.to_le_bytes().to_vec();
        self.sessions.encode(&mut out);
        out
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = self.encode_head();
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
            tracing::trace!(
                target: HISTORY,
                proposer = session.node.0,
                boot = session.boot,
                number,
                index = log_index,
                "applied a command"
            );
            let refusal = match Command::decode(encoded.json) {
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
                Err(error) if exceeds_decoder_limit(&error) => error.to_string(),
                Err(error) => return Err(error.to_string()),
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
        // The connections must be told to close before their queues cancel any consumer.
        if let Command::NodeDown(down) = &numbered.command {
            let over = SessionId {
                node: down.node,
                boot: down.boot,
            };
            if host.life() == Some(over) {
                host.told_down();
            }
        }
        let is_accepted = host.apply_command(self.index, numbered);
        if let Command::NodeUp(up) = &numbered.command {
            let life = SessionId {
                node: up.node,
                boot: up.boot,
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
                boot: u64::MAX,
            });
        }
        if numbered.command.is_about_nodes() {
            host.nodes_changed();
            tracing::trace!(
                target: HISTORY,
                index = self.index,
                stale_sessions = self.stale_sessions(host),
                "the nodes changed"
            );
        }
        is_accepted
    }

    /// Counts the sessions of earlier boots and of removed nodes.
    fn stale_sessions(&self, host: &dyn MetadataHost) -> usize {
        let mut nodes = Vec::from_iter(self.sessions.sessions().map(|session| session.node));
        let count = nodes.len();
        nodes.dedup();
        nodes.retain(|node| !host.has_removed(*node));
        count - nodes.len()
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

impl ReplicatedState for MetadataMachine {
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

    fn begin_checkpoint(&mut self) -> Box<dyn PendingCheckpoint> {
        match self.host.upgrade().map(|host| host.frozen()) {
            None => Box::new(self.encode_state()),
            topology => Box::new(FrozenState {
                head: self.encode_head(),
                topology,
            }),
        }
    }

    fn restore(&mut self, state: Bytes) -> io::Result<()> {
        self.take(&state)
    }

    fn snapshot(&mut self) -> Arc<dyn SnapshotSource> {
        let mut state = self.begin_checkpoint();
        Arc::new(LazySource(LazyLock::new(Box::new(move || {
            state.encode().into()
        }))))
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

#[cfg(test)]
mod batch_tests;

#[cfg(test)]
mod tests;
