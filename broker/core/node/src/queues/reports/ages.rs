//! The age of each queue's oldest message.

use std::ops::ControlFlow;
use std::time::Duration;

use leveret_bytes::QueueId;
use leveret_host::Age;
use leveret_queue::{Machine, Message, QueueRef, Seq};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use super::peers::OldestAges;
use crate::QueueReports;
use crate::queues::GroupHandle;
use crate::replicas::rpc::query::LIST_TIMEOUT;

/// The time that one query may spend on messages that are not in memory. The next one continues.
pub(super) const READ_TIME: Duration = Duration::from_millis(250);

/// The number and the time of each queue's oldest message, if that had to be read from the disk.
#[derive(Default)]
pub(super) struct OldestMessages(Mutex<FxHashMap<QueueId, (Seq, u64)>>);

impl QueueReports {
    /// The age in milliseconds of the oldest message of each queue that this node serves, or of
    /// `only` one. Blocks, so runtime threads must not call it.
    pub fn oldest_ages(&self, only: Option<QueueId>) -> FxHashMap<QueueId, u64> {
        self.oldest_ages_among(only.as_ref().map(std::slice::from_ref))
    }

    /// Like [`Self::oldest_ages`], for several queues.
    pub(super) fn oldest_ages_among(&self, only: Option<&[QueueId]>) -> FxHashMap<QueueId, u64> {
        let (now_ms, clock) = (self.base.now_ms(), self.base.queue_time.clock());
        let (mut ages, mut reading) = (FxHashMap::default(), Duration::ZERO);
        let oldest = |queue: QueueRef<'_>| Some((queue.id(), queue.oldest()?));
        let of_group = |machine: &mut Machine| match only {
            Some(ids) => Vec::from_iter(ids.iter().filter_map(|id| oldest(machine.queue(*id)?))),
            None => machine.queues().filter_map(oldest).collect(),
        };
        for group in self.queues.group_handles() {
            for (id, (seq, time_ms)) in group.with_machine(of_group).unwrap_or_default() {
                let cached = || {
                    Some(
                        self.oldest
                            .0
                            .lock()
                            .get(&id)
                            .filter(|cached| cached.0 == seq)?
                            .1,
                    )
                };
                let mut time_ms = time_ms.or_else(cached);
                if time_ms.is_none() && reading < READ_TIME {
                    let started = leveret_host::now();
                    time_ms = self.read_time(group, id, seq);
                    reading += started.age();
                }
                ages.extend(
                    time_ms.map(|ms| (id, now_ms.saturating_sub(clock.published_ms(ms, now_ms)))),
                );
            }
        }
        if only.is_none() {
            self.oldest.0.lock().retain(|id, _| ages.contains_key(id));
        }
        ages
    }

    /// Reads the time of the message `seq`, or of the next one if that has left.
    fn read_time(&self, group: GroupHandle<'_>, id: QueueId, seq: Seq) -> Option<u64> {
        let first = self.read_message(group, id, seq, Message::time_ms)?;
        self.oldest.0.lock().insert(id, first);
        Some(first.1)
    }

    /// Reads the message `seq`, or the next one if that has left. Returns its number and `field`.
    pub(super) fn read_message<T>(
        &self,
        group: GroupHandle<'_>,
        id: QueueId,
        seq: Seq,
        field: fn(&Message) -> T,
    ) -> Option<(Seq, T)> {
        let (store, mut first) = (&*self.base.bodies, None);
        let _pin = store.pins().pin_all();
        let listing =
            group.with_machine(|machine| machine.list(id, seq..Seq::MAX, 1, seq..seq + 1))??;
        let read = listing.read(store, &mut Default::default(), &mut |pick, _, message| {
            first = Some((pick.seq, field(message)));
            ControlFlow::Break(())
        });
        read.ok().and(first)
    }

    /// Like [`Self::oldest_ages`], for the whole cluster.
    pub fn oldest_ages_everywhere(&self, only: Option<QueueId>) -> FxHashMap<QueueId, u64> {
        let mut ages = self.oldest_ages(only);
        if only.is_none() || ages.is_empty() {
            let asked = self.queues.nodes().send_to_peers(&OldestAges(only));
            ages.extend(asked.wait(LIST_TIMEOUT).concat());
        }
        ages
    }
}
