//! Applies a group's entries and writes its checkpoints.
//!
//! A [`ReplicatedState`] knows nothing of Raft except indexes and terms. [`StateMachine`] adapts it to
//! openraft. All calls come from one task, so they need no locking against each other.
//!
//! A machine starts from its last checkpoint. openraft reapplies later entries once it knows that
//! they are committed. Writing a checkpoint is what openraft calls building a snapshot. A
//! [`snapshot`](super::snapshot) for another member is separate, and is taken from the current
//! state on demand.

use std::any::Any;
use std::fmt;
use std::io;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use leveret_bytes::{Location, MemberId};
use leveret_host::sync::WaitMutex;
use leveret_storage::Wait;
use leveret_storage::checkpoint::CheckpointError;
use openraft::OptionalSend;
use openraft::rt::{AsyncRuntime, Oneshot, OneshotSender, Watch, WatchSender};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use parking_lot::Mutex;

use super::checkpoint::Head;
use super::invariants;
use super::log_storage::{Position, RaftLog};
use super::runtime::let_ready_tasks_run;
use super::snapshot::{Outgoing, Sending, SnapshotHandle, SnapshotSink, SnapshotSource, copy};
use super::types::{Body, LogId, Snapshot, SnapshotMeta, StoredMembership, Types};
use crate::LogStore;

/// Maximum entries applied in one call.
pub(crate) const BATCH_ENTRIES_MAX: usize = 256;
/// The applied bytes after which a group lets the other tasks of its worker run.
const SLICE_BYTES: usize = 128 << 10;

/// The retry interval for the checkpoint of a received snapshot.
const AGAIN: Duration = Duration::from_secs(1);

/// Whether a checkpoint failed with an I/O error, such as a full disk or no free file descriptor.
fn is_refused(error: &io::Error) -> bool {
    let error = error
        .get_ref()
        .and_then(|e| e.downcast_ref::<CheckpointError>());
    matches!(error, Some(CheckpointError::Io { .. }))
}

/// An entry that is committed.
#[derive(Clone, Debug)]
pub struct Committed {
    /// Its term and index.
    pub log_id: LogId,
    /// Where it is in this node's journal.
    pub location: Location,
    /// Whether no truncation lies in the journal between the machine's previous entry and this one.
    /// If false, no run may extend from that entry to this one.
    pub follows: bool,
    /// The payload of the record, which begins with the kind byte.
    pub data: Bytes,
}

/// A committed entry that a state machine cannot apply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unapplied {
    /// The entry's term and index.
    pub log_id: LogId,
    /// The cause.
    pub reason: String,
}

/// Advice for the operator on an entry or a snapshot that a replica cannot apply.
const UNAPPLIED_ADVICE: &str = "If other nodes run a newer release, upgrade this node. Otherwise run \
    `leveret ctl forget_cluster_node` for it on another node, and start it with an empty data directory";

/// A machine's state at one moment, to be encoded on a thread that may block.
pub trait PendingCheckpoint: Send + Sync {
    /// Returns what [`ReplicatedState::checkpoint`] would have returned. Called at most once, and never
    /// while another checkpoint of the group is being written.
    fn encode(&mut self) -> Vec<u8>;

    /// Called when `state`, the result of [`PendingCheckpoint::encode`], is the durable checkpoint.
    fn written(&mut self, _state: &[u8]) {}
}

impl PendingCheckpoint for Vec<u8> {
    fn encode(&mut self) -> Vec<u8> {
        std::mem::take(self)
    }
}

/// A named type, because a future that holds a bare trait object cannot be shown to be `Send`.
struct Pending(Box<dyn PendingCheckpoint>);

impl Pending {
    fn empty() -> Pending {
        Pending(Box::new(Vec::new()))
    }

    fn of(machine: &mut impl ReplicatedState) -> Pending {
        Pending(machine.begin_checkpoint())
    }

    fn encode(&mut self) -> Vec<u8> {
        self.0.encode()
    }

