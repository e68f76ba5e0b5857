//! The results of the shovels that have ended by themselves. Such a shovel deletes its parameter, so
//! nothing else shows what it has moved. A node forgets them when it stops.

use std::collections::VecDeque;

use leveret_node::Node;
use leveret_stats::ShovelReport;
use parking_lot::Mutex;

/// The most results that a node keeps, and the time for which it shows them.
const KEPT_MAX: usize = 100;
const KEPT_MS: u64 = 24 * 3600 * 1000;

/// Oldest first.
#[derive(Default)]
struct Finished(Mutex<VecDeque<ShovelReport>>);

/// Keeps the last report of a shovel that has reached its end.
pub(super) fn keep(node: &Node, mut report: ShovelReport) {
    (report.state, report.changed_ms) = ("finished".to_owned(), node.now_ms());
    let mut all = node.extension::<Finished>().0.lock();
    all.retain(|kept| (&kept.vhost, &kept.name) != (&report.vhost, &report.name));
    if all.len() == KEPT_MAX {
        all.pop_front();
    }
    all.push_back(report);
}

/// The shovels that have recently ended on this node.
pub(crate) fn reports(node: &Node) -> Vec<ShovelReport> {
    let since_ms = node.now_ms().saturating_sub(KEPT_MS);
    let all = node.extension::<Finished>().0.lock();
    all.iter()
        .filter(|report| report.changed_ms > since_ms)
        .cloned()
        .collect()
}
