//! Delivery counts, dead-letter marks and retry times in a backup and a restore.

use super::retry::logged;
use super::{Queue, marked};
use crate::Seq;
use crate::delay::RETRY_TIME;

impl Queue {
    /// The values for a backup that the messages do not carry themselves, in the form of the log.
    pub fn returns_to_capture(&self) -> Vec<(Seq, u32)> {
        let mut returns = Vec::from_iter(self.returns.iter().map(|(seq, count)| (*seq, *count)));
        returns.extend(self.unlogged_marks());
        if self.settings.delivery_limit.is_some() {
            let clients = self
                .consumers
                .iter()
                .filter(|(_, consumer)| !consumer.spec.link.is_mover());
            let held = clients.flat_map(|(_, consumer)| consumer.held());
            returns.extend(held.map(|hot| (hot.seq, self.returns_if_lost(hot))));
        }
        if let Some(parked) = self
            .parked
            .as_ref()
            .filter(|_| !self.settings.is_delay_queue())
        {
            let times = parked
                .hot()
                .filter_map(|hot| Some((hot.seq, parked.due_ms(hot.seq)?)));
            let times = times.chain(parked.restored.iter().copied());
            returns.extend(times.map(|(seq, due_ms)| logged(seq, due_ms)));
        }
        returns
    }

    /// Takes over the logged values of messages that have just been enqueued, in their order.
    pub fn append_returns(&mut self, returns: &[(Seq, u32)]) {
        let (mut marks, mut retries) = (Vec::new(), Vec::new());
        for &(key, value) in returns {
            if key >= RETRY_TIME {
                retries.push((key - RETRY_TIME, u64::from(value) * 1000));
                continue;
            }
            marks.extend(marked(value).map(|_| (key, value)));
            if let Some(hot) = self.ready.tracked_mut(key) {
                hot.returns = value;
            } else {
                self.returns.insert(key, value);
            }
        }
        self.append_marks(&marks);
        if !retries.is_empty() {
            let parked = self.parked.get_or_insert_default();
            parked.restored.splice(..0, retries.into_iter().rev());
        }
    }
}