    fn written(&mut self, state: &[u8]) {
        self.0.written(state);
    }
}

/// A replicated state machine. The same entries must produce the same state on every member, except
/// for journal locations.
pub trait ReplicatedState: Send + 'static {
    /// Applies entries in order. It stops at an entry that it cannot apply, and reports that entry
    /// through [`ReplicatedState::failure`]. Blank entries and memberships are not given to it, so indexes
    /// may leap.
    fn apply(&mut self, entries: &mut dyn Iterator<Item = Committed>);

    /// The committed entry that it could not apply, if any. The group then stops: it applies
    /// nothing more and writes no checkpoint.
    fn failure(&self) -> Option<&Unapplied> {
        None
    }

    /// Serializes the whole state, with this node's locations, in at most 1 GiB.
    fn checkpoint(&mut self) -> Vec<u8>;

    /// Takes the state for a checkpoint. No entry is applied meanwhile, so a machine with a large
    /// state should leave the encoding to the result.
    fn begin_checkpoint(&mut self) -> Box<dyn PendingCheckpoint> {
        Box::new(self.checkpoint())
    }

    /// Restores the result of [`ReplicatedState::checkpoint`]. Called at most once, before other methods.
    ///
    /// # Errors
    /// The state is malformed.
    fn restore(&mut self, state: Bytes) -> io::Result<()>;

    /// Takes a snapshot for another member. Later entries do not affect it.
    fn snapshot(&mut self) -> Arc<dyn SnapshotSource>;

    /// Creates a sink for another member's snapshot.
    fn sink(&mut self) -> Box<dyn SnapshotSink>;

    /// Replaces the state with a finished sink's result.
    ///
    /// # Errors
    /// The snapshot is malformed.
    fn install(&mut self, received: Box<dyn Any + Send>) -> io::Result<()>;
}

/// A group's checkpoint progress, shared by the state machine and the group's handle.
#[derive(Debug, Default)]
pub struct CheckpointState {
    inner: Mutex<Covered>,
    /// The sequence number of the last checkpoint started. `written` is the last durable one.
    begun: AtomicU64,
    written: AtomicU64,
    /// Serializes checkpoint writes, which share a file.
    writing: WaitMutex<()>,
    /// The sequence number and error of the last failed checkpoint.
    unwritten: Mutex<Option<(u64, String)>>,
    /// A snapshot was installed, and waits until its checkpoint can be written.
    waits: AtomicBool,
    pub(super) sending: Arc<Sending>,
    /// The message for the operator, once an entry or a snapshot could not be applied.
    pub(super) failure: OnceLock<String>,
}

/// The last checkpoint.
#[derive(Clone, Copy, Debug, Default)]
pub struct Covered {
    /// The last entry that is in it.
    pub applied: Option<LogId>,
    /// The start of the group's replay. Earlier segments hold none of its log.
    pub replay_from: Location,
}

impl CheckpointState {
    /// The last durable checkpoint.
    pub fn covered(&self) -> Covered {
        *self.inner.lock()
    }

    /// The sequence number of the last checkpoint started.
    pub(super) fn begun(&self) -> u64 {
        self.begun.load(Ordering::Acquire)
    }

    /// Number of the last checkpoint that is durable.
    pub(super) fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }

    /// Why this checkpoint, or a later one, was not written.
    pub(super) fn unwritten(&self, number: u64) -> Option<String> {
        let unwritten = self.unwritten.lock();
        let (_, error) = unwritten.as_ref().filter(|(last, _)| *last >= number)?;
        Some(error.clone())
    }

    /// Whether a snapshot waits until its checkpoint can be written.
    pub(super) fn waits(&self) -> bool {
        self.waits.load(Ordering::Acquire)
    }

    fn begin(&self) -> u64 {
        self.begun.fetch_add(1, Ordering::AcqRel) + 1
    }
}

