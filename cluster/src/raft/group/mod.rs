//! One Raft group on a node: its lifecycle, proposals, leadership and membership.
//!
//! [`RaftGroup`] is the node's handle. The caller provides the network. Outgoing requests use the
//! openraft network factory passed to [`RaftGroup::start`]. Incoming requests go through
//! [`Inbound`], which hides the state machine's type.
//!
//! Callers watch the [`Role`] for leadership changes. A proposal is bound to one term, so a
//! re-elected leader's old proposals are rejected rather than appended after its new ones.
//!
//! openraft's automatic snapshots, log purges and leader restoration are disabled.
//!
//! - `config`: settings and timers.
//! - `propose`: the leader's proposals and their backlog.
//! - `role`: leadership state, failover elections and leadership transfer.
//! - `elections`: timeouts that follow slow disks, slow links and busy nodes.
//! - `quiet`: idle groups, whose leases the node extends.
//! - `members`: membership changes.
//! - `inbound`: requests from other members.
//! - `pause`: members to which the leader sends no entries.
//! - `fork`: refuses a leader whose log contradicts applied entries.
//! - `gate`: the restrictions of a node that may have lost data.

mod config;
mod elections;
mod fork;
mod gate;
mod inbound;
mod members;
mod pause;
mod propose;
mod quiet;
mod reads;
mod role;

use std::collections::BTreeSet;
use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::{GroupId, Location, MemberId};
use openraft::errors::{Fatal, RaftError};
use openraft::network::NetSnapshot;
use openraft::rt::{AsyncRuntime, Watch, WatchReceiver};
use openraft::{Raft, RaftNetworkFactory};
use parking_lot::Mutex;

use crate::raft::log_storage::{LogStorage, RaftLog};
use crate::raft::reconcile::NEAR_ENTRIES;
use crate::raft::snapshot::SnapshotHandle;
use crate::raft::state_machine::{CheckpointState, Covered, ReplicatedState, StateMachine};
use crate::raft::types::{LogId, Membership, Term, Types, Vote, node_of};
use crate::{LogStore, RecoveredGroup, is_durable};

pub use config::{GroupConfig, Timing};
pub use inbound::{Appended, Asked, Inbound};
use pause::{Pauses, PausingNetwork};
pub use propose::ProposeError;
use propose::{Backlog, InFlight, send_backlog};
pub use quiet::LeaseOffer;
pub use role::Role;
use role::watch_role;

/// A boxed `Send` future.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Why a group does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Its log or its checkpoint is not usable, or is another member's.
    #[error("group {group}: {source}")]
    Storage {
        /// The group.
        group: GroupId,
        /// The cause.
        source: io::Error,
    },
    /// openraft failed to start.
    #[error("group {group}: {reason}")]
    Raft {
        /// The group.
        group: GroupId,
        /// The cause.
        reason: String,
    },
}

/// Why a group operation failed.
#[derive(Debug, thiserror::Error)]
pub enum GroupError {
    /// This member does not lead.
    #[error("this member is not the leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<MemberId>,
    },
    /// openraft rejected the operation.
    #[error("{0}")]
    Refused(String),
    /// A checkpoint could not be written.
    #[error("no checkpoint: {0}")]
    NoCheckpoint(String),
    /// The group has stopped.
    #[error("the group has stopped: {0}")]
    Stopped(String),
}

fn stopped<R: AsyncRuntime>(fatal: Fatal<Types<R>>) -> GroupError {
    GroupError::Stopped(fatal.to_string())
}

/// A Raft group of this node.
pub struct RaftGroup<R: AsyncRuntime, M: ReplicatedState> {
    config: GroupConfig,
    raft: Raft<Types<R>, StateMachine<R, M>>,
    store: Arc<LogStore>,
    log: Arc<RaftLog>,
    checkpoints: Arc<CheckpointState>,
    flight: Arc<InFlight>,
    pauses: Arc<Pauses>,
    backlog: Arc<Mutex<Backlog>>,
    role: <R::Watch as Watch>::Receiver<Role>,
    /// Counts the pre-votes that were refused because this member has more of the log.
    ahead: Arc<Mutex<<R::Watch as Watch>::Sender<u64>>>,
    /// The vote of the last leader whose lease was revoked here because its process exited.
    gone: Mutex<<R::Watch as Watch>::Sender<Option<Vote>>>,
    elections: Arc<elections::Elections<R::Instant>>,
    /// One change of members at a time.
    changing: R::Mutex<()>,
    /// The applied index at the last offer of a snapshot.
    offered_at: Mutex<Option<u64>>,
    fork: Arc<fork::ForkGuard>,
    /// Set by [`RaftGroup::guard`].
    standing: std::sync::OnceLock<Arc<crate::repair::Standing>>,
}

