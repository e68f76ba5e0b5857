//! The table of queue arguments and policy keys.
//!
//! A [`Setting`] is one row, and `table` has all rows. `ops::arguments` checks declares by them,
//! `policy::keys` checks policies, and `policy::merge` combines both. Code that gives a setting its
//! effect names the row, as in `arguments.get(setting::MAX_LENGTH.argument)`.
//!
//! A declare accepts an argument without a row, and a policy refuses a key without one. The
//! arguments of consumers and bindings have no rows, nor have those that only a node writes.

#[cfg(test)]
mod page;
mod table;
#[cfg(test)]
mod tests;
mod value;

use std::sync::LazyLock;

use leveret_bytes::ClusterFeature;
use rustc_hash::FxHashMap;
use serde_json::{Map, Value};

pub use self::table::*;
pub(crate) use self::value::Type;
use crate::model::QueueType;
use crate::policy::QueueClass;

/// A queue argument, a policy key, or both. If it is only one of them, both names are equal.
#[derive(Debug)]
pub struct Setting {
    /// The name among a declare's arguments.
    pub argument: &'static str,
    /// The name in a policy's definition.
    pub key: &'static str,
    form: Form,
    pub(crate) subject: Subject,
    pub(crate) argument_type: Type,
    /// The queue types that take the argument. The others refuse it.
    pub(crate) types: Types,
    /// The queue types in which the state machine checks the argument's value.
    pub(crate) checked: Option<Types>,
    /// RabbitMQ's Erlang term for an argument outside its type's values, with `$value` for that.
    pub(crate) term: Option<&'static str>,
    pub(crate) redeclare: Redeclare,
    pub(crate) key_type: Type,
    /// What the refusal of a policy calls a valid value, in the texts of RabbitMQ 3 and 4.
    pub(crate) nouns: [&'static str; 2],
    merge: Merge,
    /// The queues whose merge rule is [`Merge::Policy`] instead.
    policy_wins: Option<Queues>,
    /// `None` if an operator policy refuses the key.
    pub(crate) operator: Option<Operator>,
    /// The queues that lack the key. A policy with it applies to them only in part.
    skips: &'static [Queues],
    /// The feature that a policy with the key needs.
    pub(crate) feature: Option<ClusterFeature>,
    tags: &'static [Tag],
}

/// Where a setting can be given.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    Both,
    Argument,
    Key,
    /// As a policy key, or as an argument of an exchange.
    Exchange,
}

/// The code that checks a setting and words its refusals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Subject {
    General,
    /// `policy::keys` checks these keys together.
    Mirroring,
    /// `delay::retry` checks these keys together.
    Retry,
    /// `dispatch` checks these keys together. Earlier releases take the arguments in any declare,
    /// so the proposer checks their values, queue types and redeclares.
    Dispatch,
    /// The texts are those of the plugin `rabbitmq_message_deduplication`. The proposer checks a
    /// queue's argument.
    Deduplication,
}

/// The queue types that take an argument. Classic and quorum queues take the same ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Types {
    All,
    NoStreams,
    Streams,
}

/// The queues for which a policy key has a special rule. A *strict* queue was declared in a mode of
/// RabbitMQ 4; `Classic` and `Stream` include such queues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Queues {
    Classic,
    Stream,
    StrictClassic,
    StrictQuorum,
}

/// When a redeclare must repeat an argument. RabbitMQ compares more, but here clients may declare
/// the same queue as classic, mirrored or quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Redeclare {
    Never,
    /// If the types of both declares take it.
    Always,
    BothClassic,
    BothQuorum,
    /// If exactly one of the two declares is of a stream. Nothing else is compared then.
    OneStream,
    /// A redeclare may omit the argument, but not give another value.
    IfGiven,
}

/// The value that applies if both an argument and the policies have one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Merge {
    Argument,
    Policy,
    Smaller,
    /// No code reads both.
    Unused,
}

