//! Polls nodes for trace events, and merges the events into a timeline of the watched messages.

use std::collections::{BTreeMap, BTreeSet};

use leveret_queue::{QueueId, Seq};
use serde::{Deserialize, Serialize};

use super::event::{Client, Event, Ids, What};
use super::ring::Page;
use super::watch::Asked;

/// A node's reply to a poll.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Seen {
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
pub struct Way {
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
pub type SeenAt = (String, Event);

impl Way {
    /// Adds queue names for matching and display.
    pub fn name(&mut self, queues: BTreeMap<QueueId, QueueName>) {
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
    fn is_meant(&self, asked: &Asked, event: &Event) -> bool {
        let is = |wanted: &Option<String>, there: &Option<String>| match wanted {
            Some(_) => wanted == there,
            None => true,
        };
        let of_queue = |id: QueueId, further: &[String]| {
            let known = self.queues.get(&id);
            known.is_none_or(|queue| queue.vhost == asked.vhost)
                && asked.queue.as_ref().is_none_or(|wanted| {
                    known.is_some_and(|queue| queue.name == *wanted) || further.contains(wanted)
                })
        };
        let concerns = match &event.what {
            What::Published { client, queues, .. } => {
                client.vhost == asked.vhost
                    && asked
                        .queue
                        .as_ref()
                        .is_none_or(|wanted| queues.contains(wanted))
            }
            What::DeadLettered { queue, queues, .. } => of_queue(*queue, queues),
            // These match only through an earlier event with the same sequence number or ids.
            What::Refused { .. }
            | What::Gone { .. }
            | What::CameBack { .. }
            | What::QueueDeleted { .. } => return false,
            What::Logged { queue, .. }
            | What::Delivered { queue, .. }
            | What::Settled { queue, .. } => of_queue(*queue, &[]),
        };
        concerns
            && is(&asked.message_id, &event.ids.message_id)
            && is(&asked.correlation_id, &event.ids.correlation_id)
    }

    /// Returns the events that concern the watched messages, in time order.
    pub fn pick(&mut self, asked: &Asked, seen: Vec<SeenAt>) -> Vec<SeenAt> {
        // Events from different nodes arrive in any order, so collect the matching sequence numbers
        // first.
        for (_, event) in &seen {
            if !self.is_meant(asked, event) {
                continue;
            }
            self.places.extend(event.what.place());
            if matches!(event.what, What::Published { .. }) {
                self.published.insert(event.ids.clone());
            }
        }
        let mut picked: Vec<SeenAt> = seen
            .into_iter()
            .filter(|(_, event)| match &event.what {
                What::Gone { .. } | What::CameBack { .. } | What::QueueDeleted { .. } => {
                    self.known(&event.what).next().is_some()
                }
                What::Refused { .. } => self.published.contains(&event.ids),
                _ => self.is_meant(asked, event),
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
        picked.retain(|(_, event)| self.is_news(&event.what));
        picked
    }

    /// The matching messages that an event covers.
    fn known(&self, what: &What) -> impl Iterator<Item = &(QueueId, Seq)> + use<'_> {
        let places = what.places().map(|places| self.places.range(places));
        places.into_iter().flatten()
    }

    /// Whether to report an event. Every node records a queue's deletion, so it is reported only if
    /// it removes a message that had not left yet.
    fn is_news(&mut self, what: &What) -> bool {
        let is_deleted = matches!(what, What::QueueDeleted { .. });
        if !is_deleted && !matches!(what, What::Gone { .. }) {
            return true;
        }
        let mut news = !is_deleted;
        let places: Vec<_> = self.known(what).copied().collect();
        for place in places {
            news |= self.left.insert(place);
        }
        news
    }

    /// Formats an event for display, as (kind, details).
    pub fn describe(&self, what: &What) -> (&'static str, String) {
        let by = |client: &Client| {
            format!(
                "{} ({}), user {}",
                client.connection, client.channel, client.user
            )
        };
        let at = |queue: &QueueId, seq: &Seq| format!("{} #{seq}", self.queue(*queue));
        let entry = |index: &Option<u64>| match index {
            Some(index) => format!(", entry {index}"),
            None => String::new(),
        };
        match what {
            What::Published {
                client,
                exchange,
                routing_keys,
                queues,
                more_queues,
                bytes,
                transaction,
            } => {
                let to = match (queues.is_empty(), more_queues) {
                    (true, _) => "no queue".to_owned(),
                    (false, 0) => queues.join(", "),
                    (false, more) => format!("{} and {more} more", queues.join(", ")),
                };
                let tx = if *transaction {
                    ", in a transaction"
                } else {
                    ""
                };
                let keys = routing_keys.join("', '");
                let text = format!(
                    "by {}, exchange '{exchange}', key '{keys}', {bytes} bytes{tx}, routed to {to}",
                    by(client)
                );
                ("published", text)
            }
            What::Logged {
                group,
                index,
                queue,
                seq,
            } => (
                "logged",
                format!("{} in group {group}{}", at(queue, seq), entry(index)),
            ),
            What::Refused { group, index } => (
                "refused",
                format!("a queue of group {group} is full{}", entry(index)),
            ),
            What::QueueDeleted { queue } => {
                ("gone", format!("{}: queue deleted", self.queue(*queue)))
            }
            What::Delivered {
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
            What::Settled {
                client,
                how,
                queue,
                seq,
            } => {
                let text = match how.as_str() {
                    "returned" => format!("{} as {} closed", at(queue, seq), by(client)),
                    _ => format!("{} by {}", at(queue, seq), by(client)),
                };
                (word(how), text)
            }
            What::DeadLettered {
                why,
                exchange,
                queues,
                queue,
                seq,
            } => {
                let to = match queues.is_empty() {
                    true => "no queue".to_owned(),
                    false => queues.join(", "),
                };
                let text = format!(
                    "{}: {why}, exchange '{exchange}', routed to {to}",
                    at(queue, seq)
                );
                ("dead-lettered", text)
            }
            What::CameBack {
                queue,
                seq,
                times,
                index,
            } => {
                let text = format!("{}, {times} times by now{}", at(queue, seq), entry(index));
                ("came back", text)
            }
            What::Gone {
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
                (
                    "gone",
                    format!("{}{rest}: {why}{}", at(queue, first), entry(index)),
                )
            }
        }
    }
}

fn is_later(what: &What) -> bool {
    !matches!(what, What::Published { .. })
}

fn word(how: &str) -> &'static str {
    match how {
        "acked" => "acked",
        "rejected" => "rejected",
        "requeued" => "requeued",
        _ => "returned",
    }
}
