//! The event exchange `amq.rabbitmq.event`, with the routing keys and headers of RabbitMQ's plugin.
//!
//! The feature is on while the exchange exists in the configured virtual host. While it is off, a
//! source of events reads one flag, and the publishing task sleeps.
//!
//! Sources only add to a bounded backlog, so they may hold any lock. Each event is published by one
//! node: the one that has the connection, or that proposed the metadata command.

mod amqp10;
mod message;
mod metadata;

use std::collections::{BTreeSet, VecDeque};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use leveret_audit::{Origin, Via};
use leveret_config::Config;
use leveret_host::Age;
use leveret_storage::disk::{HostDisk, small};
use leveret_topology::{Command, EVENT_EXCHANGE, INTERNAL_USER, Name, QueueType, Topology};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;

pub(crate) use message::{Event, Format, host};

/// The name of RabbitMQ's plugin.
pub const PLUGIN: &str = "rabbitmq_event_exchange";

/// The file in the data directory that lists the explicitly enabled plugins, one on each line.
pub const EXPLICIT_PLUGINS_FILE: &str = "explicit_plugins";

/// The estimated size of the backlog from which new events are dropped.
const BACKLOG_BYTES_MAX: usize = 16 << 20;
/// Limits on the commands in flight whose users are remembered.
const PROPOSED_MAX: usize = 4096;
const PROPOSED_TIMEOUT: Duration = Duration::from_secs(60);

/// Events that are built when they are published. One command can delete a million bindings.
pub(crate) type Source = Box<dyn Iterator<Item = Event> + Send>;

#[derive(Default)]
struct Backlog {
    /// Each source with its estimated size.
    sources: VecDeque<(Source, usize)>,
    bytes: usize,
    /// The number of dropped sources that is not logged yet.
    dropped: u64,
}

/// A node's part of the event exchange.
#[derive(Default)]
pub struct Events {
    node: Name,
    pub(crate) vhost: Name,
    pub(crate) format: Format,
    /// The queue type of a virtual host that has no default of its own.
    default_queue_type: QueueType,
    is_on: AtomicBool,
    switched: Notify,
    backlog: Mutex<Backlog>,
    pub(crate) added: Notify,
    /// This node's replicated commands in flight, with their users.
    proposed: Mutex<VecDeque<(Vec<u8>, String, Instant)>>,
}

impl std::fmt::Debug for Events {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Events({})", self.vhost)
    }
}

/// The user of the request that this thread runs, by RabbitMQ's conventions.
fn acting_user() -> String {
    match leveret_audit::current_origin() {
        Some(origin) if matches!(origin.via, Via::Cli | Via::Cookie) => "rmq-cli".to_owned(),
        Some(origin) => origin.user,
        None => INTERNAL_USER.to_owned(),
    }
}

impl Events {
    pub(crate) fn new(node: &str, config: &Config, topology: &Topology) -> Events {
        let default_queue_type = if config.queues.defaults_to_quorum {
            QueueType::Quorum
        } else {
            QueueType::Classic
        };
        let format = if config.event_exchange.is_amqp10 {
            Format::Amqp10
        } else {
            Format::Amqp091
        };
        let events = Events {
            format,
            node: node.into(),
            vhost: config.event_exchange.vhost.as_str().into(),
            default_queue_type,
            ..Events::default()
        };
        events.follow(topology);
        events
    }

