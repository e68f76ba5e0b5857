//! Compares each queue's count of overhead with the messages that the ledger has for it.

use leveret_queue::{Message, OverheadCount, Seq};
use leveret_stream_codec::StoredChunk;

use super::{CopyId, Ledger, Machine, MessageCopy, State};
use crate::checks::{Check, raft};
use crate::world::NodeIndex;

/// The overhead of a message, as the manual defines it.
pub(super) fn overhead_of(message: &Message) -> u64 {
    let Some((chunk, index)) = message.chunk_of_view() else {
        let (exchange, routing_key, properties, _) = message.content();
        return (exchange.len() + routing_key.len() + properties.len() + 64) as u64;
    };
    // The records of a chunk have equal parts of it.
    let (_, _, descriptor, data) = chunk.content();
    let records = StoredChunk::parse(descriptor, data)
        .expect("a chunk")
        .records;
    (overhead_of(chunk) + u64::from(records - 1 - index)) / u64::from(records)
}

impl Machine {
    /// The overhead of the applied messages that count.
    pub(super) fn overhead_bytes(&self, copies: &[MessageCopy]) -> u64 {
        let Some(from) = self.overhead_from else {
            return 0;
        };
        let live = self.live.range(from..).map(|(_, entry)| entry);
        live.filter(|(id, state)| *state != State::Admitted && copies[*id].stored_ms.is_some())
            .map(|(id, _)| copies[*id].overhead_bytes)
            .sum()
    }
}

impl Ledger {
    /// Judges the count of a machine that has just taken a queue over, or applied an entry.
    pub(super) fn check_overhead(
        &mut self,
        node: NodeIndex,
        queue: u64,
        count: Option<OverheadCount>,
    ) {
        let (Some(&lifetime), Some(machine)) =
            (self.ids.get(&queue), self.machines.get_mut(&(node, queue)))
        else {
            return;
        };
        let lifetime = &mut self.lifetimes[lifetime];
        // The numbers of a lone copy can name other messages than they do in the cluster.
        lifetime.has_uncertain_size |= raft::is_lone_copy(node);
        machine.overhead_from = count.map(|count| count.from);
        if let Some(count) = count.filter(|_| !lifetime.has_uncertain_size) {
            let expected = machine.overhead_bytes(&self.copies);
            if count.bytes != expected && self.repaired.contains(&node) {
                // A repair that gives up an entry loses the sizes of its messages with them.
                let is_lost = |(seq, id): (&Seq, &CopyId)| {
                    let copy = &self.copies[*id];
                    let was_held = copy.stored_ms.is_some() && copy.left_ms.is_none();
                    was_held && !machine.live.contains_key(seq)
                };
                // The later removal of a lost message still subtracts its size.
                let has_gap = count.bytes < expected || lifetime.copies.iter().any(is_lost);
                lifetime.has_uncertain_size = has_gap;
                if has_gap {
                    return;
                }
            }
            Check::StoredSize.enforce(count.bytes == expected, || {
                format!(
                    "{:?} on n{node} has {count:?} instead of {expected}",
                    lifetime.stage
                )
            });
        }
    }
}
