//! Merges the trace events of all nodes into a timeline of the watched messages.
//!
//! An event has the message's ids only where the message is at hand. Other events, such as a
//! removal, name only a queue and a sequence number. The timeline therefore first learns the
//! sequence numbers that belong to the ids, and then collects the events for those numbers.

use std::collections::{BTreeMap, BTreeSet};

use leveret_bytes::QueueId;
use leveret_queue::Seq;
use serde::{Deserialize, Serialize};

use super::event::{Client, Event, EventKind, Ids};
use super::pattern::Pattern;
use super::ring::Page;
use super::watch::WatchRequest;

/// A node's reply to a poll.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeEvents {
    /// The node's name.
    pub node: String,
    /// The node's new events.
    #[serde(flatten)]
    pub page: Page,
}

/// A queue's name and virtual host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueName {
    /// The queue's virtual host.
    pub vhost: String,
    /// The queue's name.
    pub name: String,
}

/// Selects and orders the events that concern one watch, over successive polls.
#[derive(Debug, Default)]
pub struct Timeline {
    /// The (queue, sequence number) of each message known to match.
    places: BTreeSet<(QueueId, Seq)>,
    /// The matching messages that have left their queues.
    left: BTreeSet<(QueueId, Seq)>,
    /// The ids of matching publishes. Refusals are matched by these, since they name no queue.
    published: BTreeSet<Ids>,
    /// Queue names by id, including those of deleted queues.
    queues: BTreeMap<QueueId, QueueName>,
}

/// An event with the name of the node that recorded it.
pub type NodeEvent = (String, Event);

impl Timeline {
    /// Adds queue names for matching and display.
    pub fn add_queue_names(&mut self, queues: BTreeMap<QueueId, QueueName>) {
        self.queues.extend(queues);
    }

    /// Returns a queue's name, or a placeholder with its id if the name is unknown.
    pub fn queue(&self, id: QueueId) -> String {
        match self.queues.get(&id) {
            Some(queue) => queue.name.clone(),
            None => format!("(deleted queue {id})"),
        }
    }

    /// Whether an event matches the watch by its own fields.
    fn matches(&self, request: &WatchRequest, event: &Event) -> bool {
        let is = |wanted: &Option<String>, there: &Option<String>| match wanted {
            Some(_) => wanted == there,
            None => true,
        };
        let of_queue = |id: QueueId, further: &[String]| {
            let known = self.queues.get(&id);
            known.is_none_or(|queue| queue.vhost == request.vhost)
                && request.queue.as_ref().is_none_or(|wanted| {
                    known.is_some_and(|queue| queue.name == *wanted) || further.contains(wanted)
                })
        };
        let concerns = match &event.what {
            EventKind::Published { client, queues, .. } => {
                client.vhost == request.vhost
                    && request
                        .queue
                        .as_ref()
                        .is_none_or(|wanted| queues.contains(wanted))
            }
            EventKind::DeadLettered { queue, queues, .. } => of_queue(*queue, queues),
            // These match only through an earlier event with the same sequence number or ids.
            EventKind::Refused { .. }
            | EventKind::Gone { .. }
            | EventKind::QueueDeleted { .. }
            | EventKind::Unknown => return false,
            EventKind::Logged { queue, .. }
            | EventKind::Delivered { queue, .. }
            | EventKind::Settled { queue, .. } => of_queue(*queue, &[]),
        };
        // A node of the previous release records no headers.
        let has_header = |(name, pattern): &(String, String)| match event.ids.headers.get(name) {
            Some(text) => Pattern::new(pattern).matches(text.as_bytes()),
            None => self.known(&event.what).next().is_some(),
        };
        concerns
            && request.header.as_ref().is_none_or(has_header)
            && is(&request.message_id, &event.ids.message_id)
            && is(&request.correlation_id, &event.ids.correlation_id)
    }

    /// Returns the events that concern the watched messages, in time order.
    pub fn select(&mut self, request: &WatchRequest, seen: Vec<NodeEvent>) -> Vec<NodeEvent> {
        // Events from different nodes arrive in any order, so collect the matching sequence numbers
        // first.
        for (_, event) in &seen {
            if !self.matches(request, event) {
                continue;
            }
            self.places.extend(event.what.place());
            if matches!(event.what, EventKind::Published { .. }) {
                self.published.insert(event.ids.clone());
            }
        }
        let mut picked: Vec<NodeEvent> = seen
            .into_iter()
            .filter(|(_, event)| match &event.what {
                EventKind::Gone { .. } | EventKind::QueueDeleted { .. } => {
                    self.known(&event.what).next().is_some()
                }
                EventKind::Refused { .. } => self.published.contains(&event.ids),
                _ => self.matches(request, event),
            })
            .collect();
        // Within one millisecond, publishes come first. Other events keep their node's order.
        picked.sort_by(|(a_node, a), (b_node, b)| {
            (a.at_ms, is_later(&a.what), a_node, a.number).cmp(&(
                b.at_ms,
                is_later(&b.what),
                b_node,
                b.number,
            ))
        });
        picked.retain(|(_, event)| self.is_new(&event.what));
        picked
    }

