//! Turns a route into entries. Publishes, transactions, dead letters and due messages all enter
//! their queues through [`enqueue_route`], and differ only in where they collect the entries.

use std::sync::Arc;

use leveret_bytes::{GroupId, QueueId};
use leveret_queue::{EntryBuilder, NewMessage};
use leveret_topology::{QueueInfo, QueueType};

use crate::DuplicateChecks;

/// The maximum number of queues in one enqueue operation.
const QUEUES_MAX: usize = 0x4000;

/// The messages for which a queue of a standalone node needs the journal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Journals {
    Nothing,
    Persistent,
    /// As in RabbitMQ, a quorum queue ignores the delivery mode.
    All,
}

impl Journals {
    #[inline]
    fn of(queue: &QueueInfo) -> Journals {
        match queue.kind {
            _ if !queue.durable => Journals::Nothing,
            QueueType::Quorum => Journals::All,
            _ => Journals::Persistent,
        }
    }
}

/// Collects the entries that [`enqueue_route`] fills.
pub(crate) trait EntrySink {
    /// The entry for the next operation, which names `queues` of `group`. A sink that can do so
    /// starts a new entry if the current one lacks [slots](EntryBuilder::has_slots).
    fn entry_for(&mut self, group: GroupId, queues: &[QueueId]) -> &mut EntryBuilder;
}

/// A sink that gives each operation its own entry, beside its group and its queues.
#[derive(Default)]
pub(crate) struct SeparateEntries(pub Vec<(GroupId, Vec<QueueId>, EntryBuilder)>);

impl EntrySink for SeparateEntries {
    fn entry_for(&mut self, group: GroupId, queues: &[QueueId]) -> &mut EntryBuilder {
        let at = self.0.len();
        self.0
            .push((group, queues.to_vec(), EntryBuilder::default()));
        &mut self.0[at].2
    }
}

/// Adds `message` to `sink` for all queues of a route, with the route's checks for duplicates.
///
/// Returns `false` if the sink gave an entry without enough slots. Some queues then lack the
/// message.
#[inline]
pub(crate) fn enqueue_route(
    sink: &mut impl EntrySink,
    route: &[Arc<QueueInfo>],
    checks: Option<&DuplicateChecks>,
    message: &NewMessage<'_>,
) -> bool {
    match route {
        [queue] => {
            let ids = [queue.id];
            let entry = sink.entry_for(queue.group, &ids);
            add_op(entry, &ids, Journals::of(queue), checks, message)
        }
        _ => enqueue_by_group(sink, route, checks, message, false),
    }
}

/// The groups of a route, each once and in ascending order.
pub(crate) fn groups_of(route: &[Arc<QueueInfo>]) -> Vec<GroupId> {
    let mut groups: Vec<GroupId> = route.iter().map(|queue| queue.group).collect();
    groups.sort_unstable();
    groups.dedup();
    groups
}

/// Like [`enqueue_route`]. `is_partial` says that the message also goes to groups outside `route`.
#[inline(never)]
pub(crate) fn enqueue_by_group(
    sink: &mut impl EntrySink,
    route: &[Arc<QueueInfo>],
    checks: Option<&DuplicateChecks>,
    message: &NewMessage<'_>,
    is_partial: bool,
) -> bool {
    let (mut ids, groups) = (Vec::with_capacity(route.len()), groups_of(route));
    let has_copies = is_partial || groups.len() > 1;
    groups.into_iter().all(|group| {
        let mut journals = Journals::Nothing;
        ids.clear();
        for queue in route.iter().filter(|queue| queue.group == group) {
            ids.push(queue.id);
            journals = journals.max(Journals::of(queue));
        }
        ids.chunks(QUEUES_MAX).all(|ids| {
            let add = |entry: &mut EntryBuilder| add_op(entry, ids, journals, checks, message);
            let entry = sink.entry_for(group, ids);
            if has_copies {
                entry.enqueue_copy(add)
            } else {
                add(entry)
            }
        })
    })
}

/// Like [`enqueue_route`], but one entry gets the message once, for the queues of all groups.
pub(crate) fn enqueue_together(
    entry: &mut EntryBuilder,
    route: &[Arc<QueueInfo>],
    checks: Option<&DuplicateChecks>,
    message: &NewMessage<'_>,
) -> bool {
    route.chunks(QUEUES_MAX).all(|queues| {
        let ids = Vec::from_iter(queues.iter().map(|queue| queue.id));
        let journals = queues.iter().map(|queue| Journals::of(queue)).max();
        add_op(
            entry,
            &ids,
            journals.unwrap_or(Journals::Nothing),
            checks,
            message,
        )
    })
}

/// `journals` is the maximum over the queues.
#[inline]
fn add_op(
    entry: &mut EntryBuilder,
    queues: &[QueueId],
    journals: Journals,
    checks: Option<&DuplicateChecks>,
    message: &NewMessage<'_>,
) -> bool {
    if !entry.has_slots(queues.len()) {
        return false;
    }
    let message = &NewMessage {
        persistent: message.persistent || journals == Journals::All,
        ..*message
    };
    entry.enqueue(
        queues,
        message,
        message.persistent && journals != Journals::Nothing,
    );
    if let Some(checks) = checks {
        checks.add_to(entry, queues, message);
    }
    true
}
