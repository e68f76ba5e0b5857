//! Policies with a key that a queue's type lacks. RabbitMQ ignores such a policy as a whole.
//!
//! Here it is a *partial* policy: the queue takes its keys on top of those of the policy that
//! RabbitMQ would choose, except for the keys that would make the queue drop messages. A policy that
//! applied in full before it got such a key continues to, without that key ([`Policy::kept_for`]).

use leveret_bytes::ClusterFeature;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::merge::{Effective, PartialKey};
use super::{ApplyTo, Policy, parse_max_age};
use crate::command::SetPolicy;
use crate::model::{Arguments, DeadLetterStrategy, Marks, Overflow, QueueType};
use crate::setting::{
    DEAD_LETTER_EXCHANGE, DEAD_LETTER_ROUTING_KEY, DEAD_LETTER_STRATEGY, DELIVERY_LIMIT, EXPIRES,
    FEDERATION_UPSTREAM, FEDERATION_UPSTREAM_PATTERN, FEDERATION_UPSTREAM_SET, MAX_AGE, MAX_LENGTH,
    MAX_LENGTH_BYTES, MAX_PRIORITY, MESSAGE_TTL, OVERFLOW, Setting, Subject, TARGET_GROUP_SIZE,
};
use crate::state::VHost;

/// The keys that remove messages.
const LIMITS: [&Setting; 6] = [
    DELIVERY_LIMIT,
    EXPIRES,
    MAX_AGE,
    MAX_LENGTH,
    MAX_LENGTH_BYTES,
    MESSAGE_TTL,
];
/// The other keys that a partial policy does not simply give. Those for dead letters have their own
/// rules, and the rest need a policy that applies in full.
const SPECIAL: [&Setting; 9] = [
    DEAD_LETTER_EXCHANGE,
    DEAD_LETTER_ROUTING_KEY,
    DEAD_LETTER_STRATEGY,
    OVERFLOW,
    FEDERATION_UPSTREAM,
    FEDERATION_UPSTREAM_PATTERN,
    FEDERATION_UPSTREAM_SET,
    MAX_PRIORITY,
    TARGET_GROUP_SIZE,
];

/// The queues that the same policy keys fit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueClass {
    /// Their type.
    pub kind: QueueType,
    /// They were declared in a mode of RabbitMQ 4.
    pub is_strict: bool,
}

impl QueueClass {
    pub(crate) fn of(kind: QueueType, marks: Marks) -> QueueClass {
        let is_strict = marks.has_strict_policies;
        QueueClass { kind, is_strict }
    }

    fn all() -> impl Iterator<Item = QueueClass> {
        let kinds = [QueueType::Classic, QueueType::Quorum, QueueType::Stream].into_iter();
        kinds.flat_map(|kind| [false, true].map(|is_strict| QueueClass { kind, is_strict }))
    }
}

impl Policy {
    /// Whether the policy has a key that the queues of `class` lack.
    pub(crate) fn has_unfit_key(&self, class: QueueClass) -> bool {
        Setting::in_policy(&self.definition).any(|(row, _)| row.skips_queue(class))
    }

    /// Whether the policy applies in full to the queues of `class` that it matches.
    pub(crate) fn is_whole_for(&self, class: QueueClass) -> bool {
        !self.has_unfit_key(class) || self.kept_for.contains(&class)
    }

    /// The value of [`Policy::kept_for`] for the policy of `set`, which replaces `previous`.
    ///
    /// A policy that is set explicitly asks for the retention of streams if it is written for them,
    /// and for a length limit if it says where the excess goes.
    pub(crate) fn classes_kept(
        &self,
        previous: Option<&Policy>,
        set: &SetPolicy,
    ) -> Vec<QueueClass> {
        let is_repeated = previous.is_some_and(|previous| {
            previous.definition == self.definition && previous.apply_to == self.apply_to
        });
        let has = |row: &Setting| self.definition.contains_key(row.key);
        let is_asked_for = |kind| {
            if kind == QueueType::Stream {
                self.apply_to == ApplyTo::Streams || has(MAX_AGE)
            } else {
                has(DEAD_LETTER_EXCHANGE)
                    && (has(MAX_LENGTH) || has(MAX_LENGTH_BYTES))
                    && !has(EXPIRES)
            }
        };
        let is_kept = |class: &QueueClass| {
            let has_applied = previous.is_some_and(|previous| {
                previous.apply_to.covers_queues(class.kind) && previous.is_whole_for(*class)
            });
            let is_asked = set.is_explicit && !is_repeated && is_asked_for(class.kind);
            (has_applied || is_asked || set.kept_for.contains(class))
                && self.has_unfit_key(*class)
                && Setting::in_policy(&self.definition).any(|(row, _)| !row.skips_queue(*class))
        };
        QueueClass::all().filter(is_kept).collect()
    }
}

/// The properties of a queue that decide on its policies.
#[derive(Clone, Copy)]
pub(crate) struct Declared<'q> {
    pub name: &'q str,
    pub kind: QueueType,
    pub is_durable: bool,
    pub arguments: &'q Arguments,
    pub marks: Marks,
}

impl Declared<'_> {
    pub fn class(&self) -> QueueClass {
        QueueClass::of(self.kind, self.marks)
    }
}