/// Writes a group's checkpoints.
struct Writer<R> {
    store: Arc<LogStore>,
    log: Arc<RaftLog>,
    state: Arc<CheckpointState>,
    runtime: PhantomData<fn() -> R>,
}

impl<R> Clone for Writer<R> {
    fn clone(&self) -> Self {
        Writer {
            store: Arc::clone(&self.store),
            log: Arc::clone(&self.log),
            state: Arc::clone(&self.state),
            runtime: PhantomData,
        }
    }
}

impl<R: AsyncRuntime> Writer<R> {
    /// Writes the checkpoint once all journal data that it refers to is durable.
    async fn write(
        &self,
        number: u64,
        head: Head,
        mut pending: Pending,
        position: Position,
    ) -> io::Result<()> {
        let (result_tx, waits) = R::Oneshot::channel();
        let last = Location(position.end.0.saturating_sub(1));
        if self.store.journal().durable() < position.end {
            let flushed = Box::new(move |result| {
                let _ = result_tx.send(result);
            });
            self.store.flushes().push(last, Wait::Durable, flushed);
            self.store.journal().request_sync();
            waits
                .await
                .unwrap_or_else(|_| Err(io::Error::other("the journal is closed")))?;
        }
        let covered = Covered {
            applied: head.applied,
            replay_from: position.replay_from,
        };
        let (store, group) = (Arc::clone(&self.store), self.log.group());
        let manual = store.mode().manual;
        let known = Arc::clone(&self.state);
        let mut write = move || {
            let _one = known.writing.lock();
            if known.covered().applied > covered.applied {
                // A newer snapshot was installed, so the log that this checkpoint needs may be
                // purged.
                return Ok(());
            }
            let state = pending.encode();
            let data = head.encode(&state);
            store.write_raft_checkpoint(group, covered.replay_from, covered.applied, &data)?;
            pending.written(&state);
            *known.inner.lock() = covered;
            Ok(())
        };
        let written = if manual {
            write()
        } else {
            R::spawn_blocking(write).await?
        };
        written.map_err(|error| match &error {
            CheckpointError::Io { source, .. } => io::Error::new(source.kind(), error),
            _ => io::Error::other(error),
        })?;
        self.state.written.fetch_max(number, Ordering::AcqRel);
        Ok(())
    }
}

/// Adapts a [`ReplicatedState`] to openraft.
pub struct StateMachine<R: AsyncRuntime, M> {
    /// The mutex only makes the machine `Sync` for openraft, and is never locked.
    machine: Mutex<M>,
    member: MemberId,
    applied: Option<LogId>,
    membership: StoredMembership,
    /// Whether a truncation follows the machine's last entry. Carried across blank and membership
    /// entries, which the machine does not see.
    parted: bool,
    writer: Writer<R>,
    /// Publishes the applied log id when its term changes.
    term: Mutex<<R::Watch as Watch>::Sender<Option<LogId>>>,
    /// Whether openraft has read its initial state.
    started: bool,
    /// The bytes applied since the last yield.
    slice_bytes: usize,
}

impl<R: AsyncRuntime, M> fmt::Debug for StateMachine<R, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StateMachine({:?})", self.applied)
    }
}

