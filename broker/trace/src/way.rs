//! What all nodes have seen of a message, put together: the way that it went.

use std::collections::{BTreeMap, BTreeSet};

use leveret_queue::{QueueId, Seq};
use serde::{Deserialize, Serialize};

use super::event::{Client, Event, Ids, What};
use super::ring::Page;
use super::watch::Asked;

/// What a node has seen.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Seen {
    /// The node's name.
    pub node: String,
    /// What it has seen.
    #[serde(flatten)]
    pub page: Page,
}

/// The name of a queue, and its virtual host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueName {
    /// The virtual host.
    pub vhost: String,
    /// The name.
    pub name: String,
}

/// Picks what concerns the messages that are asked for out of what nodes have seen, as it comes.
#[derive(Debug, Default)]
pub struct Way {
    /// Messages in queues that are known to be meant.
    places: BTreeSet<(QueueId, Seq)>,
    /// Those of them that have left.
    left: BTreeSet<(QueueId, Seq)>,
    /// What was published of what is asked for: a refusal does not say by which queue.
    published: BTreeSet<Ids>,
    /// Names of queues, also of those that are gone by now.
    queues: BTreeMap<QueueId, QueueName>,
}

/// An event, and the node that saw it.
pub type SeenAt = (String, Event);

impl Way {
    /// Takes over names of queues.
    pub fn name(&mut self, queues: BTreeMap<QueueId, QueueName>) {
        self.queues.extend(queues);
    }

    /// The name of a queue, or its number.
    pub fn queue(&self, id: QueueId) -> String {
        match self.queues.get(&id) {
            Some(queue) => queue.name.clone(),
            None => format!("(deleted queue {id})"),
        }
    }

    /// Whether an event is about what is asked for, by what it says itself.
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
            // What is known by number only, or by its ids, is meant if these are.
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

    /// What of these events concerns the messages that are asked for, in the order of time.
    pub fn pick(&mut self, asked: &Asked, seen: Vec<SeenAt>) -> Vec<SeenAt> {
        // Nodes tell of the same message each in its own time: first all numbers, then what is known by them.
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
        // What one node saw is in its order; of what several saw in one millisecond the publish is the first.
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

    /// The messages that are meant among those that it is about.
    fn known(&self, what: &What) -> impl Iterator<Item = &(QueueId, Seq)> + use<'_> {
        let places = what.places().map(|places| self.places.range(places));
        places.into_iter().flatten()
    }

    /// Whether it says something of messages that are still there: a queue goes with what is left in it, and every node says so.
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

    /// An event for people: what, and its details.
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
