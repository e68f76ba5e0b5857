//! Merges a policy, an operator policy and arguments, as in RabbitMQ 3.10 with the operator keys of
//! 3.13.

use leveret_amqp_codec::FieldValue;
use serde_json::{Map, Value};

use super::{Policy, QueueClass, parse_max_age};
use crate::model::{
    Arguments, DeadLetterStrategy, EffectiveQueueSettings, HaMode, Key, Marks, Name, Overflow,
    QueueInfo, QueueType,
};
use crate::setting::{self, Operator, Setting};
use crate::state::VHost;

/// The policies that apply to one queue or exchange.
#[derive(Clone, Default)]
pub(crate) struct Effective<'a> {
    /// The policy that applies in full.
    pub policy: Option<&'a Policy>,
    /// The operator policy that applies in full.
    pub operator: Option<&'a Policy>,
    /// The class of a queue. The keys that it lacks do not count in those two policies.
    pub class: Option<QueueClass>,
    /// The keys that partial policies override. The last entry of a key counts.
    pub partial: Vec<PartialKey<'a>>,
    /// A partial policy matches, even if it gives no key.
    pub has_partial: bool,
}

/// A key that has its value, or its absence, from a partial policy.
#[derive(Clone, Copy)]
pub(crate) struct PartialKey<'a> {
    pub key: &'static str,
    pub policy: &'a Policy,
    pub is_operator: bool,
}

impl VHost {
    /// The policies that a queue's record names as applying in full.
    pub(crate) fn whole_policies_of(&self, queue: &QueueInfo) -> Effective<'_> {
        let policy = queue.policy.as_ref();
        let operator = queue.operator_policy.as_ref();
        Effective {
            policy: policy.and_then(|name| self.policies.get(name)),
            operator: operator.and_then(|name| self.operator_policies.get(name)),
            class: Some(queue.declared().class()),
            ..Effective::default()
        }
    }

    /// All policies of a queue.
    pub(crate) fn policies_of_queue(&self, queue: &QueueInfo) -> Effective<'_> {
        let whole = self.whole_policies_of(queue);
        if queue.partial_policies.is_none() {
            return whole;
        }
        self.with_partial(whole, queue.declared())
    }
}

