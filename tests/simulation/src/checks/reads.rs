//! A `basic.get` is not answered with get-empty while a message waits, whichever node leads.

use super::ledger::MessageCopy;
use super::{Check, Checked, Checker, MessageId};
use crate::workload::rules::Rules;
use crate::workload::topology::Stage;

impl Checker<'_> {
    pub(super) fn check_empty_gets(&self) -> Checked {
        for (id, queue) in self.topology.queues.iter().enumerate() {
            let stage = Stage::Queue(id);
            let gets = self.history.empty_gets.iter();
            let gets = Vec::from_iter(gets.filter(|get| get.stage == stage));
            // These rules can keep a stored message from a get.
            let withholds = |rules: Rules| {
                rules.ttl_ms.is_some()
                    || rules.has_limit()
                    || rules.by_key.is_some()
                    || rules.rate.is_some()
            };
            if gets.is_empty() || queue.may_end() || queue.may(withholds) {
                continue;
            }
            for copy in self.ledger.copies.iter().filter(|copy| copy.stage == stage) {
                let (Some(message), Some(stored_ms)) = (copy.message, copy.stored_ms) else {
                    continue;
                };
                let record = &self.history.messages[message];
                if record.expiration_ms.is_some() || self.may_have_lost(record, id) {
                    continue;
                }
                let taken_ms = self.first_taken_ms(message, copy);
                let later = &gets[gets.partition_point(|get| get.until_ms <= stored_ms)..];
                let mut meanwhile = later.iter().take_while(|get| get.until_ms < taken_ms);
                let wrong = meanwhile.find(|get| stored_ms < get.from_ms);
                Check::GetFinds
                    .judge(wrong.is_none())
                    .map_err(|check| self.violation(check, id, &[message]).with(wrong))?;
            }
        }
        Ok(())
    }

    /// When any leader first delivered, reserved or removed the copy. It is 0 if the copy was never
    /// delivered, because only a delivery proves that it had stayed in its queue.
    fn first_taken_ms(&self, message: MessageId, copy: &MessageCopy) -> u64 {
        let removals = self.ledger.removals_of(message, copy.stage);
        let reservations = copy.reservations.iter();
        removals
            .map(|removal| removal.at_ms)
            .chain(reservations.map(|reservation| reservation.from_ms))
            .fold(copy.deliveries.first().copied().unwrap_or(0), u64::min)
    }
}
