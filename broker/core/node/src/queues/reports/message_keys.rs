//! The message keys of queues, which only their leaders know.

use std::collections::BTreeMap;

use leveret_bytes::{NodeId, QueueId};
use leveret_queue::dispatch::{KeySummary, KeyView};
use leveret_queue::{ConsumerSlot, QueueRef};
use leveret_stats::KeyTotals;
use leveret_topology::QueueInfo;
use serde::{Deserialize, Serialize};

use super::peers::{NotableKeys, ProblemKeys};
use crate::QueueReports;
use crate::queues::GroupHandle;

/// Failing keys are looked for among this many of a queue's longest blocked keys.
const EXAMINED_MAX: usize = 1000;
/// Restarts of consumers explain fewer requeues than this.
const REQUEUES_MIN: u32 = 3;

/// The node of a consumer, which is `None` for a local queue, and its [`ConsumerSlot::key`] there.
pub(crate) type Holder = (Option<NodeId>, u64);

/// One key, with the field names of the HTTP API.
#[derive(Serialize, Deserialize)]
pub struct KeyRow {
    /// The key as escaped text. `None` stands for the messages without a key.
    pub key: Option<String>,
    /// The messages that wait for delivery.
    pub messages_ready: u64,
    /// The requeues since the key's last settle.
    pub requeues: u32,
    /// The time since the first delivery after the key's last settle.
    pub held_ms: Option<u64>,
    messages_unsettled: u32,
    messages_delayed: u32,
    blocked: bool,
    rate_limited: bool,
    pub(crate) holders: Vec<Holder>,
}

/// The notable keys of one queue.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct KeyListing {
    pub totals: KeyTotals,
    pub largest: Vec<KeyRow>,
    pub blocked: Vec<KeyRow>,
}

/// The problems of one queue's keys.
#[derive(Serialize, Deserialize)]
pub struct KeyProblems {
    /// The queue's totals.
    pub totals: KeyTotals,
    /// The number of keys that a failing message blocks, up to 1,000, and the longest blocked one.
    pub failing: Option<(u64, KeyRow)>,
}

fn totals(summary: &KeySummary) -> KeyTotals {
    let mut totals = KeyTotals::default();
    (totals.keys, totals.blocked_keys) = (summary.keys, summary.blocked_keys);
    (totals.messages_unindexed, totals.index_full) = (summary.unindexed, summary.is_index_full);
    totals
}

/// Escapes backslashes, invalid UTF-8, and characters that control a terminal or reorder text.
/// Different keys give different texts.
fn key_text(key: &[u8]) -> String {
    let mut text = String::new();
    for chunk in key.utf8_chunks() {
        for c in chunk.valid().chars() {
            let is_special = matches!(c, '\\' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
            if is_special || c.is_control() {
                text += &c.to_string().as_bytes().escape_ascii().to_string()
            } else {
                text.push(c)
            }
        }
        text += &chunk.invalid().escape_ascii().to_string();
    }
    text
}

fn row(group: GroupHandle<'_>, queue: QueueId, view: &KeyView) -> KeyRow {
    let locate = |&(slot, handle): &(ConsumerSlot, u64)| match group {
        GroupHandle::Local(..) => Some((None, slot.key())),
        GroupHandle::Replicated(group) => {
            let (node, slot) = group.replica().locate_consumer(queue, slot, handle)?;
            Some((Some(node), slot.key()))
        }
    };
    KeyRow {
        key: (!view.key.is_empty()).then(|| key_text(&view.key)),
        messages_ready: view.ready,
        // The queue counts a delayed requeue only when the message is ready again.
        requeues: view.requeues.saturating_add(view.retrying),
        held_ms: view.held_for_ms,
        messages_unsettled: view.unsettled,
        messages_delayed: view.retrying,
        blocked: view.is_blocked,
        rate_limited: view.is_rate_limited,
        holders: view.holders.iter().filter_map(locate).collect(),
    }
}

impl QueueReports {
    /// The totals of each queue that this node serves and that has a `message-key`.
    pub fn key_totals(&self) -> BTreeMap<QueueId, KeyTotals> {
        let of_queue = |queue: QueueRef<'_>| Some((queue.id(), totals(&queue.key_summary()?)));
        let mut all = BTreeMap::new();
        for group in self.queues.group_handles() {
            group.with_machine(|machine| all.extend(machine.queues().filter_map(of_queue)));
        }
        all
    }

    fn queue_info(&self, id: QueueId) -> Option<std::sync::Arc<QueueInfo>> {
        let topology = self.base.topology();
        topology.queue_by_id(id).cloned()
    }

    pub(super) fn own_key_listing(&self, id: QueueId, limit: usize) -> Option<KeyListing> {
        let group = self.queues.group_handle(self.queue_info(id)?.group)?;
        let now_ms = self.base.now_ms();
        let report =
            group.with_machine(|machine| machine.queue(id)?.key_report(limit, now_ms))??;
        let rows = |views: &[KeyView]| views.iter().map(|view| row(group, id, view)).collect();
        Some(KeyListing {
            totals: totals(&report.summary),
            largest: rows(&report.largest),
            blocked: rows(&report.blocked),
        })
    }

    /// The `limit` largest and the `limit` longest blocked keys, or `None` if no leader answers.
    /// Blocks, so runtime threads must not call it.
    pub(crate) fn key_listing(&self, info: &QueueInfo, limit: usize) -> Option<KeyListing> {
        let queue = info.id;
        self.ask_leader(info, &NotableKeys { queue, limit })
    }

    fn failing_keys(&self, id: QueueId, held_ms: u64) -> Option<(u64, KeyRow)> {
        let queue = self.queue_info(id)?;
        // Without a limit, the other messages of a key pass a failing one.
        self.base.topology().dispatch(&queue).key_concurrency?;
        let blocked = self.own_key_listing(id, EXAMINED_MAX)?.blocked;
        let mut failing = blocked.into_iter().filter(|row| {
            let has_failed = row.requeues >= REQUEUES_MIN || row.messages_delayed > 0;
            row.key.is_some() && has_failed && row.held_ms >= Some(held_ms)
        });
        let longest = failing.next()?;
        Some((1 + failing.count() as u64, longest))
    }

    pub(super) fn own_key_problems(&self, held_ms: u64) -> BTreeMap<QueueId, KeyProblems> {
        let problems = |(id, totals): (QueueId, KeyTotals)| {
            let failing = self.failing_keys(id, held_ms);
            (totals.index_full || failing.is_some())
                .then_some((id, KeyProblems { totals, failing }))
        };
        self.key_totals().into_iter().filter_map(problems).collect()
    }

    /// The queues of the cluster that have a full index, or a key that a failing message has
    /// blocked for `held_ms`. Blocks, so runtime threads must not call it.
    pub fn key_problems(&self, held_ms: u64) -> BTreeMap<QueueId, KeyProblems> {
        self.ask_all(&ProblemKeys { held_ms }).concat()
    }
}
