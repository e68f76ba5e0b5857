//! Reports on some of the queues: on those that have changed, or on the rows of a page.

use std::collections::BTreeMap;

use leveret_bytes::{GroupId, QueueId};
use leveret_queue::{Cursor, Machine, QueueView};
use leveret_stats::QueueReport;

use crate::QueueReports;
use crate::queues::GroupHandle;
use crate::queues::changes::changed_queues;

/// The queues that are read under one hold of their group's lock.
const SLICE_QUEUES: usize = 1024;

/// The ids of the queues of a machine that are among `only`, or of all.
pub(super) fn ids_in(machine: &Machine, only: Option<&[QueueId]>) -> Vec<QueueId> {
    match only {
        Some(ids) => ids
            .iter()
            .copied()
            .filter(|id| machine.queue(*id).is_some())
            .collect(),
        None => machine.queues().map(|queue| queue.id()).collect(),
    }
}

fn reporting_groups(reports: &QueueReports) -> impl Iterator<Item = GroupHandle<'_>> {
    let groups = reports.queues.group_handles();
    groups.filter(|group| !group.is_cut_off())
}

/// The changed queues of one group.
#[derive(Debug)]
pub struct ChangedViews {
    /// The cursor for the next query.
    pub cursor: Cursor,
    /// The group has no other queues.
    pub is_complete: bool,
    /// The stats snapshot of each queue, or `None` if it has left the group.
    pub views: Vec<(QueueId, Option<QueueView>)>,
}

impl QueueReports {
    /// The queues that have changed since `cursor_of` their group, for each group that this node
    /// serves.
    pub fn changed_views(
        &self,
        cursor_of: &dyn Fn(GroupId) -> Cursor,
    ) -> BTreeMap<GroupId, ChangedViews> {
        let groups = reporting_groups(self).filter_map(|group| {
            let (mut cursor, mut views) = (cursor_of(group.id()), Vec::new());
            let changed = changed_queues(group, &mut cursor)?;
            for ids in changed.ids.chunks(SLICE_QUEUES) {
                group.with_machine(|machine| {
                    views.extend(
                        ids.iter()
                            .map(|id| (*id, machine.queue(*id).map(|queue| queue.view()))),
                    );
                })?;
            }
            Some((
                group.id(),
                ChangedViews {
                    cursor,
                    is_complete: changed.is_complete,
                    views,
                },
            ))
        });
        groups.collect()
    }

    /// The stats snapshot, the measurements and the age of the oldest message of each of these
    /// queues that this node serves. Blocks, so runtime threads must not call it.
    pub fn rows(&self, ids: &[QueueId]) -> Vec<(QueueView, QueueReport, Option<u64>)> {
        let mut measured = self.measurements_among(Some(ids));
        let ages = self.oldest_ages_among(Some(ids));
        let mut rows = Vec::new();
        for group in reporting_groups(self) {
            group.with_machine(|machine| {
                let row = |id: &QueueId| {
                    Some((
                        machine.queue(*id)?.view(),
                        *measured.remove(id)?,
                        ages.get(id).copied(),
                    ))
                };
                rows.extend(ids.iter().filter_map(row));
            });
        }
        rows
    }
}
