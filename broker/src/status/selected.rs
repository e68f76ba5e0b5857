//! Collects the figures of the queues that have changed, and of those on a page of a list.

use std::collections::BTreeMap;

use leveret_management::{Cursors, GroupChanges, QueueRow, Reach, SampledFigures};
use leveret_node::{ChangedViews, Node};
use leveret_queue::Cursor;

use super::queries::{ask_all, gather};
use super::query::StatusQuery;
use super::report;

/// The changes of each group whose leader answers.
pub(crate) fn changes(node: &Node, cursors: Cursors) -> BTreeMap<u32, GroupChanges> {
    let mut groups = own_changes(node, &cursors);
    let answers = ask_all::<BTreeMap<u32, GroupChanges>>(node, &StatusQuery::QueueChanges(cursors));
    groups.extend(answers.into_iter().flat_map(|(_, groups)| groups));
    groups
}

/// The rows of those of these queues whose leaders answer.
pub(crate) fn rows(node: &Node, ids: &[u64]) -> Vec<QueueRow> {
    let query = StatusQuery::QueueRows(ids.to_vec());
    gather(node, Reach::Everywhere, &query, own_rows(node, ids))
}

/// The changes of the groups that this node serves.
pub(crate) fn own_changes(node: &Node, cursors: &Cursors) -> BTreeMap<u32, GroupChanges> {
    let cursor_of = |group| {
        let (table, round) = cursors.get(&group).copied().unwrap_or_default();
        Cursor { table, round }
    };
    let figures = |view| SampledFigures::from(&report::queue(&view));
    let changes = |changed: ChangedViews| GroupChanges {
        cursor: (changed.cursor.table, changed.cursor.round),
        is_complete: changed.is_complete,
        queues: changed
            .views
            .into_iter()
            .map(|(id, view)| (id, view.map(figures)))
            .collect(),
    };
    let groups = node.queue_reports().changed_views(&cursor_of).into_iter();
    groups
        .map(|(group, changed)| (group, changes(changed)))
        .collect()
}

/// The rows of those of these queues that this node serves.
pub(crate) fn own_rows(node: &Node, ids: &[u64]) -> Vec<QueueRow> {
    let row = |(view, details, age_ms)| QueueRow {
        report: report::queue(&view),
        details,
        age_ms,
    };
    node.queue_reports()
        .rows(ids)
        .into_iter()
        .map(row)
        .collect()
}
