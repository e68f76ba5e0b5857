//! Since when each peer has been absent. `doctor` compares that with the time at which a queue lost
//! its consumers.

use std::collections::BTreeMap;

use leveret_doctor::Facts;
use leveret_node::Node;
use parking_lot::Mutex;

/// When each peer that is absent now was first seen to be so, on this node's clock.
#[derive(Default)]
struct Absences(BTreeMap<String, u64>);

/// Notes which peers are absent. Call every five seconds.
pub(super) fn sample(node: &Node) {
    let (members, now_ms) = (node.admin().overview().nodes(), node.now_ms());
    let Absences(since_ms) = &mut *node.extension::<Mutex<Absences>>().lock();
    let before = std::mem::take(since_ms);
    for member in members.into_iter().filter(|member| !member.running) {
        let first_ms = before.get(&member.name).copied().unwrap_or(now_ms);
        since_ms.insert(member.name, first_ms);
    }
}

pub(super) fn gather(node: &Node, facts: &mut Facts) {
    sample(node);
    let now_ms = node.now_ms();
    for (name, since_ms) in &node.extension::<Mutex<Absences>>().lock().0 {
        facts
            .absent_ms
            .insert(name.clone(), now_ms.saturating_sub(*since_ms));
    }
}