/// The value that applies if both a policy and an operator policy have one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operator {
    /// That of the operator policy.
    Replaces,
    /// The lower integer. A negative one means no limit.
    Lower,
    LowerRate,
    Higher,
    /// `all`, then `exactly`, then `nodes`.
    StrongerMode,
    /// A count before a list, and otherwise the greater count or the longer list.
    LargerParams,
}

/// A list of settings that one protocol or tool needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tag {
    /// A STOMP frame may have the argument as a header.
    Stomp,
    /// The stream protocol's Create takes the argument, under its policy key.
    StreamCreate,
    /// A queue that is restored under another name does not get the argument.
    NotCopied,
    /// A live migration expects that a policy with the key can lose messages.
    Lossy,
    /// A migration remarks on the argument as on an unknown one.
    Remarked,
    /// The CLI does not suggest the key after a typing error.
    NotSuggested,
}

impl Types {
    pub(crate) fn include(self, kind: QueueType) -> bool {
        match self {
            Types::All => true,
            Types::NoStreams => kind != QueueType::Stream,
            Types::Streams => kind == QueueType::Stream,
        }
    }
}

impl Queues {
    fn include(self, QueueClass { kind, is_strict }: QueueClass) -> bool {
        match self {
            Queues::Classic => kind == QueueType::Classic,
            Queues::Stream => kind == QueueType::Stream,
            Queues::StrictClassic => is_strict && kind == QueueType::Classic,
            Queues::StrictQuorum => is_strict && kind == QueueType::Quorum,
        }
    }
}

impl Merge {
    fn apply<T: PartialOrd>(self, argument: Option<T>, policy: Option<T>) -> Option<T> {
        debug_assert_ne!(self, Merge::Unused, "the row lacks its merge rule");
        match (self, argument, policy) {
            (Merge::Smaller, Some(argument), Some(policy)) if policy < argument => Some(policy),
            (Merge::Policy, argument, policy) => policy.or(argument),
            (_, argument, policy) => argument.or(policy),
        }
    }
}

impl Subject {
    pub(crate) fn rows(self) -> impl Iterator<Item = &'static Setting> {
        ALL.iter().copied().filter(move |row| row.subject == self)
    }

    /// Whether a policy's definition has a key of this subject.
    pub(crate) fn is_in(self, definition: &Map<String, Value>) -> bool {
        Setting::in_policy(definition).any(|(row, _)| row.subject == self)
    }
}

impl Setting {
    /// The arguments of queues, in the order of their checks.
    pub fn arguments() -> impl Iterator<Item = &'static Setting> {
        let rows = ALL.iter().copied();
        rows.filter(|row| matches!(row.form, Form::Both | Form::Argument))
    }

    /// The keys of policies.
    pub fn keys() -> impl Iterator<Item = &'static Setting> {
        ALL.iter().copied().filter(|row| row.form != Form::Argument)
    }

    /// The rows that have `tag`.
    pub fn tagged(tag: Tag) -> impl Iterator<Item = &'static Setting> {
        ALL.iter().copied().filter(move |row| row.has(tag))
    }

    /// The row of a queue argument.
    pub(crate) fn of_argument(name: &[u8]) -> Option<&'static Setting> {
        Setting::arguments().find(|row| row.argument.as_bytes() == name)
    }

    /// The row of a policy key.
    pub fn of_key(key: &str) -> Option<&'static Setting> {
        // Each match of a policy with a queue looks up the policy's keys.
        static BY_KEY: LazyLock<FxHashMap<&str, &Setting>> =
            LazyLock::new(|| Setting::keys().map(|row| (row.key, row)).collect());
        BY_KEY.get(key).copied()
    }

    /// The known keys of a policy's definition with their values, in alphabetical order.
    pub(crate) fn in_policy(
        definition: &Map<String, Value>,
    ) -> impl Iterator<Item = (&'static Setting, &Value)> {
        let entries = definition.iter();
        entries.filter_map(|(key, value)| Some((Setting::of_key(key)?, value)))
    }

    pub(crate) fn has(&self, tag: Tag) -> bool {
        self.tags.contains(&tag)
    }

    /// Whether this is one of the `ha-` keys of policies.
    pub fn is_mirroring(&self) -> bool {
        self.subject == Subject::Mirroring
    }

    /// Whether the argument is an integer.
    pub fn is_integer(&self) -> bool {
        matches!(self.argument_type, Type::Signed | Type::Range(..))
    }

    /// Whether `text` is a valid value of the argument.
    pub fn accepts_text(&self, text: &str) -> bool {
        self.argument_type.accepts_text(text)
    }

    /// Whether the queues of `class` lack this policy key.
    pub(crate) fn skips_queue(&self, class: QueueClass) -> bool {
        self.skips.iter().any(|queues| queues.include(class))
    }

    /// Chooses between the values of an argument and of the policies, if the rule is the same for
    /// all queues.
    pub(crate) fn merge<T: PartialOrd>(&self, argument: Option<T>, policy: Option<T>) -> Option<T> {
        debug_assert_eq!(self.policy_wins, None, "the rule depends on the queue");
        self.merge.apply(argument, policy)
    }

    /// Like [`Setting::merge`], for any row.
    pub(crate) fn merge_in<T: PartialOrd>(
        &self,
        class: QueueClass,
        argument: Option<T>,
        policy: Option<T>,
    ) -> Option<T> {
        match self.policy_wins {
            Some(queues) if queues.include(class) => policy.or(argument),
            _ => self.merge.apply(argument, policy),
        }
    }
}

