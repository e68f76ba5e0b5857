//! Says why a queue's dead letters or due messages do not arrive: the cause, the exchange and the
//! routing keys. The log, the lists of queues and `doctor` show this text.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use leveret_bytes::QueueId;
use leveret_host::Age;
use leveret_queue::Obstacle;
use leveret_topology::{QueueInfo, Topology};
use parking_lot::Mutex;

/// The most routing keys that a text names.
const KEYS_MAX: usize = 5;
/// The most different misses that are remembered of one queue.
const MISSES_MAX: usize = 2 * KEYS_MAX;
/// The most queues whose dropped letters are remembered.
const DROPPING_QUEUES_MAX: usize = 1000;
/// A run of dropped letters ends after this pause, which is the longest window of `doctor`.
const RUN_PAUSE: Duration = Duration::from_secs(600);

/// One attempt after which a letter has not reached all its targets.
#[derive(Clone, PartialEq)]
pub(super) struct Miss {
    pub obstacle: Obstacle,
    /// The first routing key. It is never one of `BCC`.
    pub routing_key: Option<Vec<u8>>,
    /// The first queue that has not got the letter.
    pub target: Option<QueueId>,
    /// The letter has died in a queue of its route before, so it may not enter that queue.
    pub is_cycle: bool,
}

/// The latest different misses of one queue, oldest first.
#[derive(Clone, Default)]
pub(super) struct Misses(Vec<Miss>);

impl Misses {
    pub fn add(&mut self, miss: Miss) {
        if !self.0.contains(&miss) {
            if self.0.len() == MISSES_MAX {
                self.0.remove(0);
            }
            self.0.push(miss);
        }
    }

    /// Describes the letters of `source` that have met `obstacle`. Control characters are escaped.
    pub fn describe(&self, topology: &Topology, source: &QueueInfo, obstacle: Obstacle) -> String {
        let misses = Vec::from_iter(self.0.iter().filter(|miss| miss.obstacle == obstacle));
        let queue = |id| Some(quoted(topology.queue_by_id(id)?.name.as_bytes()));
        let target = misses.last().and_then(|miss| queue(miss.target?));
        let Some(exchange) = exchange_of(source) else {
            return if source.settings.has_default_delivery_limit {
                "they exceed the default delivery limit, and the queue has no dead-letter exchange"
            } else {
                "the queue has no dead-letter exchange"
            }
            .to_owned();
        };
        let cause = match (obstacle, target) {
            (Obstacle::Unroutable, Some(target)) => {
                format!("they are larger than the max-length-bytes of queue {target}")
            }
            (Obstacle::Unroutable, None) if misses.last().is_some_and(|miss| miss.is_cycle) => {
                "their route is a cycle, which leads only to queues in which they have died".into()
            }
            (Obstacle::Unroutable, None) => no_route(topology, source, exchange),
            (Obstacle::OverBudget, _) => "routing them takes too much work".into(),
            (Obstacle::Refused(id), _) => match queue(id) {
                Some(target) => format!("queue {target} refuses them"),
                None => "a queue refused them".into(),
            },
            (Obstacle::Unavailable(_), Some(target)) => format!("queue {target} is unavailable"),
            (Obstacle::Unavailable(group), None) => {
                format!("a target queue in group {group} is unavailable")
            }
            (Obstacle::Various, _) => "many different queues refuse them or are unavailable".into(),
            (Obstacle::Node, _) => "the node lacks disk space or current metadata".into(),
        };
        let mut keys = match &source.settings.dead_letter_routing_key {
            Some(key) if source.delayed_exchange().is_none() => vec![key.as_bytes()],
            _ => Vec::from_iter(misses.iter().filter_map(|miss| miss.routing_key.as_deref())),
        };
        keys.sort_unstable();
        keys.dedup();
        format!("{cause} ({})", route(exchange, &keys))
    }
}

/// The exchange that routes the queue's letters.
pub(super) fn exchange_of(queue: &QueueInfo) -> Option<&str> {
    (queue.delayed_exchange()).or(queue.settings.dead_letter_exchange.as_deref())
}

fn quoted(name: &[u8]) -> String {
    format!("'{}'", String::from_utf8_lossy(name).escape_debug())
}

fn route(exchange: &str, keys: &[&[u8]]) -> String {
    let exchange = match exchange {
        "" => "the default exchange".to_owned(),
        name => format!("exchange {}", quoted(name.as_bytes())),
    };
    let named = Vec::from_iter(keys.iter().take(KEYS_MAX).map(|key| quoted(key))).join(", ");
    match keys.len() {
        0 => exchange,
        1 => format!("{exchange}, routing key {named}"),
        2..=KEYS_MAX => format!("{exchange}, routing keys {named}"),
        _ => format!("{exchange}, routing keys {named} and others"),
    }
}

fn no_route(topology: &Topology, source: &QueueInfo, exchange: &str) -> String {
    let vhost = topology.vhost(&source.vhost);
    let reason = if exchange.is_empty() {
        "no queue is named like their routing key"
    } else if topology.exchange(&source.vhost, exchange).is_none() {
        "their exchange does not exist"
    } else if vhost.is_some_and(|vhost| vhost.binding_count(exchange) == 0) {
        "their exchange has no bindings"
    } else {
        "no binding of their exchange leads them to a queue"
    };
    match topology.limited_author(source) {
        Some(user) => format!(
            "no route, because {reason}, or the topic permissions of user {} refuse their keys",
            quoted(user.as_bytes())
        ),
        None => format!("no route, because {reason}"),
    }
}

/// The letters that one queue has dropped without a long pause.
struct Run {
    messages: u64,
    last_at: Instant,
    misses: Misses,
}

/// The queues of this node that have lately dropped letters for lack of a route.
#[derive(Default)]
pub(crate) struct DroppedLetters(Mutex<BTreeMap<QueueId, Run>>);

impl DroppedLetters {
    pub(super) fn note(&self, source: QueueId, miss: Miss) {
        let mut runs = self.0.lock();
        let now = leveret_host::now();
        let latest = runs.remove(&source);
        let latest = latest.filter(|run| run.last_at.age() < RUN_PAUSE);
        let mut run = latest.unwrap_or_else(|| Run {
            messages: 0,
            last_at: now,
            misses: Misses::default(),
        });
        run.messages += 1;
        run.last_at = now;
        run.misses.add(miss);
        if runs.len() >= DROPPING_QUEUES_MAX {
            runs.pop_first();
        }
        runs.insert(source, run);
    }

    /// The queues that have dropped a letter within `window`, each with the length of its run and
    /// the cause.
    pub(crate) fn within(
        &self,
        window: Duration,
        topology: &Topology,
    ) -> Vec<(QueueId, (u64, String))> {
        let describe = |(id, run): (&QueueId, &Run)| {
            let source = topology.queue_by_id(*id)?;
            let cause = run.misses.describe(topology, source, Obstacle::Unroutable);
            Some((*id, (run.messages, cause)))
        };
        let runs = self.0.lock();
        let recent = runs.iter().filter(|(_, run)| run.last_at.age() < window);
        recent.filter_map(describe).collect()
    }
}
