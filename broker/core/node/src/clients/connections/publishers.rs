//! The connections and the users of this node that publish most to each queue.
//!
//! Channels count by themselves. Their counts arrive here at each sampling, before a query, and when
//! they close. A list has a fixed length and uses the Space-Saving algorithm on decaying rates, so
//! it keeps every publisher that has over a tenth of the recent messages.

use std::sync::Arc;

use leveret_bytes::QueueId;
use leveret_stats::{PUBLISHERS_MAX, Publishes, PublishingConnection, QueueActivity};
use leveret_topology::{Name, OwnerId};
use rustc_hash::FxHashMap;

use super::ConnectionInfo;
use crate::clients::traffic::channel::FlowTotals;

/// The time constant of the rates' exponential moving average.
const AVERAGE_S: f32 = 60.0;
/// A queue's lists are dropped after this time without a publish.
const RETENTION_MS: u64 = 3_600_000;
/// The longest interval between two searches for such lists.
const PRUNE_INTERVAL_MS: u64 = 60_000;
/// The most queues that have lists.
const QUEUES_MAX: usize = 256 * 1024;
/// The characters that are kept of a client's name.
const NAME_CHARS_MAX: usize = 255;

/// The names of a connection, which outlive it.
#[derive(Debug)]
struct Client {
    id: OwnerId,
    user: Name,
    name: String,
    own_name: Option<String>,
}

#[derive(Debug)]
struct Entry {
    /// In a list of users, the user's first connection.
    client: Arc<Client>,
    messages: u64,
    rate: f32,
    /// The rate, plus the weight of the entry that this one replaced. The lowest is replaced next.
    weight: f32,
}

impl Entry {
    fn report(&self, decay: f32) -> Publishes {
        Publishes {
            user: self.client.user.to_string(),
            messages: self.messages,
            rate: f64::from(self.rate * decay),
        }
    }
}

fn count(
    list: &mut Vec<Entry>,
    client: &Arc<Client>,
    messages: u64,
    is_same: impl Fn(&Client) -> bool,
) {
    let rate = messages as f32 / AVERAGE_S;
    let new = |inherited: f32| Entry {
        client: Arc::clone(client),
        messages,
        rate,
        weight: rate + inherited,
    };
    if let Some(entry) = list.iter_mut().find(|entry| is_same(&entry.client)) {
        entry.messages += messages;
        entry.rate += rate;
        entry.weight += rate;
    } else if list.len() < PUBLISHERS_MAX {
        list.reserve_exact(1);
        list.push(new(0.0));
    } else if let Some(lowest) = list.iter_mut().min_by(|a, b| a.weight.total_cmp(&b.weight)) {
        *lowest = new(lowest.weight);
    }
}

#[derive(Debug, Default)]
struct Lists {
    /// The time of the latest publish, for which the rates hold.
    at_ms: u64,
    connections: Vec<Entry>,
    users: Vec<Entry>,
}

impl Lists {
    /// The factor by which the rates have fallen at `now_ms`.
    fn decay(&self, now_ms: u64) -> f32 {
        (-(now_ms.saturating_sub(self.at_ms) as f32) / (1000.0 * AVERAGE_S)).exp()
    }

    fn add(&mut self, client: &Arc<Client>, messages: u64, at_ms: u64) {
        if at_ms > self.at_ms {
            let decay = self.decay(at_ms);
            for entry in self.connections.iter_mut().chain(&mut self.users) {
                entry.rate *= decay;
                entry.weight *= decay;
            }
            self.at_ms = at_ms;
        }
        count(&mut self.connections, client, messages, |known| {
            known.id == client.id
        });
        count(&mut self.users, client, messages, |known| {
            known.user == client.user
        });
    }
}

/// The lists of the queues to which this node's clients have published within the last hour.
#[derive(Debug, Default)]
pub(crate) struct Publishers {
    queues: FxHashMap<QueueId, Lists>,
    pruned_ms: u64,
}

impl Publishers {
    /// Takes the counts of a channel.
    pub(super) fn collect(&mut self, connection: &ConnectionInfo, channel: &FlowTotals) {
        let Some(routed) = channel.routed.lock().take() else {
            return;
        };
        let own_name = connection.client_name.as_deref();
        let client = Arc::new(Client {
            id: connection.id,
            user: connection.user.clone(),
            name: connection.name.clone(),
            own_name: own_name.map(|name| name.chars().take(NAME_CHARS_MAX).collect()),
        });
        for (queue, messages) in routed.by_queue() {
            if self.queues.len() < QUEUES_MAX || self.queues.contains_key(&queue) {
                self.queues
                    .entry(queue)
                    .or_default()
                    .add(&client, messages, channel.active_ms());
            }
        }
    }

    /// Drops the lists of idle and deleted queues, if that is due or most are of deleted ones.
    pub(crate) fn prune(&mut self, now_ms: u64, topology: &leveret_topology::Topology) {
        let existing: usize = topology.vhosts().map(|vhost| vhost.queue_count()).sum();
        if now_ms < self.pruned_ms + PRUNE_INTERVAL_MS && self.queues.len() <= 2 * existing {
            return;
        }
        self.pruned_ms = now_ms;
        self.queues.retain(|id, lists| {
            now_ms < lists.at_ms + RETENTION_MS && topology.queue_by_id(*id).is_some()
        });
        self.queues.shrink_to_fit();
    }

    /// The publishers of a queue, in no order. `node` is this node's name.
    pub(crate) fn report(
        &self,
        queue: QueueId,
        node: &str,
        now_ms: u64,
        is_open: impl Fn(OwnerId) -> bool,
    ) -> QueueActivity {
        let Some(lists) = self.queues.get(&queue) else {
            return QueueActivity::default();
        };
        let decay = lists.decay(now_ms);
        let connection = |entry: &Entry| PublishingConnection {
            name: entry.client.name.clone(),
            client: entry.client.own_name.clone(),
            node: node.to_owned(),
            open: is_open(entry.client.id),
            publishes: entry.report(decay),
        };
        QueueActivity {
            connections: lists.connections.iter().map(connection).collect(),
            users: lists
                .users
                .iter()
                .map(|entry| entry.report(decay))
                .collect(),
            ..QueueActivity::default()
        }
    }

    /// The queue, the user and the messages of each entry in the lists of users.
    pub(crate) fn users(&self) -> Vec<(QueueId, Name, u64)> {
        let entries = self.queues.iter().flat_map(|(id, lists)| {
            lists
                .users
                .iter()
                .map(|entry| (*id, entry.client.user.clone(), entry.messages))
        });
        entries.collect()
    }
}