impl<R: AsyncRuntime, M: ReplicatedState> StateMachine<R, M> {
    /// Restores `machine` from the checkpoint. If there is none, writes an empty one before
    /// returning, so that replay can skip the earlier journal for this group.
    ///
    /// `term` receives the first applied entry of each term.
    ///
    /// # Errors
    /// The checkpoint is malformed or another member's, or the first one cannot be written.
    pub async fn new(
        mut machine: M,
        member: MemberId,
        checkpoint: Option<(Head, Bytes)>,
        replay_from: Location,
        store: Arc<LogStore>,
        log: Arc<RaftLog>,
        term: <R::Watch as Watch>::Sender<Option<LogId>>,
    ) -> io::Result<(Self, Arc<CheckpointState>)> {
        let state = Arc::new(CheckpointState::default());
        let writer = Writer {
            store,
            log,
            state: Arc::clone(&state),
            runtime: PhantomData,
        };
        let (applied, membership) = match checkpoint {
            Some((head, bytes)) => {
                if head.member != member {
                    return Err(io::Error::other("the checkpoint belongs to another member"));
                }
                // The initial checkpoint has no state.
                if head.applied.is_some() {
                    machine.restore(bytes)?;
                }
                *state.inner.lock() = Covered {
                    applied: head.applied,
                    replay_from,
                };
                (head.applied, head.membership)
            }
            None => {
                let position = writer.log.position();
                let head = Head {
                    member,
                    vote: position.vote,
                    purged: position.purged,
                    ..Head::default()
                };
                let number = state.begin();
                writer
                    .write(number, head, Pending::empty(), position)
                    .await?;
                (None, StoredMembership::default())
            }
        };
        if let Some(last) = applied {
            writer.log.applied(last.index);
        }
        let (machine, term) = (Mutex::new(machine), Mutex::new(term));
        let machine = StateMachine {
            machine,
            member,
            applied,
            membership,
            parted: false,
            writer,
            term,
            started: false,
            slice_bytes: 0,
        };
        Ok((machine, state))
    }

    /// The machine.
    pub fn machine(&mut self) -> &mut M {
        self.machine.get_mut()
    }

    /// The last applied entry.
    pub fn applied(&self) -> Option<LogId> {
        self.applied
    }

    /// Marks openraft as started. From now on, snapshots are taken from the current state.
    pub(super) fn start(&mut self) {
        self.started = true;
    }

    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
        }
    }

    fn head(&self, position: &Position) -> Head {
        Head {
            member: self.member,
            vote: position.vote,
            purged: position.purged,
            applied: self.applied,
            membership: self.membership.clone(),
        }
    }

    fn outgoing(&mut self) -> SnapshotHandle {
        let index = self.applied.map_or(0, |id| id.index);
        SnapshotHandle::Outgoing(Outgoing {
            source: self.machine.get_mut().snapshot(),
            _sending: self.writer.state.sending.hold(index),
        })
    }

    fn builder(&mut self, with_source: bool) -> Builder<R> {
        // Read the position before the state, so that replay covers anything applied in between.
        let mut position = self.writer.log.position();
        let handle = if with_source {
            self.outgoing()
        } else {
            SnapshotHandle::Local
        };
        let number = self.writer.state.begin();
        let state = Pending::of(self.machine.get_mut());
        // Reread the end: the state may refer to messages that were relocated meanwhile.
        position.end = self.writer.store.journal().end();
        Builder {
            number,
            head: self.head(&position),
            meta: self.meta(),
            state,
            position,
            handle,
            writer: self.writer.clone(),
        }
    }

    /// Records that `what` cannot be applied, and returns the error that stops the group.
    fn halt(&self, what: fmt::Arguments<'_>, reason: &str) -> io::Error {
        let group = self.writer.log.group();
        let text = format!(
            "cannot apply {what} of group {group}: {reason}; this node stops, because its replica would differ from the others. {UNAPPLIED_ADVICE}"
        );
        io::Error::other(self.writer.state.failure.get_or_init(|| text).clone())
    }

    fn apply_batch(
        &mut self,
        batch: &mut Vec<super::types::Entry>,
        responders: &mut Vec<openraft::storage::ApplyResponder<Types<R>>>,
    ) -> io::Result<()> {
        let Some(last) = batch.last().map(|entry| entry.log_id) else {
            return Ok(());
        };
        super::history::applying(self.writer.log.group(), self.member, batch);
        let log = &self.writer.log;
        let follows: Vec<bool> = log.with_index(|index| {
            log.check(|| invariants::apply(index, self.applied, batch))?;
            let of = |entry: &super::types::Entry| index.follows(entry.log_id.index);
            io::Result::Ok(batch.iter().map(of).collect())
        })?;
        let before = self.applied.map(|id| id.leader_id);
        let first = batch
            .iter()
            .map(|entry| entry.log_id)
            .find(|id| Some(id.leader_id) != before);
        let (membership, parted) = (&mut self.membership, &mut self.parted);
        let mut entries = batch.drain(..).zip(follows).filter_map(|(entry, follows)| {
            *parted |= !follows;
            match entry.body {
                Body::Normal(payload) => Some(Committed {
                    log_id: entry.log_id,
                    location: entry.location,
                    follows: !std::mem::take(parted),
                    data: payload.encoded().clone(),
                }),
                Body::Membership(new) => {
                    *membership = StoredMembership::new(Some(entry.log_id), new);
                    None
                }
                Body::Blank => None,
            }
        });
        self.machine.get_mut().apply(&mut entries);
        // Entries that the machine did not consume still count as applied.
        entries.for_each(drop);
        if let Some(Unapplied { log_id, reason }) = self.machine.get_mut().failure().cloned() {
            let (index, term) = (log_id.index, log_id.leader_id.term);
            return Err(self.halt(
                format_args!("committed entry {index} (term {term})"),
                &reason,
            ));
        }
        self.applied = Some(last);
        self.writer.log.applied(last.index);
        for responder in responders.drain(..) {
            responder.send(());
        }
        if first.is_some() {
            // Several terms in one batch: the last one's first entry is not after `last`.
            self.term.get_mut().send_if_modified(|seen| {
                let newer = seen.map(|id| id.leader_id) < Some(last.leader_id);
                if newer {
                    *seen = first
                        .filter(|id| id.leader_id == last.leader_id)
                        .or(Some(last));
                }
                newer
            });
        }
        Ok(())
    }
}

