//! `top`: the state of the nodes, and the first queues in some order.
//!
//! The node ranks the queues by the figures that it samples anyway, and asks the leaders only for
//! the rows that are shown. Only the orders by consumers and by age make them visit every queue.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_bytes::QueueId;
use leveret_ctl::protocol::{Output, Request};
use leveret_ctl::top::{Column, Selection};
use leveret_management::{ApiSlot, QueueLoad, WITHOUT_NODES, Words};
use leveret_node::Node;
use leveret_node::admin::NodeStatus;
use leveret_stats::{Cell, Listed, ListedQueue, QueueReport, RetryReport, StuckReport};
use leveret_topology::{NodeState, QueueInfo};
use rustc_hash::FxHashMap;
use serde_json::{Map, Value, json};

use super::checks::Visibility;
use super::{Result, node as this_node};
use crate::status::query::QueueRows;

/// The columns of the rates, in the order of [`QueueLoad::rates`].
const RATES: [Column; 3] = [Column::In, Column::Out, Column::Ack];

pub fn show(node: &Node, request: &Request) -> Result {
    let selection = Selection::of(request)?;
    let queues = matching(node, request);
    let figures = Figures::gather(node, selection.sort);
    let mut totals = Map::from_iter([("queues".to_owned(), queues.len().into())]);
    let busy = Vec::from_iter(queues.iter().filter(|queue| figures.has(queue.id)));
    for column in [Column::Messages, Column::Stuck].into_iter().chain(RATES) {
        let sum: f64 = busy.iter().map(|queue| figures.of(queue, column)).sum();
        totals.insert(column.field().to_owned(), json!(sum.round() as u64));
    }
    let rows = figures.rows(node, &figures.first(&queues, &selection));
    let mut value = json!({"totals": totals, "queues": rows});
    if !request.flag(WITHOUT_NODES) {
        value["nodes"] = nodes(node).into();
    }
    let text = String::new();
    Ok(Output::Report { text, value }.into())
}

/// The queues that the caller may see, and whose names have the words of `--filter`.
fn matching(node: &Node, request: &Request) -> Vec<Arc<QueueInfo>> {
    let (visibility, wanted) = (Visibility::of(request), request.option("vhost"));
    let is_shown =
        |name: &str| visibility.shows(name) && wanted.is_none_or(|wanted| wanted == name);
    let topology = node.topology();
    let vhosts = topology.vhosts().filter(|vhost| is_shown(vhost.name()));
    let mut queues = Vec::from_iter(vhosts.flat_map(|vhost| vhost.unsorted_queues().cloned()));
    drop(topology);
    if let Some(words) = request.option("filter").map(Words::new) {
        queues.retain(|queue| words.are_in(&queue.name));
    }
    queues
}

/// The figures that rank the queues. An idle queue is in none of the maps.
struct Figures {
    loads: FxHashMap<QueueId, QueueLoad>,
    retries: FxHashMap<QueueId, RetryReport>,
    stuck: BTreeMap<QueueId, StuckReport>,
    /// The consumers or the age of each queue, if the order needs them.
    surveyed: FxHashMap<QueueId, u64>,
}

impl Figures {
    fn gather(node: &Node, sort: Column) -> Figures {
        let (api, reports) = (node.extension::<ApiSlot>().get(), node.queue_reports());
        let surveyed = match sort {
            Column::Consumers => (reports.views_everywhere().into_iter())
                .filter(|view| view.depth.consumers > 0)
                .map(|view| (view.id, u64::from(view.depth.consumers)))
                .collect(),
            Column::Oldest => reports.oldest_ages_everywhere(None),
            _ => FxHashMap::default(),
        };
        Figures {
            loads: api.map(|api| api.queue_loads()).unwrap_or_default(),
            retries: reports.retry_reports_everywhere(),
            stuck: reports.stuck_reports_everywhere(),
            surveyed,
        }
    }

    fn has(&self, id: QueueId) -> bool {
        self.loads.contains_key(&id)
            || self.retries.contains_key(&id)
            || self.stuck.contains_key(&id)
    }