/// A policy key without an argument.
const fn key(name: &'static str, value: Type) -> Setting {
    Setting {
        argument: name,
        key: name,
        form: Form::Key,
        subject: Subject::General,
        argument_type: value,
        types: Types::All,
        checked: None,
        term: None,
        redeclare: Redeclare::Never,
        key_type: value,
        nouns: [name; 2],
        merge: Merge::Unused,
        policy_wins: None,
        operator: None,
        skips: &[],
        feature: None,
        tags: &[],
    }
}

/// A policy key that is also an argument of exchanges, under the same name.
const fn exchange(name: &'static str, value: Type, merge: Merge) -> Setting {
    Setting {
        form: Form::Exchange,
        merge,
        ..key(name, value)
    }
}

/// A queue argument without a policy key.
const fn argument(name: &'static str, value: Type, types: Types, redeclare: Redeclare) -> Setting {
    Setting {
        form: Form::Argument,
        types,
        checked: Some(types),
        redeclare,
        ..key(name, value)
    }
}

/// The queue argument `x-KEY` and the policy key `KEY`.
const fn both(
    name: &'static str,
    value: Type,
    types: Types,
    merge: Merge,
    redeclare: Redeclare,
) -> Setting {
    Setting {
        form: Form::Both,
        key: name.split_at("x-".len()).1,
        merge,
        ..argument(name, value, types, redeclare)
    }
}

/// Defines methods that each set one field of a row.
macro_rules! setters {
    ($($name:ident($($parameter:ident: $kind:ty),*) => $field:ident = $value:expr;)*) => {
        impl Setting {
            $(const fn $name(self, $($parameter: $kind),*) -> Setting {
                Setting { $field: $value, ..self }
            })*
        }
    };
}

setters! {
    of(of: Subject) => subject = of;
    key_name(name: &'static str) => key = name;
    unchecked() => checked = None;
    checked_in(types: Types) => checked = Some(types);
    term(text: &'static str) => term = Some(text);
    key_type(value: Type) => key_type = value;
    noun(text: &'static str) => nouns = [text; 2];
    nouns(of_3: &'static str, of_4: &'static str) => nouns = [of_3, of_4];
    policy_wins(queues: Queues) => policy_wins = Some(queues);
    operator(rule: Operator) => operator = Some(rule);
    skips(queues: &'static [Queues]) => skips = queues;
    since(feature: ClusterFeature) => feature = Some(feature);
    tags(list: &'static [Tag]) => tags = list;
}
