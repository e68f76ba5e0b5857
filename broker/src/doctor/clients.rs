//! The facts about connections and channels.
//!
//! A channel report wakes the channel's connection, so channels are fetched only if a queue or a
//! virtual host gives a reason.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use leveret_doctor::facts::{Channel, Connection, Publishing, Unroutable};
use leveret_doctor::{Facts, Scope};
use leveret_management::{
    ChannelReport, Channels, ConnectionReport, Counted, Flow, Numbers, Window,
};
use leveret_node::Node;

use crate::status::queries::{self, Ask};
use crate::status::report;

/// Limit on the channels, with their exchanges and queues, whose history is fetched. A node sends
/// no history for more than 6,250 of them.
const EXAMINED_MAX: usize = 6_000;

/// Connections by node and name. Two nodes can have the same name behind a proxy.
type Clients = BTreeMap<(String, String), Connection>;

/// Fills in the connections and the unroutable publishes. Needs the time and the queues.
pub(super) fn gather(node: &Node, scope: &Scope, facts: &mut Facts) {
    let start_ms = facts.now_ms.saturating_sub(facts.window_s * 1000);
    let window = Window::at(node.now_ms().saturating_sub(facts.window_s * 1000));
    facts.unroutable = unroutable(node, scope, window);
    let own = report::connections(node, None);
    let mut reports = queries::gather(node, &Ask::Connections(None), own);
    reports.retain(|report| scope.has(&report.vhost));
    let old = reports.iter().filter(|c| c.connected_at_ms <= start_ms);
    let old: HashSet<&str> = old.map(|report| report.name.as_str()).collect();
    let mut clients: Clients = reports.iter().map(client).collect();

    let mut pasts = facts.queues.iter().filter_map(|q| q.past.zip(q.now));
    let is_held = pasts.any(|([start, _], now)| start.unacked > 0 && now.unacked > 0);
    if is_held || !facts.unroutable.is_empty() {
        let all = channels(node, Channels::All, None);
        for channel in &all {
            add_unroutable(&mut clients, channel);
        }
        let (suspects, skipped) = suspects(&all, &old);
        facts.channels_skipped = skipped;
        if is_held && !suspects.is_empty() {
            for channel in channels(node, Channels::OfConnections(suspects), Some(window)) {
                add_unacked(&mut clients, &channel);
            }
        }
    }
    facts.connections = clients.into_values().collect();
}

fn channels(node: &Node, which: Channels, window: Option<Window>) -> Vec<ChannelReport> {
    let own = report::channels(node, &which, window);
    queries::gather(node, &Ask::Channels(which, window), own)
}

fn client(report: &ConnectionReport) -> ((String, String), Connection) {
    let connection = Connection {
        name: report.name.clone(),
        client_name: report.client_name.clone(),
        pid: leveret_node::events::pid(&report.node, report.id, 0),
        user: report.user.clone(),
        vhost: report.vhost.clone(),
        node: report.node.clone(),
        publishing: match report.flow {
            Flow::Running | Flow::Blocking => Publishing::Free,
            Flow::Flow => Publishing::Throttled,
            Flow::Blocked => Publishing::Blocked,
        },
        ..Connection::default()
    };
    ((report.node.clone(), report.name.clone()), connection)
}

fn client_of<'a>(clients: &'a mut Clients, channel: &ChannelReport) -> Option<&'a mut Connection> {
    clients.get_mut(&(channel.node.clone(), channel.connection.clone()))
}

/// A counter's increase since its first sample; `None` if it has no samples.
fn increase(counted: &Counted) -> Option<u64> {
    Some(counted.count.saturating_sub(*counted.samples.first()?))
}

/// The counter with this name. A counter that is 0 is absent.
fn counter<'a>(numbers: &'a Numbers, name: &str) -> Option<&'a Counted> {
    let found = numbers.iter().find(|(key, _)| key == name);
    found.map(|(_, counted)| counted)
}

/// The virtual hosts with unroutable publishes within the window.
fn unroutable(node: &Node, scope: &Scope, window: Window) -> Vec<Unroutable> {
    let (bytes, messages) = (None, Some(window));
    let own = node.connections().vhosts(bytes, messages);
    let mut sums: BTreeMap<String, (u64, u64)> = BTreeMap::new();
    for report in queries::gather(node, &Ask::Vhosts { bytes, messages }, own) {
        let (dropped, returned) = sums.entry(report.name).or_default();
        *dropped += increase(&report.dropped).unwrap_or(0);
        *returned += increase(&report.returned).unwrap_or(0);
    }
    sums.retain(|vhost, sum| scope.has(vhost) && *sum != (0, 0));
    let one = |(vhost, (dropped, returned))| Unroutable {
        vhost,
        dropped,
        returned,
    };
    sums.into_iter().map(one).collect()
}

fn add_unroutable(clients: &mut Clients, channel: &ChannelReport) {
    for (exchange, numbers) in &channel.publishes {
        let counters = ["drop_unroutable", "return_unroutable"].map(|name| counter(numbers, name));
        let count: u64 = counters.iter().flatten().map(|c| c.count).sum();
        if count > 0
            && let Some(client) = client_of(clients, channel)
        {
            client.unroutable.push((exchange.clone(), count));
        }
    }
}

/// The connections among `old` with a channel that holds messages and acknowledged none in the last
/// sampling interval. Also returns whether [`EXAMINED_MAX`] excluded some.
fn suspects(all: &[ChannelReport], old: &HashSet<&str>) -> (BTreeSet<String>, bool) {
    let mut parts: HashMap<&str, usize> = HashMap::new();
    let mut idle = BTreeSet::new();
    for channel in all.iter().filter(|c| old.contains(c.connection.as_str())) {
        let name = channel.connection.as_str();
        *parts.entry(name).or_default() += 1 + channel.publishes.len() + channel.deliveries.len();
        let is_acking = counter(&channel.numbers, "ack").is_some_and(|acks| acks.rate > 0.0);
        if channel.unacknowledged > 0 && !is_acking {
            idle.insert(name);
        }
    }
    let (mut left, mut chosen) = (EXAMINED_MAX, BTreeSet::new());
    for name in &idle {
        if let Some(rest) = left.checked_sub(parts[name]) {
            left = rest;
            chosen.insert((*name).to_owned());
        }
    }
    let skipped = chosen.len() < idle.len();
    (chosen, skipped)
}

fn add_unacked(clients: &mut Clients, channel: &ChannelReport) {
    let within = |name| counter(&channel.numbers, name).map_or(Some(0), increase);
    if channel.unacknowledged > 0
        && let [Some(pushed), Some(fetched), Some(acked)] = ["deliver", "get", "ack"].map(within)
        && let Some(client) = client_of(clients, channel)
    {
        // A channel has counters for a limited number of queues. Its consumers name the others.
        let count = |numbers: &Numbers, name: &str| counter(numbers, name).map_or(0, |c| c.count);
        let has_unacked = |of: &Numbers| count(of, "deliver") + count(of, "get") > count(of, "ack");
        let counted = channel.deliveries.iter().filter(|(.., of)| has_unacked(of));
        let mut queues: Vec<u64> = counted.map(|(id, ..)| *id).collect();
        if queues.is_empty() {
            queues.extend(channel.consumers.iter().map(|consumer| consumer.queue_id));
        }
        client.channels.push(Channel {
            unacked: channel.unacknowledged,
            delivered: pushed + fetched,
            acked,
            queues,
        });
    }
}
