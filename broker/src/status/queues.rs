//! Collects the reports of queues from their leaders, and the figures of those that have changed.

use std::collections::{BTreeMap, BTreeSet};

use leveret_bytes::{GroupId, QueueId};
use leveret_management::{Cursors, GroupChanges, SampledFigures};
use leveret_node::query::LIST_TIMEOUT;
use leveret_node::{ChangedViews, Node};
use leveret_queue::{Cursor, QueueView};
use leveret_stats::{
    MessageStats, QueueParts, QueueReport, QueueSelection, ReportsByQueue, SoleConsumer, pid,
};

use super::query::{QueueMeasurements, QueueRows, SoleConsumers};

/// The reports of the selected queues whose leaders answer, with at least these parts.
pub(crate) fn reports(node: &Node, which: QueueSelection<'_>, parts: QueueParts) -> ReportsByQueue {
    let page = match which {
        QueueSelection::Page(ids) => page(node, ids),
        _ => None,
    };
    let has_ages = page.is_some();
    let mut all = page.unwrap_or_else(|| counted(node, which, parts.measurements));
    if all.is_empty() {
        return all;
    }
    if parts.sole_consumer {
        let consumers = sole_consumers(node, &all);
        add(&mut all, consumers, |report| &mut report.sole_consumer);
    }
    if parts.held_back {
        add_held_back(node, which, &mut all);
    }
    if parts.age && !has_ages {
        add_ages(node, which, &mut all);
    }
    all
}

/// Puts one part into the reports of the queues that have it.
fn add<T>(
    all: &mut ReportsByQueue,
    parts: impl IntoIterator<Item = (QueueId, T)>,
    field: fn(&mut QueueReport) -> &mut Option<T>,
) {
    for (id, part) in parts {
        if let Some(report) = all.get_mut(&id) {
            *field(report) = Some(part);
        }
    }
}

/// The reports of these queues, with their measurements and ages. Returns `None` if a queue that
/// still exists has none: only the query for all queues waits for a new leader.
fn page(node: &Node, ids: &[QueueId]) -> Option<ReportsByQueue> {
    let reports = node.ask_all(&QueueRows(ids.to_vec())).values().flatten();
    let all: ReportsByQueue = reports
        .map(|report| (report.id, Box::new(report)))
        .collect();
    let topology = node.topology();
    let is_missing = |id: &QueueId| !all.contains_key(id) && topology.queue_by_id(*id).is_some();
    if ids.iter().any(is_missing) {
        return None;
    }
    Some(all)
}

/// The part of [`page`] that this node leads.
pub(super) fn own_page(node: &Node, ids: &[QueueId]) -> Vec<QueueReport> {
    let rows = node.queue_reports().rows(ids).into_iter();
    rows.map(|(view, measured, oldest_age_ms)| QueueReport {
        oldest_age_ms,
        ..report(&view, Some(measured))
    })
    .collect()
}

/// The reports with their counts, and with their measurements if `is_measured`.
fn counted(node: &Node, which: QueueSelection<'_>, is_measured: bool) -> ReportsByQueue {
    let queues = node.queue_reports();
    let (views, only) = match which {
        QueueSelection::Led => (queues.views(), None),
        QueueSelection::All | QueueSelection::Page(_) => (queues.views_everywhere(), None),
        QueueSelection::One(queue) => {
            let view = queues.view_everywhere(queue);
            (Vec::from_iter(view), Some(queue.id))
        }
    };
    let mut measured = ReportsByQueue::default();
    if is_measured && !views.is_empty() {
        measured = queues.measurements(only);
        let is_complete = match which {
            QueueSelection::Led => true,
            QueueSelection::One(_) => !measured.is_empty(),
            QueueSelection::All | QueueSelection::Page(_) => false,
        };
        if !is_complete {
            let asked = node.nodes().send_to_peers(&QueueMeasurements(only));
            measured.extend(asked.wait(LIST_TIMEOUT).concat());
        }
    }
    let mut all = ReportsByQueue::default();
    // Two nodes may report a queue whose leader changes.
    for view in views.iter().rev() {
        let new = || Box::new(report(view, measured.remove(&view.id).map(|part| *part)));
        all.entry(view.id).or_insert_with(new);
    }
    all
}