impl VHost {
    /// Adds the keys of the partial policies to the policies that apply to `queue` in full.
    pub(crate) fn with_partial<'a>(
        &'a self,
        mut policies: Effective<'a>,
        queue: Declared<'_>,
    ) -> Effective<'a> {
        if !ClusterFeature::PartialPolicies.is_in(self.version) {
            return policies;
        }
        let mut partial = Vec::new();
        for (is_operator, all, whole) in [
            (false, &self.policies, policies.policy),
            (true, &self.operator_policies, policies.operator),
        ] {
            let found = all.candidates(queue.name).filter(|policy| {
                whole.is_none_or(|whole| !whole.outranks(policy))
                    && policy.has_unfit_key(queue.class())
                    && policy.covers_queue(queue.name, queue.kind)
            });
            partial.extend(found.map(|policy| (is_operator, policy)));
        }
        // The policy of the highest rank comes last, so that its keys win.
        partial.sort_by(|(_, a), (_, b)| (a.priority, &b.name).cmp(&(b.priority, &a.name)));
        policies.has_partial = !partial.is_empty();
        for (is_operator, policy) in &partial {
            policies.take_harmless_keys(policy, *is_operator, queue);
        }
        for (is_operator, policy) in &partial {
            policies.take_strategy(policy, *is_operator, queue);
        }
        for (is_operator, policy) in &partial {
            for row in LIMITS {
                policies.take_limit(row, policy, *is_operator, queue);
            }
        }
        policies
    }
}

impl<'a> Effective<'a> {
    /// Takes a key of `policy`. If the policy lacks the key, the queue does too.
    fn take(&mut self, row: &Setting, policy: &'a Policy, is_operator: bool) {
        self.partial.push(PartialKey {
            key: row.key,
            policy,
            is_operator,
        });
    }

    fn take_harmless_keys(&mut self, policy: &'a Policy, is_operator: bool, queue: Declared<'_>) {
        for (row, value) in Setting::in_policy(&policy.definition) {
            let is_special = matches!(row.subject, Subject::Mirroring | Subject::Deduplication)
                || (LIMITS.iter().chain(&SPECIAL)).any(|other| other.key == row.key);
            let refuses = row.key == OVERFLOW.key && value != Overflow::DropHead.as_str();
            if row.skips_queue(queue.class()) {
                continue;
            }
            if !is_special || refuses {
                self.take(row, policy, is_operator);
            }
            // Another target's routing key could make the dead letters unroutable.
            if row.key == DEAD_LETTER_EXCHANGE.key && !queue.arguments.contains(row.argument) {
                self.take(row, policy, is_operator);
                self.take(DEAD_LETTER_ROUTING_KEY, policy, is_operator);
            }
        }
    }

    /// `at-most-once` does not override the strategy that came with another policy's target.
    fn take_strategy(&mut self, policy: &'a Policy, is_operator: bool, queue: Declared<'_>) {
        let Some(strategy) = policy.definition.get(DEAD_LETTER_STRATEGY.key) else {
            return;
        };
        let may_apply = strategy == DeadLetterStrategy::AtLeastOnce.as_str()
            || policy.definition.contains_key(DEAD_LETTER_EXCHANGE.key)
            || self.get(DEAD_LETTER_STRATEGY).is_none();
        if may_apply && self.has_target(queue) {
            self.take(DEAD_LETTER_STRATEGY, policy, is_operator);
        }
    }

    /// Takes a limit that is no lower than the queue's. A lower length limit must come with the
    /// policy's own `overflow` that refuses messages, because it also bounds stuck letters. Another
    /// must come with the policy's own dead-letter exchange.
    fn take_limit(
        &mut self,
        row: &Setting,
        policy: &'a Policy,
        is_operator: bool,
        queue: Declared<'_>,
    ) {
        if !policy.definition.contains_key(row.key) {
            return;
        }
        let strategy = self.word(DEAD_LETTER_STRATEGY, queue);
        let keeps_letters = queue.is_durable
            && self.has_target(queue)
            && strategy != Some(DeadLetterStrategy::AtMostOnce.as_str());
        if row.skips_queue(queue.class()) {
            if row.key == DELIVERY_LIMIT.key && keeps_letters {
                self.take(row, policy, is_operator);
            }
            return;
        }
        let is_length = row.key == MAX_LENGTH.key || row.key == MAX_LENGTH_BYTES.key;
        let overflow = self.word(OVERFLOW, queue).and_then(Overflow::from_name);
        let own_overflow = policy.definition.get(OVERFLOW.key);
        let refuses = is_length
            && own_overflow.is_some_and(|own| own != Overflow::DropHead.as_str())
            && overflow.unwrap_or_default() != Overflow::DropHead;
        let dead_letters = keeps_letters
            && !is_length
            && row.key != EXPIRES.key
            && policy.definition.contains_key(DEAD_LETTER_EXCHANGE.key);
        let before = self.limit(row, queue);
        self.take(row, policy, is_operator);
        if self.limit(row, queue) < before && !refuses && !dead_letters {
            self.partial.pop();
        }
    }

    fn has_target(&self, queue: Declared<'_>) -> bool {
        queue.arguments.contains(DEAD_LETTER_EXCHANGE.argument)
            || self.get(DEAD_LETTER_EXCHANGE).is_some()
    }

    fn word<'w>(&'w self, row: &Setting, queue: Declared<'w>) -> Option<&'w str> {
        let argument = queue.arguments.text(row.argument);
        row.merge_in(queue.class(), argument, self.text(row))
    }

    /// The queue's value of one of the [`LIMITS`], or `u64::MAX` if it has none.
    fn limit(&self, row: &Setting, queue: Declared<'_>) -> u64 {
        let argument = queue.arguments.get(row.argument).and_then(|value| {
            let age = || value.as_text().and_then(parse_max_age);
            (value.as_integer()).map_or_else(age, |number| u64::try_from(number).ok())
        });
        let number = |value: &Value| value.as_u64().or_else(|| parse_max_age(value.as_str()?));
        let policy = self.get(row).and_then(number);
        let limit = row.merge_in(queue.class(), argument, policy);
        limit.unwrap_or(u64::MAX)
    }
}
