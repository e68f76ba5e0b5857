//! The facts about connections and their unroutable publishes.

use std::collections::BTreeMap;

use leveret_doctor::facts::{Channel, Connection, Facts, Publishing, Scope, Unroutable};
use leveret_doctor::service::Service;
use leveret_node::Node;
use leveret_stats::{ChannelReport, Channels, ConnectionReport, Counted, Flow, Numbers, Window};

use crate::status::query;

/// A channel's counters of dropped and returned messages.
const UNROUTABLE: [&str; 2] = ["drop_unroutable", "return_unroutable"];

/// Connections by node and name. Two nodes can have the same name behind a proxy.
type Clients = BTreeMap<(String, String), Connection>;

/// Fills in the connections, the pollers, the unroutable publishes and the limits. Needs
/// [`Facts::services`].
pub(super) fn gather(node: &Node, scope: &Scope, facts: &mut Facts) {
    let window = Window::at(node.now_ms().saturating_sub(facts.window_s * 1000));
    facts.unroutable = unroutable(node, scope, window);
    let reports = node.ask_all(&query::Connections(None)).concat();
    super::settings::gather(node, &reports, facts);
    let mut clients: Clients = reports.iter().map(client).collect();
    if !facts.unroutable.is_empty() {
        let channels = node
            .ask_all(&query::Channels(Channels::All, Some(window)))
            .concat();
        for channel in &channels {
            add_unroutable(&mut clients, channel);
        }
        for sum in &mut facts.unroutable {
            add_exchanges(sum, &facts.services, &channels);
        }
    }
    for queue in &mut facts.queues {
        let services = facts.services.values();
        queue.pollers = services
            .filter_map(|service| service.pollers.get(&queue.id))
            .sum();
    }
    let sessions = facts.sessions();
    for client in clients.values_mut() {
        // Each queue counts as a channel of its own, so that acks for another do not hide it.
        let held = sessions
            .get(&*client.pid)
            .into_iter()
            .flat_map(|session| &session.held);
        client
            .channels
            .extend(held.map(|&(queue, unacked)| Channel {
                unacked,
                queues: vec![queue],
                ..Channel::default()
            }));
    }
    facts.channels_skipped = facts.services.values().any(|service| service.is_truncated);
    facts.connections = clients.into_values().collect();
}

fn client(report: &ConnectionReport) -> ((String, String), Connection) {
    let connection = Connection {
        name: report.name.clone(),
        client_name: report
            .client_name
            .clone()
            .or_else(|| Some(report.client_properties["client_id"].as_str()?.to_owned())),
        pid: leveret_stats::pid(&report.node, report.id, 0),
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
pub(super) fn increase(counted: &Counted) -> Option<u64> {
    Some(counted.count.saturating_sub(*counted.samples.first()?))
}

/// The counter with this name. A counter that is 0 is absent.
pub(super) fn counter<'a>(numbers: &'a Numbers, name: &str) -> Option<&'a Counted> {
    let found = numbers.iter().find(|(key, _)| key == name);
    found.map(|(_, counted)| counted)
}

/// The virtual hosts with unroutable publishes within the window.
fn unroutable(node: &Node, scope: &Scope, window: Window) -> Vec<Unroutable> {
    let (bytes, messages) = (None, Some(window));
    let mut sums: BTreeMap<String, (u64, u64)> = BTreeMap::new();
    for report in node.ask_all(&query::Vhosts { bytes, messages }).concat() {
        let (dropped, returned) = sums.entry(report.name).or_default();
        *dropped += increase(&report.dropped).unwrap_or(0);
        *returned += increase(&report.returned).unwrap_or(0);
    }
    sums.retain(|vhost, sum| scope.has(vhost) && *sum != (0, 0));
    let one = |(vhost, (dropped, returned))| Unroutable {
        vhost,
        dropped,
        returned,
        exchanges: BTreeMap::new(),
    };
    sums.into_iter().map(one).collect()
}

/// A counter's increase within the window, or its total if it has no samples.
fn recent(counted: &Counted) -> u64 {
    increase(counted).unwrap_or(counted.count)
}

/// Names the exchanges of a virtual host's unroutable messages. The channels add the messages that
/// came after the nodes' answers, and those of a node that has not named its exchanges.
fn add_exchanges(
    sum: &mut Unroutable,
    services: &BTreeMap<String, Service>,
    channels: &[ChannelReport],
) {
    for (vhost, exchange, counts) in services.values().flat_map(|service| &service.unroutable) {
        if *vhost == sum.vhost {
            let [dropped, returned] = sum.exchanges.entry(exchange.clone()).or_default();
            *dropped += counts[0];
            *returned += counts[1];
        }
    }
    let channels = channels.iter().filter(|channel| channel.vhost == sum.vhost);
    for (exchange, numbers) in channels.flat_map(|channel| &channel.publishes) {
        let counts = UNROUTABLE.map(|name| counter(numbers, name).map_or(0, recent));
        if counts != [0, 0] {
            sum.exchanges.entry(exchange.clone()).or_insert(counts);
        }
    }
}

/// Adds the exchanges at which a channel's publishes were unroutable within the window.
fn add_unroutable(clients: &mut Clients, channel: &ChannelReport) {
    for (exchange, numbers) in &channel.publishes {
        let counters = UNROUTABLE.map(|name| counter(numbers, name));
        let count: u64 = counters.iter().flatten().map(|c| c.count).sum();
        if counters.iter().flatten().any(|counted| recent(counted) > 0)
            && let Some(client) = client_of(clients, channel)
        {
            client.unroutable.push((exchange.clone(), count));
        }
    }
}
