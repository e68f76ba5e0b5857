//! Deprecated method names, kept so that programs written against earlier releases compile.

use std::collections::BTreeSet;
use std::sync::Arc;

use leveret_cluster::Notify;
use leveret_queue::{ConsumerSlot, EntryBuilder, QueueId, Replica, SettleRange};

use crate::digests::{CheckId, ReplicaDigest};
use crate::leader::{LeaderInit, ReplicatedGroup};
use crate::message::ToLeader;
use crate::proposals::Proposals;
use crate::session::{Leader, Refused, Session};

impl ReplicatedGroup {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `leader_term`")]
    pub fn leads(&self) -> u64 {
        self.leader_term()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `no_proposals_in_flight`")]
    pub fn is_quiet(&self) -> bool {
        self.no_proposals_in_flight()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `become_leader`")]
    pub fn lead(&self, beginning: LeaderInit, reachable: impl FnOnce() -> BTreeSet<u64>) -> Leader {
        self.become_leader(beginning, reachable)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `should_delete`")]
    pub fn is_to_go(&self, id: QueueId) -> bool {
        self.should_delete(id)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `retry_delete`")]
    pub fn leave_again(&self, id: QueueId) {
        self.retry_delete(id)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `delete_finished`")]
    pub fn left(&self, id: QueueId, now_ms: u64) -> bool {
        self.delete_finished(id, now_ms)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `stop_awaiting`")]
    pub fn not_awaited(&self, node: u64, now_ms: u64) {
        self.stop_awaiting(node, now_ms)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `recreate`")]
    pub fn begin_anew(&self, generation: u32) {
        self.recreate(generation)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `set_generation`")]
    pub fn in_generation(&self, generation: u32) {
        self.set_generation(generation)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `pin_replica`")]
    pub fn lend(&self) -> Arc<Replica> {
        self.pin_replica()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `digest_at`")]
    pub fn noted(&self, id: CheckId) -> Option<ReplicaDigest> {
        self.digest_at(id)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `retry_blocked_actions`")]
    pub fn retry(&self) {
        self.retry_blocked_actions()
    }
}

impl Session {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `set_leader`")]
    pub fn lead_by(&self, leader: Option<Leader>) {
        self.set_leader(leader)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `clear_leader_on`")]
    pub fn not_led_by(&self, node: u64) -> bool {
        self.clear_leader_on(node)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `last_leader`")]
    pub fn followed(&self) -> Option<Leader> {
        self.last_leader()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `resume_sending`")]
    pub fn go_on(&self) {
        self.resume_sending()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `clients_disconnected`")]
    pub fn clients_left(&self) {
        self.clients_disconnected()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `submit_for_client`")]
    pub fn submit_as(
        &self,
        entry: Option<EntryBuilder>,
        settles: &[SettleRange],
        notify: Option<Arc<dyn Notify>>,
        refused: Option<&Refused>,
        is_awaited: bool,
    ) -> u64 {
        self.submit_for_client(entry, settles, notify, refused, is_awaited)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `stop_deliveries`")]
    pub fn silence(&self, slot: ConsumerSlot) {
        self.stop_deliveries(slot)
    }
}

impl Proposals {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `set_leader`")]
    pub fn lead_by(&self, leader: Option<Leader>) {
        self.set_leader(leader)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `clear_leader_on`")]
    pub fn not_led_by(&self, node: u64) {
        self.clear_leader_on(node)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `last_leader`")]
    pub fn followed(&self) -> Option<Leader> {
        self.last_leader()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `snapshot_installed`")]
    pub fn replaced(&self, index: u64, last: u64) {
        self.snapshot_installed(index, last)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `is_propagated`")]
    pub fn is_everywhere(&self, index: u64) -> bool {
        self.is_propagated(index)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `await_propagation`")]
    pub fn await_everywhere(&self, index: u64, on_done: impl FnOnce() + Send + 'static) {
        self.await_propagation(index, on_done)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `peer_applied`")]
    pub fn other_applied(&self, node: u64, index: u64) {
        self.peer_applied(node, index)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `remove_peer`")]
    pub fn other_gone(&self, node: u64) {
        self.remove_peer(node)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `retain_peers`")]
    pub fn only_others(&self, keep: impl Fn(u64) -> bool) {
        self.retain_peers(keep)
    }
}

impl ToLeader {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `set_request_id`")]
    pub fn ask_as(&mut self, number: u64) {
        self.set_request_id(number)
    }
}
