//! Checkpoints, compacts and closes the store, on a standalone node and in a cluster.

use std::sync::{Arc, OnceLock};

use leveret_cluster::log::compactor::Compactable;
use leveret_cluster::reclaim::{self, RELOCATE_BYTES_MAX, Reclaim};

use crate::queues::local::Pages;
use crate::replicas::checkpoints::Checkpoints;
use crate::replicas::failure_detector::FailureDetector;
use crate::replicas::groups::Groups;
use crate::{Base, MetadataLog, Queues};

struct Member {
    groups: Arc<Groups>,
    checkpoints: Arc<Checkpoints>,
    detector: Arc<FailureDetector>,
}

/// The operations on the whole store, which span the metadata and all queue groups.
pub struct Storage {
    pub(super) base: Arc<Base>,
    pub(super) queues: Arc<Queues>,
    metadata: Arc<MetadataLog>,
    /// Unset on a standalone node.
    member: OnceLock<Member>,
}

impl Storage {
    pub(crate) fn new(
        base: Arc<Base>,
        queues: Arc<Queues>,
        metadata: Arc<MetadataLog>,
    ) -> Arc<Storage> {
        Arc::new(Storage {
            member: Default::default(),
            base,
            queues,
            metadata,
        })
    }

    pub(crate) fn join(
        &self,
        groups: &Arc<Groups>,
        checkpoints: &Arc<Checkpoints>,
        detector: &Arc<FailureDetector>,
    ) {
        self.member.get_or_init(|| Member {
            groups: Arc::clone(groups),
            checkpoints: Arc::clone(checkpoints),
            detector: Arc::clone(detector),
        });
    }

    pub(super) fn is_replicated(&self) -> bool {
        self.member.get().is_some()
    }

    /// Whether no member of the cluster is unreachable.
    pub(super) fn are_all_connected(&self) -> bool {
        self.member
            .get()
            .is_none_or(|m| m.detector.are_all_connected())
    }

    /// Runs one checkpoint round. A member keeps up to `log_keep_bytes` for followers that are
    /// behind.
    pub(super) fn run_round(
        &self,
        relocate_bytes_max: u64,
        log_keep_bytes: u64,
    ) -> Result<(), Box<dyn std::error::Error>> {
        if let Some(Member { checkpoints, .. }) = self.member.get() {
            let removed = checkpoints.reclaim_keeping(relocate_bytes_max, log_keep_bytes)?;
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
    /// Returns the I/O error that ended the round.
    pub fn checkpoint(&self) -> Result<reclaim::Round, reclaim::ReclaimError> {
        self.reclaim(RELOCATE_BYTES_MAX)
    }

    /// Like [`Self::checkpoint`], but relocates at most about `relocate_bytes_max` bytes of
    /// messages.
    fn reclaim(&self, relocate_bytes_max: u64) -> Result<reclaim::Round, reclaim::ReclaimError> {
        let mut groups: Vec<&dyn Reclaim> = vec![&*self.metadata];
        groups.extend(self.queues.groups().iter().map(|g| &**g as &dyn Reclaim));
        let compactor = self.base.bodies.compactor();
        reclaim::round_with(&self.base.store, &groups, compactor, relocate_bytes_max)
    }

    /// Closes the store and, in a cluster, records the clean shutdown: logs that are written
    /// without fsync are then known to be complete, even after a reboot of the host. Blocks.
    pub fn close_store(&self) {
        self.base.audit.wait_written();
        self.base.store.close();
        let journal = self.base.store.journal();
        if let Some(member) = self.member.get()
            && journal.durable() >= journal.end()
        {
            member.groups.generations().mark_clean_shutdown();
        }
    }

    /// Closes the store cleanly. A standalone node first writes a checkpoint, so that the next
    /// start knows which messages were delivered. Blocks.
    pub fn checkpoint_and_close_store(&self) {
        if !self.is_replicated()
            && let Err(error) = self.checkpoint()
        {
            tracing::warn!(
                %error,
                "cannot write a checkpoint at shutdown; no message is lost, but the next start \
                 is slower and marks messages as redelivered. Check the disk"
            );
            // Without the clean mark, the next start treats every message as possibly delivered.
            self.base.store().journal().close_unmarked();
        }
        self.close_store();
    }

    /// An estimate of the bytes of all journaled messages, counted once for each queue.
    pub(super) fn backlog_bytes(&self) -> u64 {
        let replicated = self
            .member
            .get()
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