    fn of(&self, queue: &QueueInfo, column: Column) -> f64 {
        let id = &queue.id;
        let load = || self.loads.get(id).copied().unwrap_or_default();
        let stuck = || self.stuck.get(id).map_or(0, |report| report.messages);
        let count = match column {
            Column::Name => 0,
            Column::Messages => {
                let retrying = self.retries.get(id).map_or(0, |report| report.messages);
                // The stuck messages of a delay queue count as ready.
                let stuck =
                    Some(stuck()).filter(|stuck| *stuck > 0 && queue.delayed_exchange().is_none());
                load().ready + load().unacked + retrying + stuck.unwrap_or(0)
            }
            Column::Ready => load().ready,
            Column::Unacked => load().unacked,
            Column::Stuck => stuck(),
            Column::Consumers | Column::Oldest => self.surveyed.get(id).copied().unwrap_or(0),
            Column::In => return load().rates[0],
            Column::Out => return load().rates[1],
            Column::Ack => return load().rates[2],
        };
        count as f64
    }

    /// The selected queues: the largest figure first, and then by name.
    fn first<'q>(&self, queues: &'q [Arc<QueueInfo>], selection: &Selection) -> Vec<&'q QueueInfo> {
        // The bits of a float that is not negative sort as the float does.
        let figure = |queue| Reverse(self.of(queue, selection.sort).abs().to_bits());
        let mut ranked = Vec::from_iter(queues.iter().map(|queue| (figure(&**queue), &**queue)));
        let order = |a: &(_, &QueueInfo), b: &(Reverse<u64>, &QueueInfo)| {
            let order = (a.0, a.1.name.as_str(), a.1.vhost.as_str()).cmp(&(
                b.0,
                b.1.name.as_str(),
                b.1.vhost.as_str(),
            ));
            if selection.is_reversed {
                order.reverse()
            } else {
                order
            }
        };
        if selection.limit < ranked.len() {
            ranked.select_nth_unstable_by(selection.limit, order);
            ranked.truncate(selection.limit);
        }
        ranked.sort_unstable_by(order);
        ranked.into_iter().map(|(_, queue)| queue).collect()
    }

    /// The rows of these queues. That of a queue whose leader does not answer has no figures.
    fn rows(&self, node: &Node, queues: &[&QueueInfo]) -> Vec<Value> {
        let ids = queues.iter().map(|queue| queue.id).collect();
        let reports = node.ask_all(&QueueRows(ids)).values().flatten();
        let mut reports: FxHashMap<QueueId, QueueReport> =
            reports.map(|report| (report.id, report)).collect();
        let mut row = |info: &QueueInfo| {
            let mut row = json!({"vhost": info.vhost, "name": info.name, "state": "down"});
            let Some(mut report) = reports.remove(&info.id) else {
                return row;
            };
            report.retries = self.retries.get(&info.id).copied();
            report.stuck = self.stuck.get(&info.id).cloned();
            let queue = ListedQueue {
                info,
                node: node.name(),
                context: None,
                report: Some(&report),
            };
            for column in Column::ALL {
                row[column.field()] = if RATES.contains(&column) {
                    json!((self.of(info, column) * 10.0).round() / 10.0)
                } else {
                    queue.column(column.field()).map(Cell::into_json).into()
                };
            }
            row["state"] = if info.is_paused() {
                "paused"
            } else {
                "running"
            }
            .into();
            row
        };
        queues.iter().map(|info| row(info)).collect()
    }
}

fn nodes(node: &Node) -> Vec<Value> {
    let alarms = this_node::alarms(node);
    let one = |status: NodeStatus| {
        let state = match status.state {
            _ if status.partitioned => "unreachable",
            _ if !status.running => "down",
            _ if status.name == node.name() && node.alarms().minority() => "in a minority",
            _ if status.maintenance => "under maintenance",
            NodeState::Joining => "joining",
            NodeState::Leaving => "leaving",
            NodeState::Member => "running",
        };
        let own = alarms.iter().filter(|(name, _)| *name == status.name);
        let own = Vec::from_iter(own.map(|(_, resource)| *resource));
        json!({"name": status.name, "state": state, "alarms": own})
    };
    node.admin()
        .overview()
        .nodes()
        .into_iter()
        .map(one)
        .collect()
}
