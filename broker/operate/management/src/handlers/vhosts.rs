//! Virtual hosts.

use leveret_bytes::QueueId;
use leveret_stats::{
    Counted, Form, ListedVhost, MessageStats, Numbers, QueueSelection, Ranges, ReportsByQueue,
    VhostReport, Window,
};
use leveret_topology::{NodeInfo, VHost};
use rustc_hash::FxHashMap;
use serde_json::{Map, Value};

use super::users::tags;
use crate::call::Call;
use crate::operations::vhosts::VhostChange;
use crate::rates::{self, Samples};
use crate::reply::{Failure, Reply, Result};
use crate::totals::Totals;
use crate::{json, listed};

/// The names of the nodes that are up and reachable. The caller must not hold the metadata lock,
/// because a second read lock would deadlock with a waiting writer.
fn running_nodes(call: &Call) -> Vec<String> {
    let topology = call.topology();
    let is_up = |node: &&NodeInfo| node.up && call.api.cluster.is_reachable(node.id);
    let up = topology.nodes().filter(is_up);
    let mut names: Vec<String> = up.map(|node| node.name.to_string()).collect();
    if names.is_empty() {
        names.push(call.api.node.name().to_owned());
    }
    names
}

fn basic(call: &Call, vhost: &VHost, nodes: &[String]) -> Map<String, Value> {
    let vhost = ListedVhost {
        vhost,
        mode: call.api.mode(),
        defaults_to_quorum: call.api.config().queues.defaults_to_quorum,
        nodes,
        is_in_minority: call.api.node.is_in_minority(),
    };
    listed::fields(&vhost, Form::Http)
}

/// The ids of a virtual host's queues.
fn queues_of(vhost: &VHost) -> Vec<QueueId> {
    vhost.queues().iter().map(|queue| queue.id).collect()
}

/// Adds the totals of these queues. This is slow for many queues, so do not hold the metadata lock.
fn put_totals(
    out: &mut Map<String, Value>,
    call: &Call,
    queues: &[QueueId],
    reports: &ReportsByQueue,
    ranges: Ranges,
) {
    if queues.is_empty() {
        return;
    }
    let series = call.api.samples().queues(queues, ranges);
    Totals::of(call, queues, reports).put(out, &series, ranges.lengths);
}

/// The message counters of the channels of some virtual hosts, in the order of
/// [`MessageStats::NAMES`].
#[derive(Default)]
pub(super) struct MessageSums([Counted; MessageStats::NAMES.len()]);

impl MessageSums {
    pub(super) fn add(&mut self, counters: Vec<Counted>) {
        for (sum, more) in self.0.iter_mut().zip(counters) {
            *sum += more;
        }
    }

    /// The counters that are not zero.
    pub(super) fn numbers(&self) -> Numbers {
        let all = MessageStats::NAMES.iter().zip(&self.0);
        let used = all.filter(|(_, counted)| counted.count > 0);
        used.map(|(name, counted)| ((*name).into(), counted.clone()))
            .collect()
    }
}

/// Connection and channel traffic by virtual host name, summed over all nodes.
fn flows(
    call: &Call,
    bytes: Option<Window>,
    messages: Option<Window>,
) -> FxHashMap<String, (VhostReport, MessageSums)> {
    let mut all: FxHashMap<String, (VhostReport, MessageSums)> = FxHashMap::default();
    for report in call.api.traffic.vhosts(bytes, None) {
        let (sum, _) = all.entry(report.name).or_default();
        sum.received_bytes += report.received_bytes;
        sum.sent_bytes += report.sent_bytes;
    }
    for (name, counters) in call.api.traffic.vhost_messages(messages) {
        all.entry(name).or_default().1.add(counters);
    }
    all
}

/// Adds traffic statistics. As in RabbitMQ, a virtual host that never had a connection has none.
fn put_flow(
    out: &mut Map<String, Value>,
    (flow, sums): &(VhostReport, MessageSums),
    bytes: Option<Window>,
    messages: Option<Window>,
) {
    rates::put_counted(out, "recv_oct", &flow.received_bytes, bytes);
    rates::put_counted(out, "send_oct", &flow.sent_bytes, bytes);
    // Omit `message_stats` if there are no queues and no messages.
    if out.contains_key("messages") || sums.0.iter().any(|counted| counted.count > 0) {
        let mut stats = Map::new();
        for (name, counted) in MessageStats::NAMES.iter().zip(&sums.0) {
            rates::put_counted(&mut stats, name, counted, messages);
        }
        out.insert("message_stats".to_owned(), Value::Object(stats));
    }
}

