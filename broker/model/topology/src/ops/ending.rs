//! Queues that outlive the object that they belong to, until they have handed on their messages.
//!
//! The metadata cannot know what a queue holds. It therefore only marks such a queue as *ending*.
//! The queue's leader deletes it like an expired queue, at once if it owes nothing.
//!
//! - An exclusive queue with a dead-letter exchange ends with its connection. It loses its bindings
//!   and takes a reserved name, so that its own can be declared again.
//! - Such a queue of a stored session ends with that session, in the same way. It stays durable.
//! - So does an expired or auto-delete queue whose dead letters stay stuck, and a queue that is
//!   deleted while dead letters are pending.
//! - The delay queue of an auto-delete exchange ends with the exchange's last binding, and any delay
//!   queue with a delete of its exchange that has `if-unused`. So does that of a non-durable
//!   exchange with a restart. Its deletion takes the exchange along, unless a declare or a new
//!   binding has come first.

use std::sync::Arc;

use leveret_amqp_codec::FieldValue;
use leveret_bytes::{ClusterFeature, HasClusterVersion};

use crate::model::{Arguments, DeadLetterStrategy, ExchangeInfo, Marks, OwnerId, QueueInfo};
use crate::outcome::Outcome;
use crate::pattern::Requirement;
use crate::refusal::Refusal;
use crate::registry::Slot;
use crate::setting;
use crate::state::{Topology, VHost};

/// The start of the name of an ending queue whose owner has gone. Its id follows.
const PREFIX: &str = "amq.ending.";
/// The argument that marks an ending queue. Its value is the queue's declared name.
const ARGUMENT: &str = "x-ending";
/// The argument of an ownerless queue that policies match by its declared name. Before cluster
/// version 11 no policy matches such a queue.
const FOLLOWS_POLICIES: &str = "x-ending-policies";

/// Whether `name` is that of a queue whose connection or stored session has ended.
pub(crate) fn is_ownerless(name: &str) -> bool {
    name.starts_with(PREFIX)
}

impl QueueInfo {
    /// Whether the queue exists only to hand on its dead letters or delayed messages.
    pub fn is_ending(&self) -> bool {
        (is_ownerless(&self.name) || self.delayed_exchange().is_some())
            && self.arguments.contains(ARGUMENT)
    }

    /// The name under which the queue was declared.
    pub fn declared_name(&self) -> &str {
        let former = is_ownerless(&self.name).then(|| self.arguments.text(ARGUMENT));
        former.flatten().unwrap_or(&self.name)
    }

    /// The name that policies match.
    pub fn policy_name(&self) -> &str {
        if is_ownerless(&self.name) && self.arguments.contains(FOLLOWS_POLICIES) {
            self.declared_name()
        } else {
            &self.name
        }
    }

    /// The arguments of the ownerless queue before cluster version 11. They include the settings
    /// that decide on its dead letters, because no policy matches it.
    fn frozen_arguments(&self, version: u16) -> Arguments {
        let (s, mut arguments) = (&self.settings, Arguments::new());
        arguments.insert(ARGUMENT, self.name.as_str());
        arguments.insert(setting::OVERFLOW.argument, s.overflow.as_str());
        let strategy = if ClusterFeature::KeptMessages.is_in(version) && self.keeps_dead_letters() {
            DeadLetterStrategy::AtLeastOnce
        } else {
            (s.dead_letter_strategy).unwrap_or(DeadLetterStrategy::AtMostOnce)
        };
        arguments.insert(setting::DEAD_LETTER_STRATEGY.argument, strategy.as_str());
        if let Some(exchange) = &s.dead_letter_exchange {
            arguments.insert(setting::DEAD_LETTER_EXCHANGE.argument, exchange.as_str());
        }
        if let Some(key) = &s.dead_letter_routing_key {
            let key = FieldValue::LongStr(key.as_bytes().to_vec());
            arguments.insert(setting::DEAD_LETTER_ROUTING_KEY.argument, key);
        }
        for (name, value) in [
            (setting::MESSAGE_TTL.argument, s.message_ttl_ms),
            (setting::MAX_LENGTH.argument, s.max_length),
            (setting::MAX_LENGTH_BYTES.argument, s.max_length_bytes),
            (
                setting::MAX_PRIORITY.argument,
                s.max_priority.map(u64::from),
            ),
        ] {
            if let Some(value) = value {
                arguments.insert(name, i64::try_from(value).unwrap_or(i64::MAX));
            }
        }
        arguments
    }
}

