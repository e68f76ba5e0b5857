//! Which groups this node leads, and its leader leases.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use leveret_bytes::GroupId;
use leveret_cluster::METADATA_GROUP;
use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::types::{LastingTerm, Payload};
use leveret_cluster::timeouts::LEADER_LEASE;
use leveret_host::Age;
use leveret_replication::proposals::entry_head;
use leveret_replication::session::Leader;
use leveret_storage::Histogram;

use crate::replicas::groups::{Groups, HostedGroup};

impl Groups {
    /// This node as leader of the metadata group; `None` if it does not lead it.
    pub(crate) fn metadata_leader(&self) -> Option<Leader> {
        let term = self.leads_metadata.load(Ordering::Acquire);
        (term > 0).then_some(Leader {
            node: self.id(),
            term: LastingTerm(term),
            era: 0,
        })
    }

    /// Sets the term in which this node leads the metadata group, or 0. Returns the previous one.
    pub(crate) fn swap_metadata_term(&self, term: LastingTerm) -> LastingTerm {
        LastingTerm(self.leads_metadata.swap(term.0, Ordering::AcqRel))
    }

    /// This node as leader of `group`; `None` if it does not lead it.
    pub(crate) fn own_leader(&self, group: GroupId) -> Option<Leader> {
        match self.hosted(group) {
            Some(hosted) => hosted.group.leader(),
            None if group == METADATA_GROUP => self.metadata_leader(),
            None => None,
        }
    }

    /// Whether this node's leader lease for the group is valid. No other node then delivers the
    /// same messages. A read needs more, because followers whose connections are refused elect
    /// another leader at once.
    pub(crate) fn has_leader_lease(&self, hosted: &HostedGroup) -> bool {
        let now_ms = self.started.age().as_millis() as u64;
        if now_ms < hosted.lease_until_ms.load(Ordering::Relaxed) {
            return true;
        }
        let age = hosted.raft.get().and_then(|raft| raft.quorum_age());
        let Some(left) = age.and_then(|age| LEADER_LEASE.checked_sub(age)) else {
            return false;
        };
        let until_ms = now_ms + left.as_millis() as u64;
        hosted.lease_until_ms.store(until_ms, Ordering::Relaxed);
        now_ms < until_ms
    }

    /// Appends a node's command to the metadata log, if this node leads it in `term`.
    pub(crate) fn propose_metadata(&self, term: LastingTerm, payload: Bytes) {
        let led = self.leads_metadata.load(Ordering::Acquire);
        let (Some(raft), Some(payload)) = (self.metadata.get(), Payload::new(payload)) else {
            return;
        };
        if led != term.0 || entry_head(payload.encoded()).is_none() {
            return;
        }
        // A session resends unapplied commands to the next leader, or when this leader announces
        // itself again. It does so after Raft refused a command for lack of a majority.
        let refused = Arc::clone(&self.refused);
        let on_done = move |result: Result<_, _>| {
            if result.is_err() {
                refused.store(true, Ordering::Release);
            }
        };
        if raft
            .propose(
                leveret_cluster::raft::types::raft_term(term),
                payload,
                on_done,
            )
            .is_err()
        {
            self.refused.store(true, Ordering::Release);
        }
    }

    /// Whether Raft has refused a metadata command since the last call.
    pub(crate) fn take_refusal(&self) -> bool {
        self.refused.swap(false, Ordering::AcqRel)
    }

    /// The number of groups that this node leads.
    pub(crate) fn leaderships(&self) -> usize {
        let leads = |role| matches!(role, Role::Leading { .. } | Role::Elected { .. });
        self.rafts().filter(|raft| leads(raft.role())).count()
    }

    /// Whether this node knows a leader for every group.
    pub(crate) fn knows_all_leaders(&self) -> bool {
        let led = |m: &HostedGroup| m.session.leader().is_some();
        self.proposals.leader().is_some() && self.groups.iter().all(led)
    }

    /// The number of queue group leader changes that this process observed, and a histogram of the
    /// leaderless periods in milliseconds.
    pub fn leader_changes(&self) -> (u64, Histogram) {
        let mut sum = (0, Histogram::default());
        for (count, pauses) in self.all_groups().map(|m| m.changes.read()) {
            sum.0 += count;
            sum.1.add(&pauses);
        }
        sum
    }
}