pub fn list(call: &Call) -> Result {
    let ranges = call.ranges()?;
    let (mut items, queues): (Vec<_>, Vec<_>) = {
        let nodes = running_nodes(call);
        let topology = call.topology();
        let seen = topology
            .vhosts()
            .filter(|vhost| call.caller.sees(&topology, vhost.name()));
        seen.map(|vhost| (basic(call, vhost, &nodes), queues_of(vhost)))
            .unzip()
    };
    if !call.omits_stats() {
        let reports = call.api.queue_counts(QueueSelection::All);
        let ranges = ranges.for_each(items.len());
        for (item, queues) in items.iter_mut().zip(&queues) {
            put_totals(item, call, queues, &reports, ranges);
        }
        let fits = |window: Option<Window>| window?.for_each(items.len());
        let (bytes, messages) = (fits(call.data_window()?), fits(call.window()?));
        let flows = flows(call, bytes, messages);
        for item in &mut items {
            let name = item.get("name").and_then(Value::as_str);
            if let Some(flow) = name.and_then(|name| flows.get(name)) {
                put_flow(item, flow, bytes, messages);
            }
        }
    }
    call.list(items.into_iter().map(Value::Object).collect(), &["name"])
}

pub fn get(call: &Call) -> Result {
    let ranges = call.ranges()?;
    let (mut item, queues) = {
        let nodes = running_nodes(call);
        let topology = call.topology();
        let vhost = topology.vhost(call.vhost()).ok_or_else(Failure::missing)?;
        (basic(call, vhost, &nodes), queues_of(vhost))
    };
    if call.omits_stats() {
        return call.one(Value::Object(item));
    }
    let reports = call.api.queue_counts(QueueSelection::All);
    put_totals(&mut item, call, &queues, &reports, ranges);
    let (bytes, messages) = (call.data_window()?, call.window()?);
    if let Some(flow) = flows(call, bytes, messages).get(call.vhost()) {
        put_flow(&mut item, flow, bytes, messages);
    }
    call.one(Value::Object(item))
}

pub(crate) fn put(call: &Call) -> Result {
    let body = call.json()?;
    let given = |name| body.get(name).filter(|value| !value.is_null());
    let queue_type = given("default_queue_type").or_else(|| given("defaultqueuetype"));
    let queue_type = queue_type.map(|value| json::text(value, "default_queue_type"));
    let change = VhostChange {
        description: json::optional_text(&body, "description")?,
        tags: given("tags").map(tags).transpose()?,
        default_queue_type: queue_type.transpose()?,
        tracing: json::optional_flag(&body, "tracing")?,
        protected_from_deletion: json::optional_flag(&body, "protected_from_deletion")?,
        creator: Some(&call.caller.name),
    };
    let made = call.operations().put_vhost(call.vhost(), change)?;
    Ok(Reply::Put { made })
}

pub fn delete(call: &Call) -> Result {
    call.operations().vhost(call.vhost())?.delete()?;
    Ok(Reply::Done)
}

fn set_protection(call: &Call, on: bool) -> Result {
    call.operations().vhost(call.vhost())?.set_protection(on)?;
    Ok(Reply::Done)
}

pub fn protect(call: &Call) -> Result {
    set_protection(call, true)
}

pub(crate) fn unprotect(call: &Call) -> Result {
    set_protection(call, false)
}

/// Checks only that the node is up, since a running node runs all virtual hosts.
pub fn start(call: &Call) -> Result {
    let node = call.param("node");
    let members = call.api.cluster.member_names();
    let known = members.iter().any(|name| name == node);
    if call.topology().vhost(call.vhost()).is_none() || !known {
        return Err(Failure::missing());
    }
    if running_nodes(call).iter().any(|name| name == node) {
        Ok(Reply::Done)
    } else {
        Err(Failure::bad_request(format!(
            "Request to node {node} failed with nodedown"
        )))
    }
}

/// Runs `work` with the rate samples.
pub(super) fn with_samples<T>(call: &Call, work: impl FnOnce(&mut Samples) -> T) -> T {
    work(&mut call.api.samples())
}