impl Topology {
    /// Whether queues may be marked as ending.
    pub(crate) fn has_ending_queues(&self) -> bool {
        ClusterFeature::EndingQueues.is_in(self.ending_version())
    }

    /// The cluster version by whose rules queues end. A standalone node has none in its metadata.
    pub(crate) fn ending_version(&self) -> u16 {
        if self.nodes.is_empty() {
            u16::MAX
        } else {
            HasClusterVersion::cluster_version(self)
        }
    }

    /// Whether `exchange` is a delayed exchange that only waits for its messages to become due.
    pub fn is_ending_exchange(&self, exchange: &ExchangeInfo) -> bool {
        let queue = exchange.delay_queue();
        let queue = queue.and_then(|name| self.queue(&exchange.vhost, &name));
        queue.is_some_and(|queue| queue.is_ending())
    }

    /// Deletes or ends the exclusive queues of a connection.
    pub(super) fn end_queues_of(
        &mut self,
        owner: OwnerId,
        outcome: &mut Outcome,
    ) -> Result<(), Refusal> {
        let version = self.ending_version();
        for id in self.queues_of_owner(owner).to_vec() {
            let Some(queue) = self
                .queue_by_id(id)
                .filter(|queue| !queue.is_ending())
                .cloned()
            else {
                continue;
            };
            let vhost = self.expect_vhost_mut(&queue.vhost)?;
            vhost.end_queue(&queue.name, version, outcome);
        }
        Ok(())
    }
}

impl VHost {
    /// Removes a queue whose owner has gone. If it has a dead-letter exchange, it stays as an
    /// ending queue. `version` is [`Topology::ending_version`].
    pub(crate) fn end_queue(&mut self, name: &str, version: u16, outcome: &mut Outcome) {
        let may_outlive = ClusterFeature::EndingQueues.is_in(version);
        let queue = self.queues.get(name).cloned();
        self.remove_queue(name, outcome);
        if let Some(queue) = queue.filter(|queue| may_outlive && queue.passes_messages_on()) {
            self.keep_as_ending(queue, version, outcome);
        }
    }

    /// Puts a queue that has just been removed back, under its reserved name.
    pub(crate) fn keep_as_ending(
        &mut self,
        queue: Arc<QueueInfo>,
        version: u16,
        outcome: &mut Outcome,
    ) {
        let follows_policies = ClusterFeature::EndedQueuePolicies.is_in(self.version);
        let mut name = format!("{PREFIX}{}", queue.id.0);
        // A restore can bring an ending queue that had this id in another cluster.
        while follows_policies && self.queues.get(&name).is_some() {
            name.push('+');
        }
        if self.queues.get(&name).is_some() {
            return;
        }
        outcome
            .queues_deleted
            .retain(|deleted| deleted.id != queue.id);
        let arguments = if follows_policies {
            let mut arguments = queue.arguments.without(ARGUMENT).without(FOLLOWS_POLICIES);
            arguments.insert(ARGUMENT, queue.name.as_str());
            arguments.insert(FOLLOWS_POLICIES, FieldValue::Bool(true));
            arguments
        } else {
            queue.frozen_arguments(version)
        };
        let mut ownerless = self.with_policies(&QueueInfo {
            name: name.into(),
            arguments,
            marks: Marks {
                is_paused: false,
                ..queue.marks
            },
            ..QueueInfo::clone(&queue)
        });
        ownerless.keep_priority(follows_policies.then(|| queue.settings.max_priority.unwrap_or(0)));
        self.ownerless.insert(ownerless.name.clone());
        self.replace_queue(queue, ownerless, outcome);
    }

