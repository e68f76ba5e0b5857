//! Names in the log the messages that no consumer will take, while a short disk or a full virtual
//! host blocks publishers. These are stuck messages, and those of absent MQTT clients.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_bytes::QueueId;
use leveret_topology::{Name, QueueInfo};

use crate::{Base, QueueReports, Storage};

/// The pause between two rounds begins at the first value, and doubles up to the second. It takes
/// the second at once when a round has logged.
const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// A round logs at most this many virtual hosts for each kind of message.
const VHOSTS_MAX: usize = 10;

/// Runs on the maintenance thread.
pub(super) struct SpaceHolders {
    base: Arc<Base>,
    reports: QueueReports,
    /// The time of the next round and the pause after it, while publishers are blocked.
    next: Option<(Instant, Duration)>,
}

/// The messages of one kind in one virtual host.
struct Holding {
    messages: u64,
    queues: u64,
    /// The queue with the most of them, and their number.
    largest: (Arc<QueueInfo>, u64),
}

impl SpaceHolders {
    pub(super) fn new(storage: &Storage) -> SpaceHolders {
        SpaceHolders {
            base: Arc::clone(&storage.base),
            reports: QueueReports::new(&storage.base, &storage.queues),
            next: None,
        }
    }

    /// Blocks while it asks the other nodes.
    pub(super) fn run_if_due(&mut self) {
        if !self.base.alarms().disk() && self.base.blocker.vhosts.is_empty() {
            self.next = None;
            return;
        }
        let now = leveret_host::now();
        let (due, pause) = self.next.unwrap_or((now, PAUSES.0));
        if now < due {
            return;
        }
        let stuck = self.stuck_messages();
        let sessions = self.absent_sessions();
        for Holding {
            messages,
            queues,
            largest: (queue, _),
        } in &stuck
        {
            let vhost = shell_word(&queue.vhost);
            tracing::warn!(
                vhost = queue.vhost.as_str(),
                messages,
                queues,
                largest_queue = queue.name.as_str(),
                command =
                    format!("leveret messages delete --vhost={vhost} --all-queues --stuck any"),
                "stuck messages hold space while publishers are blocked; they are kept. Remove \
                 the cause that `leveret ctl doctor` names, or delete them with this command"
            );
        }
        for Holding {
            messages,
            queues,
            largest: (queue, _),
        } in &sessions
        {
            let vhost = shell_word(&queue.vhost);
            let name = shell_word(&queue.name);
            tracing::warn!(
                vhost = queue.vhost.as_str(),
                messages,
                queues,
                largest_queue = queue.name.as_str(),
                command = format!("leveret ctl purge_queue --vhost={vhost} {name}"),
                "the sessions of absent MQTT clients hold space while publishers are blocked; \
                 they are kept. Reconnect the clients, or empty the largest queue with this command"
            );
        }
        let has_logged = !stuck.is_empty() || !sessions.is_empty();
        let pause = if has_logged { PAUSES.1 } else { pause };
        self.next = Some((leveret_host::now() + pause, (2 * pause).min(PAUSES.1)));
    }

    fn stuck_messages(&self) -> Vec<Holding> {
        let reports = self.reports.stuck_reports_everywhere().into_iter();
        self.by_vhost(reports.map(|(id, report)| (id, report.messages)))
    }

    fn absent_sessions(&self) -> Vec<Holding> {
        let queues = self.base.topology().queues_of_absent_sessions();
        if queues.is_empty() {
            return Vec::new();
        }
        let views = self.reports.views_everywhere().into_iter();
        let of_sessions = views.filter(|view| queues.contains(&view.id));
        self.by_vhost(of_sessions.map(|view| (view.id, view.depth.ready)))
    }

    /// Adds up counts by queue id for the blocked virtual hosts. The largest sum comes first.
    fn by_vhost(&self, counts: impl Iterator<Item = (QueueId, u64)>) -> Vec<Holding> {
        let mut holdings = BTreeMap::<Name, Holding>::new();
        for (id, messages) in counts.filter(|(_, messages)| *messages > 0) {
            let Some(queue) = self.base.topology().queue_by_id(id).cloned() else {
                continue;
            };
            let holding = holdings.entry(queue.vhost.clone()).or_insert(Holding {
                messages: 0,
                queues: 0,
                largest: (Arc::clone(&queue), 0),
            });
            holding.messages += messages;
            holding.queues += 1;
            if messages > holding.largest.1 {
                holding.largest = (queue, messages);
            }
        }
        let is_disk_short = self.base.alarms().disk();
        holdings.retain(|vhost, _| is_disk_short || self.base.blocker.vhosts.get(vhost).is_some());
        let mut holdings = Vec::from_iter(holdings.into_values());
        holdings.sort_by_key(|holding| std::cmp::Reverse(holding.messages));
        holdings.truncate(VHOSTS_MAX);
        holdings
    }
}

fn shell_word(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}