impl<'a> Effective<'a> {
    /// The value of a key after merging the policy and the operator policy.
    pub fn get(&self, row: &Setting) -> Option<&'a Value> {
        match (self.unmerged(row, false), self.unmerged(row, true)) {
            (Some(value), Some(limit)) => Some(merge_value(row, value, limit)),
            (value, limit) => value.or(limit),
        }
    }

    /// The value of a key among the policies, or among the operator policies.
    pub fn unmerged(&self, row: &Setting, is_operator: bool) -> Option<&'a Value> {
        let mut partial = self.partial.iter();
        let partial = partial.rfind(|own| own.key == row.key && own.is_operator == is_operator);
        let whole = if is_operator {
            self.operator
        } else {
            self.policy
        };
        let whole = whole.filter(|_| self.class.is_none_or(|class| !row.skips_queue(class)));
        let policy = partial.map(|own| own.policy).or(whole)?;
        policy.definition.get(row.key)
    }

    pub fn number(&self, row: &Setting) -> Option<u64> {
        self.get(row)?.as_u64()
    }

    pub fn text(&self, row: &Setting) -> Option<&'a str> {
        self.get(row)?.as_str()
    }

    /// The settings of a queue with this type, these arguments and these marks.
    pub fn queue_settings(
        &self,
        kind: QueueType,
        arguments: &Arguments,
        marks: Marks,
    ) -> EffectiveQueueSettings {
        let queue = Queue {
            policies: self,
            class: QueueClass::of(kind, marks),
            is_rabbitmq_4: marks.is_rabbitmq_4,
            arguments,
        };
        EffectiveQueueSettings {
            message_ttl_ms: queue.number(setting::MESSAGE_TTL),
            max_age_ms: queue.text(setting::MAX_AGE).and_then(parse_max_age),
            expires_ms: queue.number(setting::EXPIRES).filter(|ms| *ms > 0),
            max_length: queue.number(setting::MAX_LENGTH),
            max_length_bytes: queue.number(setting::MAX_LENGTH_BYTES),
            overflow: queue
                .text(setting::OVERFLOW)
                .and_then(Overflow::from_name)
                .unwrap_or_default(),
            dead_letter_exchange: queue
                .octets(setting::DEAD_LETTER_EXCHANGE)
                .map(|name| Name::from(&*String::from_utf8_lossy(name))),
            dead_letter_routing_key: queue
                .octets(setting::DEAD_LETTER_ROUTING_KEY)
                .map(Key::from),
            dead_letter_strategy: queue
                .text(setting::DEAD_LETTER_STRATEGY)
                .and_then(DeadLetterStrategy::from_name),
            max_priority: self.max_priority(arguments),
            delivery_limit: queue.delivery_limit(),
            has_default_delivery_limit: queue.has_default_delivery_limit(),
            single_active_consumer: queue.flag(setting::SINGLE_ACTIVE_CONSUMER),
            consumer_timeout_ms: queue.number(setting::CONSUMER_TIMEOUT),
            lazy: queue.text(setting::QUEUE_MODE) == Some("lazy"),
            ha_mode: self.ha_mode(),
        }
    }

    /// The highest priority of a new queue with these arguments.
    pub fn max_priority(&self, arguments: &Arguments) -> Option<u8> {
        let row = setting::MAX_PRIORITY;
        let argument = arguments.get(row.argument).and_then(FieldValue::as_integer);
        let number = row.merge(argument, self.get(row).and_then(Value::as_i64))?;
        (number > 0).then(|| u8::try_from(number).unwrap_or(u8::MAX))
    }

    pub fn ha_mode(&self) -> Option<HaMode> {
        let params = || self.get(setting::HA_PARAMS);
        match self.text(setting::HA_MODE)? {
            "all" => Some(HaMode::All),
            "exactly" => {
                let count = params()?.as_u64()?;
                Some(HaMode::Exactly(u32::try_from(count).unwrap_or(u32::MAX)))
            }
            "nodes" => {
                let nodes = params()?.as_array()?.iter().filter_map(Value::as_str);
                Some(HaMode::Nodes(nodes.map(Name::from).collect()))
            }
            _ => None,
        }
    }

    /// The alternate exchange of an exchange with these arguments.
    pub fn alternate_exchange(&self, arguments: &Arguments) -> Option<Name> {
        let row = setting::ALTERNATE_EXCHANGE;
        let argument = arguments.get(row.argument).map(FieldValue::as_text);
        row.merge(argument, self.text(row).map(Some))?
            .map(Name::from)
    }
}

/// Reads the settings of one queue, each by its row's merge rule.
struct Queue<'a> {
    policies: &'a Effective<'a>,
    class: QueueClass,
    is_rabbitmq_4: bool,
    arguments: &'a Arguments,
}

impl Queue<'_> {
    /// A negative value is ignored: it means no limit for `delivery-limit`, and validation refuses
    /// it for other keys.
    fn number(&self, row: &Setting) -> Option<u64> {
        let argument = self.arguments.get(row.argument);
        let argument = argument.and_then(|value| u64::try_from(value.as_integer()?).ok());
        row.merge_in(self.class, argument, self.policies.number(row))
    }

    fn has_default_delivery_limit(&self) -> bool {
        let row = setting::DELIVERY_LIMIT;
        self.is_rabbitmq_4
            && !self.arguments.contains(row.argument)
            && self.policies.get(row).is_none()
    }

    fn delivery_limit(&self) -> Option<u64> {
        const RABBITMQ_4_DEFAULT: u64 = 20;
        if self.has_default_delivery_limit() {
            return Some(RABBITMQ_4_DEFAULT);
        }
        self.number(setting::DELIVERY_LIMIT)
    }

    /// An argument that is no string still takes part in the merge, and then gives `None`.
    fn octets(&self, row: &Setting) -> Option<&[u8]> {
        let argument = self.arguments.get(row.argument).map(FieldValue::as_longstr);
        let policy = self.policies.text(row).map(|text| Some(text.as_bytes()));
        row.merge_in(self.class, argument, policy)?
    }

    fn text(&self, row: &Setting) -> Option<&str> {
        str::from_utf8(self.octets(row)?).ok()
    }

    fn flag(&self, row: &Setting) -> bool {
        let argument = self.arguments.get(row.argument).map(FieldValue::as_bool);
        let policy = self.policies.get(row).map(Value::as_bool);
        row.merge_in(self.class, argument, policy) == Some(Some(true))
    }
}