    /// Gives the ownerless queues of earlier versions the policies of their declared names. Each
    /// loses the frozen arguments whose values those policies supply.
    pub(crate) fn thaw_ownerless_queues(&mut self, outcome: &mut Outcome) {
        if !ClusterFeature::EndedQueuePolicies.is_in(self.version) {
            return;
        }
        let ownerless = self.ownerless.iter();
        let frozen = ownerless.filter_map(|name| self.queues.get(name));
        let frozen = frozen.filter(|queue| !queue.arguments.contains(FOLLOWS_POLICIES));
        for before in Vec::from_iter(frozen.cloned()) {
            let mut after = QueueInfo::clone(&before);
            after
                .arguments
                .insert(FOLLOWS_POLICIES, FieldValue::Bool(true));
            after = self.with_policies(&after);
            for row in [
                setting::DEAD_LETTER_EXCHANGE,
                setting::DEAD_LETTER_ROUTING_KEY,
                setting::DEAD_LETTER_STRATEGY,
                setting::OVERFLOW,
                setting::MESSAGE_TTL,
                setting::MAX_LENGTH,
                setting::MAX_LENGTH_BYTES,
            ] {
                let thawed = self.with_policies(&QueueInfo {
                    arguments: after.arguments.without(row.argument),
                    ..after.clone()
                });
                let has_same_effect = thawed.settings == after.settings
                    || row.key == setting::DEAD_LETTER_STRATEGY.key
                        && thawed.keeps_dead_letters() == after.keeps_dead_letters();
                if has_same_effect {
                    after = thawed;
                }
            }
            after.keep_priority(Some(before.settings.max_priority.unwrap_or(0)));
            self.replace_queue(before, after, outcome);
        }
    }

    /// The slots of the queues that a policy with these requirements may match.
    pub(crate) fn queue_candidates(&self, requirements: &[Requirement]) -> Vec<Slot> {
        let mut slots = self.queues.candidate_slots(requirements);
        if !self.ownerless.is_empty() {
            // The index has only their reserved names.
            slots.extend(
                self.ownerless
                    .iter()
                    .filter_map(|name| self.queues.slot(name)),
            );
            slots.sort_unstable();
            slots.dedup();
        }
        slots
    }

    /// The number of queues that count towards a limit on queues: all but the ownerless ones.
    pub fn declared_queue_count(&self) -> usize {
        self.queues.len() - self.ownerless.len()
    }

    /// Marks or unmarks the delay queue of `exchange` as ending. Returns `false` if the exchange has
    /// none that outlives its last binding.
    pub(crate) fn set_exchange_ending(
        &mut self,
        exchange: &str,
        is_ending: bool,
        outcome: &mut Outcome,
    ) -> bool {
        // Earlier versions keep only some exchanges, and their replicas must agree.
        let awaits_all = ClusterFeature::AwaitedDelays.is_in(self.version);
        let outlives =
            |info: &ExchangeInfo| awaits_all || info.durable || info.alternate_exchange.is_some();
        let entry = self.exchanges.get(exchange);
        let entry = entry.filter(|entry| !is_ending || outlives(&entry.info));
        let queue = entry.and_then(|entry| self.queues.get(entry.delay_queue.as_ref()?));
        let Some(before) = queue
            .filter(|queue| awaits_all || queue.auto_delete)
            .cloned()
        else {
            return false;
        };
        if before.is_ending() != is_ending {
            let mut after = QueueInfo::clone(&before);
            after.arguments = before.arguments.without(ARGUMENT);
            if is_ending {
                after.arguments.insert(ARGUMENT, before.name.as_str());
            }
            self.replace_queue(before, after, outcome);
        }
        true
    }
}