    /// Whether events are published.
    #[inline]
    pub fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Acquire)
    }

    /// Waits until events are published.
    pub async fn wait_until_on(&self) {
        loop {
            let switched = self.switched.notified();
            if self.is_on() {
                return;
            }
            switched.await;
        }
    }

    /// Turns the feature on or off after a change that may have affected the exchange.
    pub(crate) fn follow(&self, topology: &Topology) {
        let exists = topology.exchange(&self.vhost, EVENT_EXCHANGE).is_some();
        if self.is_on.swap(exists, Ordering::AcqRel) != exists {
            self.proposed.lock().clear();
            self.switched.notify_waiters();
        }
    }

    /// Publishes an event. `headers` returns an object, and is called only if the feature is on.
    #[inline]
    pub fn emit(&self, key: &'static str, headers: impl FnOnce() -> Value) {
        if self.is_on() {
            let event = Event::new(key, headers(), message::now_ms(), self.format);
            self.push(event.properties.len(), Box::new(std::iter::once(event)));
        }
    }

    /// Publishes the change of this node's `memory` or `disk` alarm, if there is one.
    pub(crate) fn alarm(&self, source: &str, was_set: bool, is_set: bool) {
        if was_set != is_set {
            let key = if is_set { "alarm.set" } else { "alarm.cleared" };
            self.emit(key, || json!({"node": self.node, "source": source}));
        }
    }

    /// Runs `work`, and names an AMQP user in the events of the commands that it proposes.
    #[inline]
    pub(crate) fn on_behalf_of<R>(&self, user: &str, work: impl FnOnce() -> R) -> R {
        if self.is_on() {
            leveret_audit::act_as(Origin::new(Via::Amqp, user, ""), work)
        } else {
            work()
        }
    }

    /// Remembers the user of a replicated command, which another thread will apply.
    pub(crate) fn proposing(&self, command: &Command) {
        if self.is_on() {
            let item = (command.encode(), acting_user(), leveret_host::now());
            let mut proposed = self.proposed.lock();
            if proposed.len() == PROPOSED_MAX {
                proposed.pop_front();
            }
            proposed.push_back(item);
        }
    }

    fn take_user(&self, command: &Command) -> String {
        let mut proposed = self.proposed.lock();
        let expired = proposed.partition_point(|(.., at)| at.age() > PROPOSED_TIMEOUT);
        proposed.drain(..expired);
        // Decoding can move a reserved name into a field, so only the bytes are sure to be equal.
        let encoded = std::cell::LazyCell::new(|| command.encode());
        let at = proposed.iter().position(|(bytes, ..)| *bytes == *encoded);
        let found = at.and_then(|at| proposed.remove(at));
        found.map_or_else(acting_user, |(_, user, _)| user)
    }

    /// Queues a line for the log exchange. Returns `false` if the backlog has no space for it; most
    /// of that space is kept for events.
    pub(crate) fn push_log_line(&self, level: &'static str, line: &[u8]) -> bool {
        let has_space = self.backlog.lock().bytes < BACKLOG_BYTES_MAX / 4;
        if has_space {
            let event = Event::of_log(level, &self.node, line);
            self.push(
                event.properties.len() + line.len(),
                Box::new(std::iter::once(event)),
            );
        }
        has_space
    }

    fn push(&self, bytes: usize, source: Source) {
        let mut backlog = self.backlog.lock();
        if backlog.bytes >= BACKLOG_BYTES_MAX {
            backlog.dropped += 1;
            return;
        }
        backlog.bytes += bytes;
        backlog.sources.push_back((source, bytes));
        drop(backlog);
        self.added.notify_one();
    }

    /// The number of changes whose events were dropped since the last call.
    pub(crate) fn take_dropped(&self) -> u64 {
        std::mem::take(&mut self.backlog.lock().dropped)
    }

    pub(crate) fn pop(&self) -> Option<Source> {
        let mut backlog = self.backlog.lock();
        let (source, bytes) = backlog.sources.pop_front()?;
        backlog.bytes -= bytes;
        Some(source)
    }
}

/// The plugins that `enable` or `set` named on the node with this data directory.
///
/// # Errors
/// The file cannot be read, or is larger than 1 MiB.
pub fn explicit_plugins(data_dir: &Path) -> std::io::Result<BTreeSet<String>> {
    let bytes = small::read(&HostDisk, &data_dir.join(EXPLICIT_PLUGINS_FILE), 1 << 20)?;
    let text = String::from_utf8(bytes.unwrap_or_default()).map_err(std::io::Error::other)?;
    Ok(text.lines().map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_built_while_off_and_the_backlog_is_bounded_while_on() {
        let (events, command) = (Events::default(), Command::SetClusterVersion(1));
        events.emit("a", || unreachable!());
        events.proposing(&command);
        assert!(events.before(&command, &Topology::new()).is_none());
        assert!(events.pop().is_none() && events.proposed.lock().is_empty());
        events.is_on.store(true, Ordering::Release);
        for _ in 0..6000 {
            events.emit("a", || json!({"name": "x".repeat(3000)}));
        }
        let backlog = events.backlog.lock();
        assert!(backlog.dropped > 0 && backlog.bytes < BACKLOG_BYTES_MAX + 4096);
    }
}
