//! A batch whose queues have moved. Its parts commit in several groups, and its submitter waits for
//! one number of the *home* session.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use leveret_bytes::{GroupId, QueueId};
use leveret_cluster::Notify;
use leveret_queue::entry::EntryReader;
use leveret_queue::{EntryBuf, SettleRange, select_queues};
use parking_lot::{Mutex, MutexGuard};

use super::Forwarding;
use crate::protocol::BatchContent;
use crate::session::refusal_cells::RefusalCells;
use crate::session::state::{SessionState, UncommittedBatch};
use crate::session::{GroupSession, Origin, Refused};

/// Holds [`GroupSession::committed`] below the first split batch that has an uncommitted part.
#[derive(Default)]
pub(in crate::session) struct Watermark {
    /// The last batch that the session's own leader has reported.
    reported: u64,
    unfinished: BTreeSet<u64>,
    /// The submitters of reported batches above the watermark.
    waiting: Vec<Arc<dyn Notify>>,
}

impl Watermark {
    /// Records a report for which `woken` are notified, and returns the watermark.
    #[inline]
    pub fn advance(&mut self, reported: u64, woken: &[Arc<dyn Notify>]) -> u64 {
        self.reported = self.reported.max(reported);
        match self.unfinished.first() {
            Some(first) if *first <= self.reported => {
                for submitter in woken {
                    if !self
                        .waiting
                        .iter()
                        .rev()
                        .take(64)
                        .any(|known| Arc::ptr_eq(known, submitter))
                    {
                        self.waiting.push(Arc::clone(submitter));
                    }
                }
                first - 1
            }
            _ => self.reported,
        }
    }

    /// Whether batch `number` is not reported yet, or an earlier one has an uncommitted part.
    fn waits_up_to(&self, number: u64) -> bool {
        self.reported < number || self.unfinished.range(..number).next().is_some()
    }
}

#[derive(Default)]
struct Progress {
    uncommitted: usize,
    refused: BTreeSet<u32>,
}

/// The outcome of a split batch.
pub(in crate::session) struct Split {
    forwarding: Arc<Forwarding>,
    home: GroupId,
    number: u64,
    refused: RefusalCells,
    progress: Mutex<Progress>,
}

/// The queues that a session's entry names.
pub(in crate::session) fn queues_of(entry: &Bytes) -> Vec<QueueId> {
    let entry = EntryBuf::shared(entry.clone());
    EntryReader::new(&entry).map_or(Vec::new(), |reader| {
        reader.queues().map(|(id, _)| id).collect()
    })
}

/// The queues that a batch publishes to, annotates or settles.
pub(super) fn queues_of_batch(batch: &UncommittedBatch) -> Vec<QueueId> {
    let mut queues = batch.content.publishes().map_or(Vec::new(), queues_of);
    queues.extend(batch.content.only_queue());
    queues.extend(batch.settles.iter().map(|settle| settle.queue));
    queues
}

impl Split {
    /// Splits the batch `number` of `home`, which becomes the first part.
    pub(super) fn new(
        home: &GroupSession,
        watermark: &mut Watermark,
        number: u64,
        refused: RefusalCells,
    ) -> Arc<Split> {
        leveret_host::reached("a batch follows its queue to another group");
        debug_assert!(
            number > watermark.reported,
            "batch {number} of group {} is split after its commit",
            home.group
        );
        watermark.unfinished.insert(number);
        Arc::new(Split {
            forwarding: Arc::clone(&home.forwarding),
            home: home.group,
            number,
            refused,
            progress: Mutex::new(Progress {
                uncommitted: 1,
                ..Progress::default()
            }),
        })
    }

    /// Counts a further part, for which [`Split::commit_part`] must be called.
    pub fn add_part(self: &Arc<Self>) -> Arc<Split> {
        self.progress.lock().uncommitted += 1;
        Arc::clone(self)
    }

    /// The submitters' cells for refusals.
    pub fn refused(&self) -> &RefusalCells {
        &self.refused
    }

