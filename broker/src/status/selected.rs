//! Collects the figures of the queues that have changed, and of those on a page of a list.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_cluster::internal::ClusterFeature;
use leveret_management::Reach;
use leveret_management::internal::{Cursors, GroupChanges, QueueRow, QueueSource, SampledFigures};
use leveret_node::Node;
use leveret_node::internal::ChangedViews;
use leveret_queue::internal::Cursor;

use super::queries::{ask_all, gather};
use super::query::StatusQuery;
use super::report;

/// Asks a node and its peers.
pub(crate) struct Leaders(pub(crate) Arc<Node>);

impl Leaders {
    /// The node, if all its peers understand the queries.
    fn node(&self) -> Option<&Node> {
        let node = &*self.0;
        (!node.queues().is_replicated() || ClusterFeature::QueueActivity.is_on(node.base()))
            .then_some(node)
    }
}

impl QueueSource for Leaders {
    fn changes(&self, cursors: Cursors) -> Option<BTreeMap<u32, GroupChanges>> {
        let node = self.node()?;
        let mut groups = own_changes(node, &cursors);
        let answers =
            ask_all::<BTreeMap<u32, GroupChanges>>(node, &StatusQuery::QueueChanges(cursors));
        groups.extend(answers.into_values().flatten());
        Some(groups)
    }

    fn rows(&self, ids: &[u64]) -> Option<Vec<QueueRow>> {
        let (node, query) = (self.node()?, StatusQuery::QueueRows(ids.to_vec()));
        Some(gather(node, Reach::Everywhere, &query, own_rows(node, ids)))
    }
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