/// The location at which the last `bytes` bytes of the journal begin.
fn last_bytes(journal: &leveret_storage::Journal, bytes: u64) -> Location {
    let mut left = bytes;
    let mut from = journal.end();
    if left == 0 {
        return from;
    }
    for segment in journal.segments().iter().rev() {
        let offset = segment.bytes_used.saturating_sub(left);
        from = Location::new(segment.id, u32::try_from(offset).unwrap_or(0));
        left = left.saturating_sub(segment.bytes_used);
        if left == 0 {
            break;
        }
    }
    from
}

impl<R: AsyncRuntime, M: ReplicatedState> fmt::Debug for RaftGroup<R, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (group, role) = (self.config.group, self.role());
        write!(f, "RaftGroup(group {group}, {role:?})")
    }
}

impl<R: AsyncRuntime, M: ReplicatedState> RaftGroup<R, M> {
    /// Starts the group from its recovered state, and applies the entries known to be committed
    /// before returning. A non-durable group drops a log that belongs to an earlier member id of
    /// this node, because that log is incomplete or from a past generation.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn start<N>(
        config: GroupConfig,
        store: Arc<LogStore>,
        recovered: RecoveredGroup,
        machine: M,
        network: N,
    ) -> Result<Arc<Self>, StartError>
    where
        N: RaftNetworkFactory<Types<R>>,
        N::Network: NetSnapshot<Types<R>, SnapshotData = SnapshotHandle>,
    {
        Self::start_electing(true, config, store, recovered, machine, network).await
    }

    /// Like [`RaftGroup::start`]. Unless it `elects`, the member starts no election before
    /// [`RaftGroup::guard`] allows it.
    pub(crate) async fn start_electing<N>(
        elects: bool,
        config: GroupConfig,
        store: Arc<LogStore>,
        recovered: RecoveredGroup,
        machine: M,
        network: N,
    ) -> Result<Arc<Self>, StartError>
    where
        N: RaftNetworkFactory<Types<R>>,
        N::Network: NetSnapshot<Types<R>, SnapshotData = SnapshotHandle>,
    {
        let group = config.group;
        let failed = |source| StartError::Storage { group, source };
        let mut recovered = recovered;
        let earlier = recovered.index.member().filter(|known| {
            !is_durable(group)
                && node_of(*known) == node_of(config.member)
                && *known < config.member
        });
        let log = RaftLog::new(
            group,
            is_durable(group),
            Arc::clone(store.journal()),
            Arc::clone(store.flushes()),
            std::mem::take(&mut recovered.index),
        );
        if earlier.is_some() {
            log.drop_log().map_err(failed)?;
            recovered.checkpoint = None;
        }
        log.claim(config.member).map_err(failed)?;
        log.check_invariants();
        let (term, terms) = R::Watch::channel(None);
        let (machine, checkpoints) = StateMachine::<R, M>::new(
            machine,
            config.member,
            recovered.checkpoint,
            recovered.replay_from,
            Arc::clone(&store),
            Arc::clone(&log),
            term,
        )
        .await
        .map_err(failed)?;
        let refused = |reason: String| StartError::Raft { group, reason };
        let mut settings = config.openraft();
        settings.enable_elect = elects;
        let settings = settings.validate();
        let settings = settings.map_err(|e| refused(e.to_string()))?;
        let pauses = Arc::new(Pauses::default());
        let raft = Raft::new(
            config.member,
            Arc::new(settings),
            PausingNetwork::<R, N>::new(network, Arc::clone(&pauses)),
            LogStorage::<R>::new(Arc::clone(&log)),
            machine,
        )
        .await
        .map_err(|e| {
            refused(
                checkpoints
                    .failure
                    .get()
                    .cloned()
                    .unwrap_or_else(|| e.to_string()),
            )
        })?;
        raft.external_state_machine_request(|machine| {
            machine.start();
            Box::pin(async {})
        })
        .await
        .map_err(|e| refused(e.to_string()))?;
        let members = raft.with_raft_state(|state| *state.membership_state.committed().log_id());
        let members = members.await.map_err(|e| refused(e.to_string()))?;
        let (roles, role) = R::Watch::channel(Role::NoLeader { term: Term(0) });
        drop(R::spawn(watch_role::<R>(
            raft.server_metrics(),
            raft.watch_vote_progress(),
            terms,
            roles,
        )));
        let backlog = Arc::new(Mutex::new(Backlog::default()));
        drop(R::spawn(send_backlog(Arc::clone(&backlog))));
        let lease = Duration::from_millis(config.timing.election_max_ms);
        let group = Arc::new(RaftGroup {
            fork: Arc::new(fork::ForkGuard::new(&log, members)),
            config,
            raft,
            store,
            log,
            checkpoints,
            flight: Arc::default(),
            pauses,
            backlog,
            role,
            ahead: Arc::new(Mutex::new(R::Watch::channel(0).0)),
            gone: Mutex::new(R::Watch::channel(None).0),
            elections: Arc::new(elections::Elections::new(lease, elects)),
            changing: openraft::rt::Mutex::new(()),
            offered_at: Mutex::new(None),
            standing: std::sync::OnceLock::new(),
        });
        let paced = elections::pace_heartbeats(Arc::downgrade(&group), group.watch_role());
        drop(R::spawn(paced));
        Ok(group)
    }

    /// The group's number.
    pub fn group(&self) -> GroupId {
        self.config.group
    }

    /// This node's member id.
    pub fn member(&self) -> MemberId {
        self.config.member
    }

    /// Its log on this node.
    pub fn log(&self) -> &Arc<RaftLog> {
        &self.log
    }

    /// openraft's own handle.
    pub fn raft(&self) -> &Raft<Types<R>, StateMachine<R, M>> {
        &self.raft
    }

    /// The latest membership in the log, committed or not.
    pub fn membership(&self) -> Membership {
        self.with_membership(Membership::clone)
    }

    /// Reads [`RaftGroup::membership`] without copying it.
    pub fn with_membership<T>(&self, read: impl FnOnce(&Membership) -> T) -> T {
        let metrics = self.raft.server_metrics();
        let stored = metrics.borrow_watched().membership_config.clone();
        read(stored.membership())
    }

    /// Sets the initial membership. Every initial member may call this with the same set.
    ///
    /// # Errors
    /// The group already has a log, or has stopped.
    pub async fn initialize(&self, members: BTreeSet<MemberId>) -> Result<(), GroupError> {
        match self.raft.initialize(members).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(refused)) => Err(GroupError::Refused(refused.to_string())),
            Err(RaftError::Fatal(fatal)) => Err(stopped(fatal)),
        }
    }

    /// The applied entry and replay location of the last durable checkpoint.
    pub fn covered(&self) -> Covered {
        self.checkpoints.covered()
    }

    /// Whether the state machine may still apply entries, or a checkpoint is being written. Both
    /// can outlast a shutdown, and the next group with this id writes the same file.
    pub fn may_write(&self) -> bool {
        Arc::strong_count(&self.checkpoints) > 1
    }

    /// The message for the operator, if the group has stopped at an entry or a snapshot that it
    /// cannot apply, or at a broken invariant.
    pub fn failure(&self) -> Option<&str> {
        let unapplied = self.checkpoints.failure.get().map(String::as_str);
        unapplied.or_else(|| self.log.broken())
    }

    /// Whether a received snapshot is waiting for disk space for its checkpoint. The group applies
    /// nothing meanwhile.
    pub fn waits_for_room(&self) -> bool {
        self.checkpoints.waits()
    }

    /// Whether a leader has offered this member a snapshot, and nothing was applied since. That
    /// leader cannot tell the member which of its unapplied entries are committed.
    pub fn awaits_snapshot(&self) -> bool {
        let applied = self.log.applied_index();
        *self.offered_at.lock() == Some(applied)
    }

    /// Writes a checkpoint of a state that is not older than this call; durable when this returns.
    ///
    /// # Errors
    /// The write failed, which leaves the previous checkpoint in place, or the group has stopped.
    pub async fn checkpoint(&self) -> Result<Covered, GroupError> {
        let wanted = self.checkpoints.begun() + 1;
        let mut done = self.raft.data_metrics();
        while self.checkpoints.written() < wanted {
            // openraft makes one at a time, and ignores a trigger meanwhile.
            self.raft.trigger().snapshot().await.map_err(stopped)?;
            let _ = R::timeout(Duration::from_millis(20), done.changed()).await;
            let running = self.raft.metrics().borrow_watched().running_state.clone();
            running.map_err(stopped)?;
            if let Some(error) = self.checkpoints.unwritten(wanted) {
                return Err(GroupError::NoCheckpoint(error));
            }
        }
        // openraft learns of the checkpoint after it is written, and ignores a purge until then.
        let covered = self.covered();
        let applied = covered.applied;
        let recorded = async move {
            loop {
                let is_known = done.borrow_watched().snapshot >= applied;
                if is_known || done.changed().await.is_err() {
                    return;
                }
            }
        };
        let _ = R::timeout(Duration::from_secs(5), recorded).await;
        Ok(covered)
    }

    /// Purges the log that the last checkpoint covers, except for the last
    /// [`GroupConfig::log_keep_bytes`] and the entries that an outgoing snapshot needs. openraft
    /// retains entries that live members have yet to receive. Returns the purge point.
    ///
    /// # Errors
    /// The group has stopped.
    pub async fn purge(&self) -> Result<Option<LogId>, GroupError> {
        self.purge_keeping(u64::MAX).await
    }

    /// Like [`RaftGroup::purge`], but keeps at most the last `keep_bytes` of the journal.
    ///
    /// # Errors
    /// The group has stopped.
    pub async fn purge_keeping(&self, keep_bytes: u64) -> Result<Option<LogId>, GroupError> {
        let Some(applied) = self.covered().applied else {
            return Ok(None);
        };
        let lowest = self.checkpoints.sending.lowest();
        let keep_bytes = keep_bytes.min(self.config.log_keep_bytes);
        let keep = last_bytes(self.store.journal(), keep_bytes);
        let point = self.log.with_index(|index| {
            let limit = lowest.map_or(applied.index, |lowest| lowest.min(applied.index));
            index.purge_point(keep, index.id_of(limit).unwrap_or(applied))
        });
        if let Some(point) = point {
            let trigger = self.raft.trigger();
            trigger.purge_log(point.index).await.map_err(stopped)?;
        }
        Ok(point)
    }

    /// A member's lag in entries. Known only on the leader, after the member has replied.
    pub fn lag(&self, member: MemberId) -> Option<u64> {
        let metrics = self.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let matched = metrics.replication.as_ref()?.get(&member)?.as_ref()?;
        let last = metrics.last_log.map_or(0, |id| id.index);
        Some(last.saturating_sub(matched.index))
    }

    /// Whether this leader knows a member to be nearly caught up. A transfer to any other member
    /// leaves the group leaderless for a while, because a target that lacks committed entries
    /// starts no election. A paused member never qualifies.
    pub fn is_near(&self, member: MemberId) -> bool {
        !self.pauses.has(member) && self.lag(member).is_some_and(|lag| lag < NEAR_ENTRIES)
    }

    /// The highest commit index known to this member. It may be beyond the local log.
    pub fn known_committed(&self) -> u64 {
        let metrics = self.raft.data_metrics();
        let committed = metrics.borrow_watched().cluster_committed;
        committed.map_or(0, |id| id.index)
    }

    /// Stops the group. Proposals that are not applied are answered with [`ProposeError::Stopped`].
    pub async fn shutdown(&self) {
        self.log.fetched().close();
        self.close_backlog();
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(
                group = self.config.group.0,
                %error,
                "a Raft group did not shut down cleanly; the next start recovers it from the \
                 journal. Look for an earlier storage error"
            );
        }
    }

    /// The group's log store.
    pub fn store(&self) -> &Arc<LogStore> {
        &self.store
    }
}

impl<R: AsyncRuntime, M: ReplicatedState> Drop for RaftGroup<R, M> {
    fn drop(&mut self) {
        self.log.fetched().close();
        self.close_backlog();
    }
}
