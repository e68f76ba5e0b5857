//! Passes the settings for requeued messages from the metadata to the queue machines.

use std::sync::atomic::Ordering;

use leveret_queue::Retry;
use leveret_topology::{Command, Outcome, QueueInfo, QuorumRules, Topology};

use crate::MetadataLog;

fn retry_of(topology: &Topology, queue: &QueueInfo) -> Option<Retry> {
    topology.delayed_retry(queue).map(|retry| Retry {
        delays_failed: retry.delays_failed,
        delays_returned: retry.delays_returned,
        min_ms: retry.min_ms,
        max_ms: retry.max_ms,
    })
}

/// Whether a queue is the one for QoS 1 and 2 of an MQTT session. MQTT requires that an
/// unacknowledged message is sent again, also after its expiry.
fn resends_expired(queue: &QueueInfo) -> bool {
    queue.name.starts_with("mqtt-subscription-") && queue.name.ends_with("qos1")
}

impl MetadataLog {
    fn note_rules(&self, queue: &QueueInfo) {
        if QuorumRules::of(queue) == QuorumRules::RabbitMq43 {
            let has_seen = &self.base.has_seen_rabbitmq_43_queue;
            has_seen.store(true, Ordering::Release);
        }
    }

    /// Takes the settings of all queues from a topology that replaces the previous one.
    pub(super) fn load_retries(&self, topology: &Topology) {
        let queues = topology.queues();
        let retries = queues.filter_map(|queue| Some((queue.id, retry_of(topology, queue)?)));
        self.base.bodies.retries().replace(retries.collect());
        let resending = topology.queues().filter(|queue| resends_expired(queue));
        let ids = resending.map(|queue| queue.id);
        self.base.bodies.retries().replace_resending(ids.collect());
        topology.queues().for_each(|queue| self.note_rules(queue));
    }

    /// Updates the settings that an applied command may have changed.
    pub(super) fn update_retries(&self, command: &Command, outcome: &Outcome, topology: &Topology) {
        let retries = self.base.bodies.retries();
        let update = |queue: &QueueInfo| {
            retries.set(queue.id, retry_of(topology, queue));
            self.note_rules(queue);
        };
        match command {
            Command::DeclareQueue(declare) => {
                let queue = topology.queue(&declare.vhost, &declare.name);
                if let Some(queue) = queue.filter(|queue| resends_expired(queue)) {
                    retries.set_resending(queue.id, true);
                }
                queue.into_iter().for_each(|queue| update(queue));
            }
            // A policy can change the settings, and so can the version that applies it.
            _ => {
                for change in &outcome.queues_changed {
                    update(&change.after);
                }
            }
        }
    }
}