    /// The matching messages that an event covers.
    pub(crate) fn known(
        &self,
        what: &EventKind,
    ) -> impl Iterator<Item = &(QueueId, Seq)> + use<'_> {
        let places = what.places().map(|places| self.places.range(places));
        places.into_iter().flatten()
    }

    /// Whether to report an event. Every node records a queue's deletion, so it is reported only if
    /// it removes a message that had not left yet. So is a purge, whose range includes gaps.
    fn is_new(&mut self, what: &EventKind) -> bool {
        let is_deleted = matches!(what, EventKind::QueueDeleted { .. });
        if !is_deleted && !matches!(what, EventKind::Gone { .. }) {
            return true;
        }
        let is_purge = what.is_purge();
        let mut is_new = !is_deleted && !is_purge;
        let places: Vec<_> = self.known(what).copied().collect();
        for place in places {
            is_new |= self.left.insert(place);
        }
        is_new
    }

    /// Formats an event for display, as (kind, details). `is_verbose` adds groups and log entries.
    pub fn describe(&self, what: &EventKind, is_verbose: bool) -> (&'static str, String) {
        let by = |client: &Client| {
            format!(
                "{} ({}), user {}",
                client.connection, client.channel, client.user
            )
        };
        let at = |queue: &QueueId, seq: &Seq| format!("{} #{seq}", self.queue(*queue));
        let entry = |index: &Option<u64>| match index {
            Some(index) if is_verbose => format!(", entry {index}"),
            _ => String::new(),
        };
        let in_log = |group, index| {
            if is_verbose {
                format!(" in group {group}{}", entry(index))
            } else {
                String::new()
            }
        };
        match what {
            EventKind::Published {
                client,
                exchange,
                routing_keys,
                queues,
                more_queues,
                bytes,
                transaction,
            } => {
                let is_reply = |key: &String| key.starts_with("amq.rabbitmq.reply-to.");
                let to = match (queues.is_empty(), more_queues) {
                    (true, _) if exchange.is_empty() && routing_keys.iter().any(is_reply) => {
                        "a direct reply's address".to_owned()
                    }
                    (true, _) => "no queue".to_owned(),
                    (false, 0) => queues.join(", "),
                    (false, more) => format!("{} and {more} more", queues.join(", ")),
                };
                let tx = if *transaction {
                    " if its transaction commits"
                } else {
                    ""
                };
                let keys = routing_keys.join("', '");
                let text = format!(
                    "by {}, exchange '{exchange}', key '{keys}', {bytes} bytes, routed to {to}{tx}",
                    by(client)
                );
                ("published", text)
            }
            EventKind::Logged {
                group,
                index,
                queue,
                seq,
            } => (
                if is_verbose { "logged" } else { "enqueued" },
                format!("{}{}", at(queue, seq), in_log(group, index)),
            ),
            EventKind::Refused { group, index } => {
                ("refused", format!("by a queue{}", in_log(group, index)))
            }
            EventKind::QueueDeleted { queue } => {
                ("gone", format!("{}: queue deleted", self.queue(*queue)))
            }
            EventKind::Delivered {
                client,
                consumer_tag,
                queue,
                seq,
                redelivered,
                no_ack,
            } => {
                let to = match consumer_tag {
                    Some(tag) => format!("to consumer {tag} on {}", by(client)),
                    None => format!("got by {}", by(client)),
                };
                let again = if *redelivered { ", redelivered" } else { "" };
                let done = if *no_ack {
                    ", without acknowledgement"
                } else {
                    ""
                };
                ("delivered", format!("{} {to}{again}{done}", at(queue, seq)))
            }
            EventKind::Settled {
                client,
                how,
                queue,
                seq,
            } => {
                let text = match how.as_str() {
                    "returned" => format!("{}, unanswered by {}", at(queue, seq), by(client)),
                    _ => format!("{} by {}", at(queue, seq), by(client)),
                };
                (settle_label(how), text)
            }
            EventKind::DeadLettered {
                why,
                exchange,
                queues,
                queue,
                seq,
                stuck,
            } => {
                let to = if queues.is_empty() {
                    "no queue".to_owned()
                } else {
                    queues.join(", ")
                };
                let text = format!(
                    "{}: {why}, exchange '{exchange}', routed to {to}",
                    at(queue, seq)
                );
                let kind = match why.as_str() {
                    _ if *stuck => "stuck",
                    _ if queues.is_empty() => "dropped",
                    "due" => "passed on",
                    _ => "dead-lettered",
                };
                (kind, text)
            }
            EventKind::Unknown => ("unknown", String::new()),
            EventKind::Gone {
                queue,
                first,
                count,
                why,
                index,
            } => {
                let rest = match count {
                    0 | 1 => String::new(),
                    count => format!(" and {} behind it", count - 1),
                };
                // The log has one reason for both.
                let why = if why == "acked" {
                    "acked or moved"
                } else {
                    why
                };
                (
                    "gone",
                    format!("{}{rest}: {why}{}", at(queue, first), entry(index)),
                )
            }
        }
    }
}

fn is_later(what: &EventKind) -> bool {
    !matches!(what, EventKind::Published { .. })
}

fn settle_label(how: &str) -> &'static str {
    match how {
        "acked" => "acked",
        "rejected" => "rejected",
        "requeued" => "requeued",
        _ => "returned",
    }
}