    /// Records the outcome of a part. The caller holds no session's lock.
    pub fn commit_part(&self, refused: Vec<u32>) {
        let mut progress = self.progress.lock();
        progress.refused.extend(refused);
        progress.uncommitted -= 1;
        if progress.uncommitted > 0 {
            return;
        }
        let refused = std::mem::take(&mut progress.refused);
        drop(progress);
        let Some(home) = self.forwarding.session(self.home) else {
            return;
        };
        self.refused.fill(refused);
        let mut inner = home.inner.lock();
        inner.watermark.unfinished.remove(&self.number);
        let waiting = std::mem::take(&mut inner.watermark.waiting);
        home.committed
            .fetch_max(inner.watermark.advance(0, &waiting), Ordering::AcqRel);
        debug_assert!(
            home.committed() >= self.number || inner.watermark.waits_up_to(self.number),
            "all parts of batch {} are committed, but the session of group {} stays at batch {}",
            self.number,
            self.home,
            home.committed()
        );
        drop(inner);
        waiting.iter().for_each(|submitter| submitter.notify());
    }

    /// Submits one part to each group that has one of the queues, which were all in `known`.
    fn distribute(
        self: &Arc<Self>,
        known: GroupId,
        entry: Option<Bytes>,
        settles: &[SettleRange],
        origin: Origin,
    ) {
        let queues = entry
            .iter()
            .flat_map(queues_of)
            .chain(settles.iter().map(|settle| settle.queue));
        // Each queue is looked up once, because it may move again meanwhile.
        let located = BTreeMap::from_iter(
            queues.map(|queue| (queue, self.forwarding.group_of(queue, known))),
        );
        let groups = BTreeSet::from_iter(located.values());
        for group in groups {
            let is_here = |queue| located.get(&queue) == Some(group);
            let entry = entry
                .as_ref()
                .and_then(|entry| select_queues(entry, is_here));
            let settles = Vec::from_iter(
                settles
                    .iter()
                    .filter(|settle| is_here(settle.queue))
                    .copied(),
            );
            match self.forwarding.session(*group) {
                Some(session) => {
                    _ = session.submit_batch(entry, &settles, None, None, origin, Some(self))
                }
                // The part never commits, so nothing is confirmed.
                None => _ = self.add_part(),
            }
        }
    }
}

impl GroupSession {
    /// Whether a submission names a queue that has left this session's group.
    pub(in crate::session) fn names_departed(
        &self,
        targets: impl Iterator<Item = QueueId>,
        settles: &[SettleRange],
    ) -> bool {
        let mut queues = targets.chain(settles.iter().map(|settle| settle.queue));
        let table = self.forwarding.table.read();
        queues.any(|queue| {
            table
                .queues
                .get(&queue)
                .is_some_and(|group| *group != self.group)
        })
    }

    /// Submits to the present groups of the queues, and returns the number to wait for. `split` is
    /// set if the submission is a part already.
    #[cold]
    pub(in crate::session) fn forward<'a>(
        &'a self,
        mut inner: MutexGuard<'a, SessionState>,
        (entry, settles): (Option<Bytes>, &[SettleRange]),
        (notify, refused): (Option<Arc<dyn Notify>>, Option<&Refused>),
        origin: Origin,
        split: Option<&Arc<Split>>,
    ) -> u64 {
        let submitting = match split {
            Some(split) => split.add_part(),
            None => {
                let placeholder = UncommittedBatch {
                    notify: notify.into_iter().collect(),
                    ..UncommittedBatch::unobserved(Vec::new(), BatchContent::Empty)
                };
                let number = inner.push_batch(placeholder, false);
                Split::new(
                    self,
                    &mut inner.watermark,
                    number,
                    RefusalCells::of(refused),
                )
            }
        };
        self.pump(inner);
        submitting.distribute(self.group, entry, settles, origin);
        submitting.commit_part(Vec::new());
        submitting.number
    }
}
