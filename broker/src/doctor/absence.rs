//! Since when each peer has been absent, and where it listened. `doctor` needs both to tell which
//! consumers and links were lost with a node.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use leveret_client::amqp::uri::Uri;
use leveret_doctor::Facts;
use leveret_management::Past;
use leveret_node::Node;
use parking_lot::Mutex;

use crate::status::query;

/// A node can have been absent for this long before a sample has seen it.
const SAMPLE_INTERVAL_MS: u64 = 5000;

#[derive(Default)]
struct Members {
    /// When each peer that is absent now was first seen to be so, on this node's clock.
    absent_since_ms: BTreeMap<String, u64>,
    /// The AMQP listeners of each member. An absent one keeps those that it last had.
    listeners: BTreeMap<String, Vec<SocketAddr>>,
}

/// Notes which peers are absent. Call every five seconds. Blocks.
pub(super) fn sample(node: &Node) {
    let (members, now_ms) = (node.admin().overview().nodes(), node.now_ms());
    let state = node.extension::<Mutex<Members>>();
    let mut lacks_listeners = false;
    {
        let known = &mut *state.lock();
        let before = std::mem::take(&mut known.absent_since_ms);
        let mut listeners = std::mem::take(&mut known.listeners);
        for member in members {
            let since_ms = before.get(&member.name).copied();
            if !member.running {
                (known.absent_since_ms).insert(member.name.clone(), since_ms.unwrap_or(now_ms));
            }
            // A node that has returned may have another configuration.
            let has_returned = member.running && since_ms.is_some();
            match listeners.remove(&member.name).filter(|_| !has_returned) {
                Some(addresses) => _ = known.listeners.insert(member.name, addresses),
                None => lacks_listeners |= member.running,
            }
        }
    }
    if !lacks_listeners {
        return;
    }
    for report in node.ask_all(&query::NodeStatus).values() {
        let listeners = report.listeners.iter();
        let amqp = listeners.filter(|listener| listener.protocol.starts_with("amqp"));
        let addresses = Vec::from_iter(amqp.map(|listener| listener.address));
        // A node that is starting has not opened them yet.
        if !addresses.is_empty() {
            state.lock().listeners.insert(report.name, addresses);
        }
    }
}

/// Needs [`Facts::queues`]. `past` returns the sampling of a given age.
pub(super) fn gather(node: &Node, past: impl Fn(u64) -> Past, facts: &mut Facts) {
    let now_ms = node.now_ms();
    let absent = (node.extension::<Mutex<Members>>().lock().absent_since_ms).clone();
    for (name, since_ms) in absent {
        let absent_ms = now_ms.saturating_sub(since_ms);
        let before = past(absent_ms + SAMPLE_INTERVAL_MS).queues;
        let unread = facts.queues.iter().filter(|queue| queue.consumers == 0);
        let samples = unread.filter_map(|queue| {
            let then = before.get(&queue.id)?;
            let sample = super::queue_sample(then.ready, then.unacked, &then.stats);
            Some((queue.id, sample))
        });
        facts.before_absence.insert(name.clone(), samples.collect());
        facts.absent_ms.insert(name, absent_ms);
    }
}

/// The members to which a URI can lead, each with whether it is absent.
pub(super) fn targets(node: &Node, uri: &Uri) -> Vec<(String, bool)> {
    let Some(host) = uri.host.as_deref() else {
        return Vec::new();
    };
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    let is_loopback = host == "localhost" || ip.is_some_and(|ip| ip.is_loopback());
    let host_of = |name: &str| Some(name.split_once('@')?.1.to_ascii_lowercase());
    let known = node.extension::<Mutex<Members>>().lock();
    let is_target = |(name, addresses): &(&String, &Vec<SocketAddr>)| {
        let has_host = host_of(name) == Some(host.to_ascii_lowercase())
            || is_loopback && host_of(name) == host_of(node.name());
        let fits = |address: &SocketAddr| has_host || ip == Some(address.ip());
        (addresses.iter()).any(|address| address.port() == uri.port && fits(address))
    };
    let names = known
        .listeners
        .iter()
        .filter(is_target)
        .map(|(name, _)| name);
    let with_absence = |name: &String| (name.clone(), known.absent_since_ms.contains_key(name));
    names.map(with_absence).collect()
}

/// The absent member to which a URI leads, unless it can also lead to a running one.
pub(super) fn lost_target(node: &Node, uri: &Uri) -> Option<String> {
    let mut targets = targets(node, uri);
    let are_absent = targets.iter().all(|(_, is_absent)| *is_absent);
    targets.pop().filter(|_| are_absent).map(|(name, _)| name)
}