/// Adds the counts of a stats snapshot to a queue's measurements, or to estimates of them.
fn report(view: &QueueView, measured: Option<QueueReport>) -> QueueReport {
    let c = &view.counters;
    QueueReport {
        id: view.id,
        ready: view.depth.ready,
        unacked: view.depth.unacked,
        ready_bytes: view.depth.ready_bytes,
        unacked_bytes: view.depth.unacked_bytes,
        hot: view.hot_messages,
        journaled: view.journaled_messages,
        consumers: view.depth.consumers,
        stats: MessageStats {
            ack: c.acked,
            deliver: c.delivered,
            deliver_no_ack: c.delivered_no_ack,
            get: c.got,
            get_no_ack: c.got_no_ack,
            get_empty: c.got_empty,
            deliver_get: c.delivered + c.delivered_no_ack + c.got + c.got_no_ack,
            publish: c.published,
            redeliver: c.redelivered,
            ..MessageStats::default()
        },
        expired: c.expired,
        dropped: c.dropped,
        ..measured.unwrap_or_else(|| estimates(view))
    }
}

/// The measurements that follow from the counts, if the ready messages have equal sizes.
fn estimates(view: &QueueView) -> QueueReport {
    let depth = &view.depth;
    let hot = view.hot_messages.min(depth.ready);
    let bytes = (u128::from(depth.ready_bytes) * u128::from(hot))
        .checked_div(u128::from(depth.ready))
        .unwrap_or(0) as u64;
    QueueReport {
        is_estimated: true,
        consumer_capacity: f64::from(u8::from(depth.consumers > 0 && depth.ready == 0)),
        memory: bytes + depth.unacked_bytes,
        ready_in_memory: (hot, bytes),
        unacked_in_memory: (depth.unacked, depth.unacked_bytes),
        idle_since_ms: view.idle_since_ms,
        ..QueueReport::default()
    }
}

fn add_held_back(node: &Node, which: QueueSelection<'_>, all: &mut ReportsByQueue) {
    let queues = node.queue_reports();
    let retries = match which {
        QueueSelection::Led => queues.retry_reports(),
        _ => queues.retry_reports_everywhere(),
    };
    add(all, retries, |report| &mut report.retries);
    let stuck = match which {
        QueueSelection::Led => queues.stuck_reports(),
        // A durable queue keeps its stuck letters when it loses its dead-letter exchange.
        QueueSelection::One(queue) if !queue.durable && !queue.passes_messages_on() => return,
        QueueSelection::One(queue) => queues.stuck_report_of(queue.id),
        _ => queues.stuck_reports_everywhere(),
    };
    add(all, stuck, |report| &mut report.stuck);
}

fn add_ages(node: &Node, which: QueueSelection<'_>, all: &mut ReportsByQueue) {
    let queues = node.queue_reports();
    let is_empty = |report: &QueueReport| {
        report.ready + report.unacked == 0 && report.retries.is_none() && report.stuck.is_none()
    };
    let ages = match which {
        QueueSelection::Led => queues.oldest_ages(None),
        QueueSelection::All | QueueSelection::Page(_) => queues.oldest_ages_everywhere(None),
        QueueSelection::One(_) if all.values().map(Box::as_ref).all(is_empty) => return,
        QueueSelection::One(queue) => queues.oldest_ages_everywhere(Some(queue.id)),
    };
    add(all, ages, |report| &mut report.oldest_age_ms);
}

/// The exclusive or single active consumer of each of these queues. Only a consumer's own node
/// knows its tag, so this asks every connection, unless no queue has such a consumer.
fn sole_consumers(node: &Node, all: &ReportsByQueue) -> Vec<(QueueId, SoleConsumer)> {
    let queues = all.values().filter(|report| report.has_sole_consumer);
    let queues: BTreeSet<QueueId> = queues.map(|report| report.id).collect();
    if queues.is_empty() {
        return Vec::new();
    }
    node.ask_all(&SoleConsumers(queues)).concat()
}

/// The part of [`sole_consumers`] that is connected to this node.
pub(super) fn own_sole_consumers(
    node: &Node,
    queues: &BTreeSet<QueueId>,
) -> Vec<(QueueId, SoleConsumer)> {
    let connections = node.connections().channels();
    let view_of = node.admin().overview().consumer_views();
    let mut found = Vec::new();
    for (connection, channels) in &connections {
        for channel in channels {
            for consumer in &channel.consumers {
                let id = consumer.queue.id;
                if queues.contains(&id)
                    && let Some(view) = view_of(consumer).filter(|view| view.active)
                {
                    let sole = SoleConsumer {
                        tag: String::from_utf8_lossy(&consumer.tag).into_owned(),
                        channel_pid: pid(node.name(), connection.id, channel.number),
                        is_exclusive: view.exclusive,
                    };
                    found.push((id, sole));
                }
            }
        }
    }
    found
}

/// The changes of the groups that this node serves.
pub(super) fn own_changes(node: &Node, cursors: &Cursors) -> BTreeMap<GroupId, GroupChanges> {
    let cursor_of = |group| {
        let (table, round) = cursors.get(&group).copied().unwrap_or_default();
        Cursor { table, round }
    };
    let figures = |view| SampledFigures::from(&report(&view, None));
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