impl<R: AsyncRuntime, M: ReplicatedState> RaftStateMachine<Types<R>> for StateMachine<R, M> {
    type SnapshotData = SnapshotHandle;
    type SnapshotBuilder = Builder<R>;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Types<R>>, io::Error>> + Unpin + OptionalSend,
    {
        let mut batch = Vec::new();
        let mut responders = Vec::new();
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            if self.slice_bytes >= SLICE_BYTES {
                self.apply_batch(&mut batch, &mut responders)?;
                self.slice_bytes = 0;
                tokio::task::yield_now().await;
            }
            if let Body::Normal(payload) = &entry.body {
                self.slice_bytes += payload.len();
            }
            batch.push(entry);
            responders.extend(responder);
            if batch.len() >= BATCH_ENTRIES_MAX {
                self.apply_batch(&mut batch, &mut responders)?;
            }
        }
        let has_proposals = !responders.is_empty();
        self.apply_batch(&mut batch, &mut responders)?;
        if has_proposals {
            // The deliveries and confirms leave before openraft records the apply.
            let_ready_tasks_run().await;
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder<R>> {
        Some(self.builder(force))
    }

    async fn get_snapshot_builder(&mut self) -> Builder<R> {
        self.builder(true)
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotHandle,
    ) -> Result<(), io::Error> {
        self.writer
            .log
            .check(|| invariants::install(self.applied, meta.last_log_id))?;
        let received = match snapshot {
            SnapshotHandle::Received(received) => received.into_inner(),
            SnapshotHandle::Outgoing(outgoing) => {
                let sink = self.machine.get_mut().sink();
                copy(&*outgoing.source, sink)?
            }
            SnapshotHandle::Local => {
                return Err(io::Error::other("a local checkpoint cannot be installed"));
            }
        };
        if let Err(error) = self.machine.get_mut().install(received) {
            let index = meta.last_log_id.map_or(0, |id| id.index);
            let reason = error.to_string();
            return Err(self.halt(format_args!("the snapshot at entry {index}"), &reason));
        }
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        let mut position = self.writer.log.position();
        let mut head = self.head(&position);
        // openraft purges up to the snapshot next. A restart before then must not replay the old
        // entries, including truncated ones, whose indexes may be higher.
        head.purged = head.purged.max(meta.last_log_id);
        let next = meta.last_log_id.map_or(0, |id| id.index + 1);
        let behind = self.writer.log.with_index(|index| index.location_of(next));
        position.replay_from = behind.unwrap_or(position.end);
        loop {
            // Take the number before the state, so that later requests wait for a later checkpoint.
            let number = self.writer.state.begin();
            let state = Pending::of(self.machine.get_mut());
            // Reread the end: the state may refer to messages that were relocated meanwhile.
            position.end = self.writer.store.journal().end();
            let head = head.clone();
            let written = self.writer.write(number, head, state, position).await;
            match written {
                // Retry: the purge needs this checkpoint, and an error would stop the group.
                Err(error) if is_refused(&error) => {
                    if !self.writer.state.waits.swap(true, Ordering::AcqRel) {
                        let group = self.writer.log.group();
                        tracing::warn!(
                            group = group.0,
                            %error,
                            "cannot write the checkpoint of a received snapshot; this replica \
                             lags until a retry succeeds. Free disk space"
                        );
                    }
                    *self.writer.state.unwritten.lock() = Some((number, error.to_string()));
                    R::sleep(AGAIN).await;
                }
                written => break written?,
            }
        }
        self.writer.state.waits.store(false, Ordering::Release);
        if let Some(last) = meta.last_log_id {
            self.writer.log.applied(last.index);
            self.term.get_mut().send_if_modified(|seen| {
                let newer = *seen < Some(last);
                if newer {
                    *seen = Some(last);
                }
                newer
            });
        }
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        if self.applied.is_none() {
            return Ok(None);
        }
        if self.started || self.applied == self.writer.state.covered().applied {
            let (meta, snapshot) = (self.meta(), self.outgoing());
            return Ok(Some(Snapshot { meta, snapshot }));
        }
        // At startup openraft treats this snapshot as durable, and the log below it as purgeable.
        let covered = self.writer.state.covered();
        let Some(applied) = covered.applied else {
            return Ok(None);
        };
        let meta = SnapshotMeta {
            last_log_id: Some(applied),
            last_membership: self.membership.clone(),
        };
        let snapshot = SnapshotHandle::Local;
        Ok(Some(Snapshot { meta, snapshot }))
    }
}

/// Writes one checkpoint while the state machine keeps applying entries.
pub struct Builder<R> {
    number: u64,
    head: Head,
    meta: SnapshotMeta,
    state: Pending,
    position: Position,
    handle: SnapshotHandle,
    writer: Writer<R>,
}

impl<R> fmt::Debug for Builder<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Builder({:?})", self.meta.last_log_id)
    }
}

impl<R: AsyncRuntime> RaftSnapshotBuilder<Types<R>> for Builder<R> {
    type SnapshotData = SnapshotHandle;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let state = std::mem::replace(&mut self.state, Pending::empty());
        let head = self.head.clone();
        let number = self.number;
        match self.writer.write(number, head, state, self.position).await {
            // The disk is full, or there are no file descriptors left. A disk that is broken fails
            // the journal too.
            Err(error) if error.get_ref().is_some_and(|e| e.is::<CheckpointError>()) => {
                *self.writer.state.unwritten.lock() = Some((number, error.to_string()));
                // An error would stop the group. openraft ignores a snapshot with nothing new, so
                // the previous checkpoint stays in effect.
                let meta = SnapshotMeta {
                    last_log_id: None,
                    ..self.meta.clone()
                };
                let snapshot = SnapshotHandle::Local;
                return Ok(Snapshot { meta, snapshot });
            }
            written => written?,
        }
        let snapshot = std::mem::replace(&mut self.handle, SnapshotHandle::Local);
        let meta = self.meta.clone();
        Ok(Snapshot { meta, snapshot })
    }
}
