//! Reads the message accounts of a group, and counts refused messages.

use leveret_bytes::QueueId;

use super::Machine;
use crate::EntryBuilder;
use crate::account::{Account, Reason};

impl Machine {
    /// Passes each queue's account to `visit`, and with `None` that of the deleted queues.
    pub fn visit_accounts(&self, visit: &mut dyn FnMut(Option<QueueId>, Account)) {
        visit(None, self.deleted_account());
        for queue in self.queues.values() {
            visit(Some(queue.id), queue.account());
        }
    }

    /// The first of these queues whose account does not balance. It takes constant time for each.
    pub fn find_unbalanced(
        &self,
        ids: impl IntoIterator<Item = QueueId>,
    ) -> Option<(QueueId, Account)> {
        let mut accounts = ids
            .into_iter()
            .filter_map(|id| Some((id, self.queues.get(&id)?.account())));
        accounts.find(|(_, account)| !account.is_balanced())
    }

    /// The sum of the accounts of the queues that this machine has deleted.
    pub fn deleted_account(&self) -> Account {
        self.deleted.account()
    }

    /// Counts the messages of an entry that the caller refuses instead of admitting it.
    pub fn count_refused(&mut self, entry: &EntryBuilder) {
        for slot in &entry.slots {
            self.count_refusals(slot.queue, Reason::Rejected, slot.enqueues.into());
        }
    }

    /// Counts messages that arrive for a queue and do not enter it.
    pub(super) fn count_refusals(&mut self, id: QueueId, reason: Reason, messages: u64) {
        let queue = self.queues.get_mut(&id);
        let tally = queue.map_or(&mut self.deleted, |queue| &mut queue.tally);
        tally.refuse(reason, messages);
    }
}