/// Merges a policy's `value` with an operator policy's `limit`.
fn merge_value<'a>(row: &Setting, value: &'a Value, limit: &'a Value) -> &'a Value {
    let most = |side: &Value| side.as_u64().unwrap_or(u64::MAX);
    match row.operator {
        Some(Operator::Lower) if most(value) <= most(limit) => value,
        Some(Operator::LowerRate) if value.as_f64() < limit.as_f64() => value,
        Some(Operator::Higher) if value.as_u64() > limit.as_u64() => value,
        Some(Operator::StrongerMode) => stronger_ha_mode(value, limit),
        Some(Operator::LargerParams) => larger_ha_params(value, limit),
        _ => limit,
    }
}

/// Prefers `all`, then `exactly`, then `nodes`.
fn stronger_ha_mode<'a>(value: &'a Value, limit: &'a Value) -> &'a Value {
    for mode in ["all", "exactly"] {
        for side in [value, limit] {
            if side == mode {
                return side;
            }
        }
    }
    value
}

/// Prefers a count to a list, and otherwise the greater count or the longer list.
fn larger_ha_params<'a>(value: &'a Value, limit: &'a Value) -> &'a Value {
    match (value.as_u64(), limit.as_u64()) {
        (Some(a), Some(b)) => {
            if a > b {
                value
            } else {
                limit
            }
        }
        (Some(_), None) => value,
        (None, Some(_)) => limit,
        (None, None) => {
            let len = |side: &Value| side.as_array().map_or(0, Vec::len);
            if len(value) > len(limit) {
                value
            } else {
                limit
            }
        }
    }
}

