//! The debug assertions at the end of a switch, while all of its sessions are still locked.

use leveret_queue::EntryBuf;
use leveret_queue::entry::{EntryReader, Op};

use super::split::queues_of_batch;
use crate::protocol::{BatchContent, ToLeader};
use crate::session::GroupSession;
use crate::session::state::{SessionState, UncommittedBatch};

/// The totals of several sessions. A switch only moves these between them.
#[derive(Debug, Default)]
pub(super) struct Holdings {
    consumers: usize,
    requests: usize,
    /// Uncommitted publishes, counted once for each of their queues.
    publishes: usize,
    /// The messages that consumers claim in a reattach.
    unacked: usize,
}

fn count_publishes(batch: &UncommittedBatch) -> usize {
    // A switch withdraws the step of a transaction, with its publishes and its request.
    let BatchContent::Publishes(entry) = &batch.content else {
        return 0;
    };
    EntryReader::new(&EntryBuf::shared(entry.clone())).map_or(0, |reader| {
        let ops = reader.ops().map_while(Result::ok);
        let enqueues = ops.filter(|op| op.op == Op::Enqueue);
        enqueues.map(|op| op.slots().count()).sum()
    })
}

impl Holdings {
    pub(super) fn of<'a>(sessions: impl Iterator<Item = &'a SessionState>) -> Holdings {
        let mut totals = Holdings::default();
        for inner in sessions {
            let requests = inner.requests.values();
            totals.requests += (requests
                .filter(|pending| !matches!(pending.msg, ToLeader::Outcome { .. })))
            .count();
            totals.publishes += inner.uncommitted.iter().map(count_publishes).sum::<usize>();
            for consumer in inner.consumers.iter().flatten() {
                totals.consumers += 1;
                totals.unacked += consumer
                    .held
                    .iter()
                    .filter(|(_, held)| held.number.is_some())
                    .count();
            }
        }
        totals
    }

    pub(super) fn assert_kept(&self, after: &Holdings) {
        debug_assert_eq!(
            self.consumers, after.consumers,
            "a switch changes the number of consumers"
        );
        debug_assert_eq!(
            self.requests, after.requests,
            "a switch changes the number of pending requests"
        );
        debug_assert_eq!(
            self.publishes, after.publishes,
            "a switch changes the number of uncommitted publishes"
        );
        // The consumers of a split transaction hold its messages again.
        debug_assert!(
            self.unacked <= after.unacked,
            "consumers hold {} unacked messages before a switch, and {} after it",
            self.unacked,
            after.unacked
        );
    }
}

impl GroupSession {
    /// Asserts that nothing but the batches up to `cut` names a queue of another group, and that
    /// the sessions of a moved queue's earlier groups can find its consumers.
    pub(super) fn assert_only_own_queues(&self, inner: &SessionState, cut: u64) {
        let table = self.forwarding.table.read();
        let own = self.group;
        let assert_own = |queue, holder: std::fmt::Arguments<'_>| {
            let group = *table.queues.get(&queue).unwrap_or(&own);
            debug_assert!(
                group == own,
                "{holder} stays in group {own}, but its queue {queue} is in group {group}"
            );
        };
        for batch in inner.uncommitted.iter().filter(|batch| batch.number > cut) {
            for queue in queues_of_batch(batch) {
                assert_own(
                    queue,
                    format_args!("batch {}, above the cut {cut},", batch.number),
                );
            }
        }
        for (id, pending) in &inner.requests {
            if let Some(queue) = inner.queue_of_request(&pending.msg) {
                assert_own(queue, format_args!("request {id}"));
            }
        }
        for consumer in inner.consumers.iter().flatten() {
            let key = consumer.key;
            let queue = consumer.queue;
            assert_own(queue, format_args!("consumer {key}"));
            debug_assert!(
                !table.queues.contains_key(&queue)
                    || table.consumers.get(&key) == Some(&(queue, own)),
                "consumer {key} of the moved queue {queue} is in group {own}, but is registered as {:?}",
                table.consumers.get(&key)
            );
        }
    }
}
