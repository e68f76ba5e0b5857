//! Checkpoints, compacts and closes the store, on a standalone node and in a cluster.

use std::io;
use std::sync::Arc;

use leveret_bytes::Location;
use leveret_cluster::log::compactor::Compactable;
use leveret_cluster::log::reclaim::{self, RELOCATE_BYTES_MAX, Reclaim};
use leveret_storage::checkpoint::CheckpointError;

use crate::queues::local::Pages;
use crate::replicas::mode::{ClusterParts, Mode};
use crate::{Base, MetadataLog, Queues};

/// The operations on the whole store, which span the metadata and all queue groups.
pub struct Storage {
    pub(super) base: Arc<Base>,
    pub(super) queues: Arc<Queues>,
    metadata: Arc<MetadataLog>,
    mode: Arc<Mode>,
}

impl Storage {
    pub(crate) fn new(
        base: Arc<Base>,
        mode: Arc<Mode>,
        queues: Arc<Queues>,
        metadata: Arc<MetadataLog>,
    ) -> Arc<Storage> {
        Arc::new(Storage {
            mode,
            base,
            queues,
            metadata,
        })
    }

    /// Whether no member of the cluster is unreachable.
    pub(super) fn are_all_connected(&self) -> bool {
        self.mode
            .is_standalone_or(|m| m.detector.are_all_connected())
    }

    /// Where a member's next start begins to replay the journal.
    pub(super) fn replay_start(&self) -> Option<Location> {
        let rafts = self.mode.member()?.groups.rafts();
        rafts.map(|raft| raft.covered().replay_from).min()
    }

    /// Runs one checkpoint round. A member keeps up to `log_keep_bytes` for followers that are
    /// behind.
    pub(super) fn run_round(
        &self,
        relocate_bytes_max: u64,
        log_keep_bytes: u64,
    ) -> Result<(), Box<dyn std::error::Error>> {
        if let Some(ClusterParts { checkpoints, .. }) = self.mode.member() {
            let removed = checkpoints.reclaim(relocate_bytes_max, log_keep_bytes)?;
            tracing::debug!(removed, "checkpoint");
        } else {
            let round = self.reclaim(relocate_bytes_max)?;
            tracing::debug!(?round, "checkpoint");
        }
        Ok(())
    }

    /// Removes empty pager segments and compacts part of the sparse ones. A queue without consumers
    /// can keep one message in every segment.
    pub fn trim_pager(&self) {
        self.base.bodies.trim_pager();
        let pages: Vec<Pages<'_>> = self
            .queues
            .groups()
            .iter()
            .map(|group| Pages(group))
            .collect();
        let groups: Vec<_> = pages.iter().map(|p| p as &dyn Compactable).collect();
        if let Err(error) = self.base.bodies.compact_pager(&groups) {
            // A queue that needs an unreadable page reports it.
            tracing::debug!(%error, "the pager was not compacted");
        }
    }

    /// Checkpoints the metadata and every local group, and removes the segments that are not
    /// needed.
    ///
    /// # Errors
    /// Returns the I/O error that ended the round. Fails on a cluster member, whose checkpoints
    /// are those of its Raft groups.
    pub fn checkpoint(&self) -> Result<reclaim::ReclaimReport, reclaim::ReclaimError> {
        self.reclaim(RELOCATE_BYTES_MAX)
    }

    /// Runs a step of making the backlogs of newly durable queues survive a restart. Returns whether
    /// the next step is due at once. After a failure, the next poll tries again.
    pub(super) fn save_backlogs(&self) -> bool {
        let (copied, has_more) = self.queues.journal_backlogs();
        if !copied.is_empty() && self.reclaim(0).is_ok() {
            leveret_host::reached("a standalone node saves the backlog of a newly durable queue");
            self.queues.remove_backlogs(&copied);
        }
        has_more
    }

    /// Stores the offsets to which streams have jumped after a crash. Another crash would otherwise
    /// forget the jump, and a clock that was set back would then give lower offsets.
    pub(crate) fn save_stream_offsets(&self) {
        let is_stream = |kind| kind == leveret_topology::QueueType::Stream;
        let has_streams = self.base.topology().queues().any(|it| is_stream(it.kind));
        if has_streams && let Err(error) = self.reclaim(0) {
            tracing::warn!(
                %error,
                "cannot store the next offsets of the streams; if the node crashes again before a \
                 checkpoint, new messages may get offsets that were used before. Check the free \
                 disk space"
            );
        }
    }

    /// Like [`Self::checkpoint`], but relocates at most about `relocate_bytes_max` bytes of
    /// messages.
    fn reclaim(
        &self,
        relocate_bytes_max: u64,
    ) -> Result<reclaim::ReclaimReport, reclaim::ReclaimError> {
        if !self.mode.is_standalone() {
            let refused = CheckpointError::Io {
                action: "write a standalone checkpoint to",
                path: self.base.config.node.data_dir.clone(),
                source: io::Error::other("it belongs to a cluster member"),
            };
            return Err(refused.into());
        }
        let mut groups: Vec<&dyn Reclaim> = vec![&*self.metadata];
        groups.extend(self.queues.groups().iter().map(|g| &**g as &dyn Reclaim));
        let compactor = self.base.bodies.compactor();
        reclaim::round(&self.base.store, &groups, compactor, relocate_bytes_max)
    }

    /// Closes the store and, in a cluster, records the clean shutdown: logs that are written
    /// without fsync are then known to be complete, even after a reboot of the host. Blocks.
    pub fn close_store(&self) {
        self.base.audit.wait_written();
        self.base.store.close();
        let journal = self.base.store.journal();
        if let Some(member) = self.mode.member()
            && journal.durable() >= journal.end()
        {
            member.groups.generations().mark_clean_shutdown();
        }
    }

    /// Closes the store cleanly. A standalone node first writes a checkpoint, so that the next
    /// start knows which messages were delivered. Blocks.
    pub fn checkpoint_and_close_store(&self) {
        if !self.mode.is_standalone() {
            return self.close_store();
        }
        while self.queues.journal_backlogs().1 {}
        if let Err(error) = self.checkpoint() {
            tracing::warn!(
                %error,
                "cannot write a checkpoint at shutdown; no message is lost, but the next start \
                 is slower and marks messages as redelivered. Check the disk"
            );
            // Without the clean mark, the next start treats every message as possibly delivered.
            self.base.store().journal().close_unmarked();
        } else if let Err(error) = super::transient::save(&self.base, &self.queues) {
            tracing::info!(
                %error,
                "the transient messages are not saved; they are lost even if this node grows \
                 into a cluster at its next start"
            );
        }
        self.close_store();
    }

    /// An estimate of the bytes of all journaled messages, counted once for each queue.
    pub(super) fn backlog_bytes(&self) -> u64 {
        let replicated = self
            .mode
            .member()
            .into_iter()
            .flat_map(|m| m.groups.all_groups());
        let replicated = replicated.map(|member| member.group.journaled_bytes());
        let local = self
            .queues
            .groups()
            .iter()
            .map(|group| group.journaled_bytes());
        local.chain(replicated).sum()
    }
}