/// The effective definition of a policy and an operator policy, for listings.
pub(crate) fn merged_definition(effective: Effective<'_>) -> Map<String, Value> {
    let whole = effective.policy.into_iter().chain(effective.operator);
    let policies = whole.chain(effective.partial.iter().map(|own| own.policy));
    let rows = policies.flat_map(|policy| Setting::in_policy(&policy.definition));
    rows.filter_map(|(row, _)| Some((row.key.to_owned(), effective.get(row)?.clone())))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pattern::Pattern;
    use crate::policy::ApplyTo;

    fn policy(definition: Value) -> Policy {
        Policy {
            name: Name::from("p"),
            pattern: Pattern::new("").unwrap(),
            definition: definition.as_object().unwrap().clone(),
            priority: 0,
            apply_to: ApplyTo::All,
            kept_for: Vec::new(),
        }
    }

    /// Each row has the argument, the policy, the operator policy and the expected result.
    #[test]
    fn smallest_numeric_limit_wins() {
        type Row = (Option<i32>, Option<u64>, Option<u64>, Option<u64>);
        let table: &[Row] = &[
            (None, None, None, None),
            (Some(5), None, None, Some(5)),
            (None, Some(5), None, Some(5)),
            (None, None, Some(5), Some(5)),
            (Some(5), Some(7), None, Some(5)),
            (Some(7), Some(5), None, Some(5)),
            (Some(7), Some(6), Some(5), Some(5)),
            (Some(5), Some(6), Some(7), Some(5)),
            (Some(6), Some(5), Some(7), Some(5)),
            (Some(5), None, Some(7), Some(5)),
            (Some(0), Some(5), None, Some(0)),
        ];
        for key in [
            "message-ttl",
            "max-length",
            "max-length-bytes",
            "delivery-limit",
        ] {
            for (argument, own, limit, expected) in table {
                let mut arguments = Arguments::new();
                if let Some(number) = argument {
                    arguments.insert(&format!("x-{key}"), *number);
                }
                let own = own.map(|n| policy(serde_json::json!({key: n})));
                let limit = limit.map(|n| policy(serde_json::json!({key: n})));
                let effective = Effective {
                    policy: own.as_ref(),
                    operator: limit.as_ref(),
                    ..Effective::default()
                };
                let settings =
                    effective.queue_settings(QueueType::Classic, &arguments, Marks::default());
                let actual = match key {
                    "message-ttl" => settings.message_ttl_ms,
                    "max-length" => settings.max_length,
                    "max-length-bytes" => settings.max_length_bytes,
                    _ => settings.delivery_limit,
                };
                assert_eq!(actual, *expected, "{key} {argument:?} {own:?} {limit:?}");
            }
        }
    }

    /// Each row has the argument, the policy, the operator policy and the expected limit.
    #[test]
    fn negative_delivery_limit_means_unlimited() {
        for (argument, own, limit, expected) in [
            (-1, -1, -1, None),
            (-1, 5, -1, Some(5)),
            (-1, -1, 5, Some(5)),
            (5, -1, -1, Some(5)),
            (7, 6, -1, Some(6)),
        ] {
            let arguments = Arguments::from([("x-delivery-limit", FieldValue::from(argument))]);
            let [own, limit] =
                [own, limit].map(|n| policy(serde_json::json!({"delivery-limit": n})));
            let effective = Effective {
                policy: Some(&own),
                operator: Some(&limit),
                ..Effective::default()
            };
            let settings =
                effective.queue_settings(QueueType::Classic, &arguments, Marks::default());
            assert_eq!(settings.delivery_limit, expected, "{arguments:?}");
        }
    }

    #[test]
    fn string_argument_overrides_policy() {
        let own = policy(serde_json::json!({
            "overflow": "reject-publish", "dead-letter-exchange": "p", "queue-mode": "lazy"
        }));
        let effective = Effective {
            policy: Some(&own),
            operator: None,
            ..Effective::default()
        };
        let plain =
            effective.queue_settings(QueueType::Classic, &Arguments::new(), Marks::default());
        assert_eq!(plain.overflow, Overflow::RejectPublish);
        assert_eq!(plain.dead_letter_exchange, Some(Name::from("p")));
        assert!(plain.lazy);
        let arguments = Arguments::from([
            ("x-overflow", FieldValue::from("drop-head")),
            ("x-dead-letter-exchange", FieldValue::from("")),
            ("x-queue-mode", FieldValue::from("default")),
        ]);
        let own = effective.queue_settings(QueueType::Classic, &arguments, Marks::default());
        assert_eq!(own.overflow, Overflow::DropHead);
        assert_eq!(own.dead_letter_exchange, Some(Name::from("")));
        assert!(!own.lazy);
    }

    #[test]
    fn policy_max_age_overrides_argument() {
        let own = policy(serde_json::json!({"max-age": "2h"}));
        let age_ms = |policy, argument: Option<&str>| {
            let effective = Effective {
                policy,
                operator: None,
                ..Effective::default()
            };
            let mut arguments = Arguments::new();
            if let Some(age) = argument {
                arguments.insert("x-max-age", age);
            }
            effective
                .queue_settings(QueueType::Classic, &arguments, Marks::default())
                .max_age_ms
        };
        assert_eq!(age_ms(None, None), None);
        assert_eq!(age_ms(None, Some("1800s")), Some(1_800_000));
        assert_eq!(age_ms(Some(&own), None), Some(7_200_000));
        assert_eq!(age_ms(Some(&own), Some("1800s")), Some(7_200_000));
    }

    #[test]
    fn ha_modes_merge_to_the_stronger() {
        let table = [
            (serde_json::json!({"ha-mode": "all"}), Some(HaMode::All)),
            (
                serde_json::json!({"ha-mode": "exactly", "ha-params": 3}),
                Some(HaMode::Exactly(3)),
            ),
            (
                serde_json::json!({"ha-mode": "exactly", "ha-params": 1}),
                Some(HaMode::Exactly(2)),
            ),
            (
                serde_json::json!({"ha-mode": "nodes", "ha-params": ["a"]}),
                Some(HaMode::Exactly(2)),
            ),
            (
                serde_json::json!({"message-ttl": 1}),
                Some(HaMode::Exactly(2)),
            ),
        ];
        let limit = policy(serde_json::json!({"ha-mode": "exactly", "ha-params": 2}));
        for (definition, expected) in table {
            let own = policy(definition.clone());
            let effective = Effective {
                policy: Some(&own),
                operator: Some(&limit),
                ..Effective::default()
            };
            assert_eq!(
                effective
                    .queue_settings(QueueType::Classic, &Arguments::new(), Marks::default())
                    .ha_mode,
                expected,
                "{definition}"
            );
        }
    }

    #[test]
    fn effective_definition_has_the_keys_of_both_policies() {
        let own = policy(serde_json::json!({"max-length": 10, "overflow": "drop-head"}));
        let limit = policy(serde_json::json!({"max-length": 5, "expires": 7}));
        let merged = merged_definition(Effective {
            policy: Some(&own),
            operator: Some(&limit),
            ..Effective::default()
        });
        let expected = serde_json::json!({"max-length": 5, "overflow": "drop-head", "expires": 7});
        assert_eq!(Value::Object(merged), expected);
    }
}
