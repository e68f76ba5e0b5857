//! The clients that a node refuses or holds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leveret_bytes::QueueId;
use leveret_config::Protocol;
use leveret_doctor::service::{Refusal, Service, SessionFacts, Step};
use leveret_node::outbox::ChannelReport;
use leveret_node::session::{RefusedStep, SessionSnapshot};
use leveret_node::{ConnectionInfo, Node};
use leveret_stats::{MessageStats, Window};

use super::clients::{counter, increase};
use crate::listeners::{admission, optional};

/// Limit on the sessions in an answer.
const SESSIONS_MAX: usize = 5_000;
/// Limit on the exchanges with unroutable messages in an answer.
const EXCHANGES_MAX: usize = 1_000;

/// This node's facts over the last `window_s` seconds.
pub(crate) fn own(node: &Node, window_s: u64) -> Service {
    let barriers = admission::barriers(node).into_iter();
    let mut service = Service {
        barriers: barriers.map(|barrier| barrier.1).collect(),
        refusals: refusals(node, window_s.saturating_mul(1000)),
        open_websockets: open_websockets(node),
        rejected_peers: node.admin().peers().rejections(),
        written_bytes_per_s: super::probe::written_bytes_per_s(node, window_s),
        machine_bytes: leveret_host::machine::machine_memory_bytes(),
        ..Service::default()
    };
    service.barriers.dedup();
    add_unroutable(node, window_s, &mut service);
    // The real process's figures would change a seed's trace.
    if !leveret_host::is_simulated() {
        service.os_pid = std::process::id();
        service.client_descriptors = leveret_net::descriptors_for_connections();
    }
    let owners: BTreeSet<_> = node
        .topology()
        .queues()
        .filter_map(|queue| queue.exclusive_owner)
        .collect();
    for (info, channels, snapshot) in node.sessions().survey() {
        for queue in polled_queues(&channels)
            .into_iter()
            .filter(|_| !info.for_http)
        {
            *service.pollers.entry(queue).or_default() += 1;
        }
        let mut session = session(node, (&info, &channels, &snapshot), window_s);
        session.closing_discards |= owners.contains(&info.id);
        if session.is_notable() {
            service.sessions.push(session);
        }
    }
    service.is_truncated = service.sessions.len() > SESSIONS_MAX;
    service.sessions.truncate(SESSIONS_MAX);
    service
}

/// Whether a queue's or a channel's counters show a basic.get.
pub(super) fn has_polls(stats: &MessageStats) -> bool {
    stats.get + stats.get_no_ack + stats.get_empty > 0
}

/// The queues that a connection's open channels have polled.
fn polled_queues(channels: &[ChannelReport]) -> BTreeSet<QueueId> {
    let flows = channels.iter().flat_map(|channel| channel.flow.queues());
    let polled = flows.filter(|flow| has_polls(&flow.tally.stats()));
    polled.map(|flow| flow.queue.id).collect()
}

fn add_unroutable(node: &Node, window_s: u64, service: &mut Service) {
    // The totals of the virtual hosts are read at a whole second too.
    let since_ms = (node.now_ms() / 1000).saturating_sub(window_s) * 1000;
    let all = node.exchange_flows().unroutable_since(since_ms);
    for (vhost, exchange, counts, keys) in all.into_iter().take(EXCHANGES_MAX) {
        (service.unroutable).push((vhost.clone(), exchange.clone(), counts));
        service.unroutable_keys.push((vhost, exchange, keys));
    }
    let window = Duration::from_secs(window_s);
    (service.dropped_letters).extend(node.queue_reports().dropped_letters(window));
}

/// The WebSocket listeners that admit every origin, if `guest` need not be local and needs no
/// secret there: it has its default password, or it is the user of anonymous clients.
fn open_websockets(node: &Node) -> Vec<(String, String)> {
    let settings = node.sessions().protocols();
    let is_open = |protocol: Protocol| {
        let origins = &settings.of(protocol).origins;
        let logins = settings.anonymous_login(protocol).into_iter();
        let mut logins = logins
            .chain([("guest", "guest")])
            .filter(|login| login.0 == "guest")
            .filter(|(user, password)| !node.config().access.confines(user, password.as_bytes()));
        protocol.is_web()
            && (origins.is_empty() || origins.iter().any(|origin| origin == "*"))
            && logins.any(|(user, password)| {
                node.topology()
                    .authenticate(user, password.as_bytes())
                    .is_ok()
            })
    };
    let all = optional::addresses(node).into_iter();
    all.filter(|(protocol, _)| is_open(*protocol))
        .map(|(protocol, at)| (protocol.key().to_owned(), at.address.to_string()))
        .collect()
}

fn refusals(node: &Node, window_ms: u64) -> Vec<Refusal> {
    let mut all = Vec::new();
    for (client, run) in node.sessions().refusals() {
        if node.now_ms().saturating_sub(run.last_ms) <= window_ms {
            let step = match client.step {
                RefusedStep::Login => Step::Login,
                RefusedStep::Open => Step::Open,
                RefusedStep::Request(code) => Step::Request(code),
                RefusedStep::Publish => Step::Publish,
            };
            let lasted_ms = run.last_ms.saturating_sub(run.first_ms);
            let mut refusal = Refusal::new(step, run.count, lasted_ms, run.reason);
            (refusal.user, refusal.vhost) = (client.user, client.vhost);
            refusal.host = client.host.to_string();
            all.push(refusal);
        }
    }
    for run in admission::failed_handshakes(node) {
        if run.last.elapsed().as_millis() <= window_ms.into() {
            let lasted_ms = (run.last - run.first).as_millis() as u64;
            all.push(Refusal::new(
                Step::Handshake,
                run.count,
                lasted_ms,
                run.reason,
            ));
        }
    }
    all
}

fn session(
    node: &Node,
    (info, channels, snapshot): (&ConnectionInfo, &[ChannelReport], &SessionSnapshot),
    window_s: u64,
) -> SessionFacts {
    let mut session = SessionFacts {
        pid: leveret_stats::pid(node.name(), info.id, 0),
        wait: snapshot.wait.map(|(ms, what)| (ms, what.to_owned())),
        ..SessionFacts::default()
    };
    for consumer in channels.iter().flat_map(|channel| &channel.consumers) {
        session.closing_discards |=
            consumer.queue.auto_delete || consumer.no_ack && snapshot.has_unsent;
        session
            .unsent
            .extend(snapshot.has_unsent.then_some(consumer.queue.id));
    }
    let mut old: BTreeMap<(u16, QueueId), u64> = BTreeMap::new();
    for (&(number, queue, age_s), count) in &snapshot.unacked {
        if u64::from(age_s) > window_s {
            *old.entry((number, queue)).or_default() += count;
        }
    }
    let window = Window::at(node.now_ms().saturating_sub(window_s.saturating_mul(1000)));
    for ((number, queue), count) in old {
        let channel = channels.iter().find(|channel| channel.number == number);
        if channel.is_some_and(|channel| !has_acked(channel, queue, window)) {
            session.held.push((queue, count));
        }
    }
    session
}

/// Whether a channel has acknowledged a message of `queue` within the window.
fn has_acked(channel: &ChannelReport, queue: QueueId, window: Window) -> bool {
    // A channel has counters for a limited number of queues. Its total stands in for the others.
    let queues = channel.flow.queues();
    let of_queue = queues.iter().find(|flow| flow.queue.id == queue);
    let numbers = of_queue
        .map_or(&channel.flow.all, |flow| &flow.tally)
        .numbers(Some(window));
    counter(&numbers, "ack").is_some_and(|acks| increase(acks) != Some(0))
}
