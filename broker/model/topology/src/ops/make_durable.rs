//! Makes non-durable queues and exchanges durable. Needs cluster version 10.

use std::sync::Arc;

use leveret_bytes::{GroupId, QueueId};

use crate::model::{ExchangeInfo, QueueInfo};
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::state::{Topology, VHost};

impl Topology {
    /// The outcome names the queue, unless it has been deleted.
    pub(super) fn apply_make_queue_durable(
        &mut self,
        index: u64,
        id: QueueId,
        base: GroupId,
    ) -> Outcome {
        let mut outcome = Outcome::default();
        let queue = self.queue_by_id(id).cloned();
        outcome.queue.clone_from(&queue);
        let Some(queue) = queue.filter(|queue| !queue.durable && !queue.is_exclusive()) else {
            return outcome;
        };
        if !self.nodes.is_empty() {
            self.request_durable_group(index, &queue, base);
            outcome.changed = true;
        } else if let Some(vhost) = self.vhosts.get_mut(&queue.vhost) {
            let after = vhost.as_durable(&queue);
            vhost.replace_queue(queue, after, &mut outcome);
        }
        outcome
    }

    /// The outcome names the exchange, unless it has been deleted.
    pub(super) fn apply_make_exchange_durable(
        &mut self,
        vhost: &str,
        name: &str,
    ) -> Result<Outcome, Refusal> {
        let mut outcome = Outcome::default();
        let Some(entry) = self.expect_vhost_mut(vhost)?.exchanges.get_mut(name) else {
            return Ok(outcome);
        };
        if !entry.info.durable {
            entry.info = Arc::new(ExchangeInfo {
                durable: true,
                ..ExchangeInfo::clone(&entry.info)
            });
            outcome.exchanges_changed.push(Arc::clone(&entry.info));
            outcome.changed = true;
        }
        outcome.exchange = Some(Arc::clone(&entry.info));
        Ok(outcome)
    }
}

impl VHost {
    /// The record of `queue` as a durable queue, to which further keys of policies may apply.
    pub(crate) fn as_durable(&mut self, queue: &QueueInfo) -> QueueInfo {
        let mut after = self.with_policies(&QueueInfo {
            durable: true,
            ..queue.clone()
        });
        after.keep_priority(self.kept_priority(queue));
        after
    }
}
