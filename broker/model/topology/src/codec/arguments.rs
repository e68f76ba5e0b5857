//! Writes the choices of a declare as reserved arguments, after the client's own.
//!
//! Below the cluster version that introduces it, a reserved argument is stored like any other.

use std::borrow::Cow;

use leveret_amqp_codec::{FieldTable, FieldValue};
use leveret_bytes::{ClusterFeature, GroupId};

use crate::command::{DeclareExchange, DeclareQueue, DelayChoices, QueueChoices};
use crate::model::Arguments;
use crate::placement::Given;
use crate::refusal::Refusal;
use crate::state::Topology;

/// A string with a [`Given`] as JSON.
const GIVEN: &str = "x-internal-given";
/// A boolean.
const RABBITMQ_4: &str = "x-internal-rabbitmq-4";
/// Any value means yes.
const RABBITMQ_43: &str = "x-internal-rabbitmq-4.3";
/// Any value means yes.
const STRICT_POLICIES: &str = "x-internal-strict-policies";
/// An integer from 1 to 255.
const INITIAL_REPLICAS: &str = "x-internal-initial-replicas";
/// An integer.
const DELAY_GROUP: &str = "x-internal-delay-group";
/// Any value means yes.
const DELAY_OUTLIVES: &str = "x-internal-delay-outlives";

/// The arguments that only a node or a backup may set. Clients and imports cannot.
pub(crate) const RESERVED: [&str; 7] = [
    GIVEN,
    RABBITMQ_4,
    RABBITMQ_43,
    STRICT_POLICIES,
    INITIAL_REPLICAS,
    DELAY_GROUP,
    DELAY_OUTLIVES,
];

impl Given {
    /// Makes the declare of a queue or a delayed exchange ask for these values, whatever the policies
    /// and defaults are. The declare must have `keep_existing`.
    pub fn add_to(&self, arguments: &mut Arguments) {
        Given::remove_from(arguments);
        arguments.insert(GIVEN, serde_json::json!(self).to_string().as_str());
    }

    /// Undoes [`Given::add_to`].
    pub(crate) fn remove_from(arguments: &mut Arguments) {
        *arguments = arguments.without(GIVEN);
    }
}

impl DeclareQueue {
    /// The declare with its choices moved into its arguments.
    pub fn written(&self) -> Cow<'_, DeclareQueue> {
        let QueueChoices {
            given,
            rabbitmq_4,
            rabbitmq_43,
            strict_policies,
            initial_replicas,
        } = &self.choices;
        let mut declare = Cow::Borrowed(self);
        if self.choices != QueueChoices::default() {
            declare.to_mut().choices = QueueChoices::default();
        }
        if let Some(given) = given {
            given.add_to(&mut declare.to_mut().arguments);
        }
        if let Some(is_on) = rabbitmq_4.filter(|_| !self.arguments.contains(RABBITMQ_4)) {
            declare.to_mut().arguments.insert(RABBITMQ_4, is_on);
        }
        if *rabbitmq_43 {
            declare.to_mut().arguments.insert(RABBITMQ_43, true);
        }
        if *strict_policies {
            declare.to_mut().arguments.insert(STRICT_POLICIES, true);
        }
        if let Some(count) = initial_replicas {
            declare
                .to_mut()
                .arguments
                .insert(INITIAL_REPLICAS, FieldValue::UnsignedByte(*count));
        }
        declare
    }

    /// Whether the queue comes from a backup.
    pub(crate) fn is_restored(&self) -> bool {
        self.keep_existing && (self.choices.given.is_some() || self.arguments.contains(GIVEN))
    }

    /// Whether the written declare chooses RabbitMQ 4's behaviour.
    pub(crate) fn asks_for_rabbitmq_4(&self) -> bool {
        match self.arguments.get(RABBITMQ_4) {
            Some(value) => *value == FieldValue::Bool(true),
            None => self.choices.rabbitmq_4 == Some(true),
        }
    }
}

impl DeclareExchange {
    /// The declare with its choices moved into its arguments.
    pub(crate) fn written(&self) -> Cow<'_, DeclareExchange> {
        let DelayChoices {
            given,
            group,
            outlives_bindings,
        } = &self.choices;
        let mut declare = Cow::Borrowed(self);
        if self.choices != DelayChoices::default() {
            declare.to_mut().choices = DelayChoices::default();
        }
        if let Some(given) = given {
            given.add_to(&mut declare.to_mut().arguments);
        }
        if let Some(group) = group {
            let arguments = &mut declare.to_mut().arguments;
            *arguments = arguments.without(DELAY_GROUP);
            arguments.insert(DELAY_GROUP, FieldValue::UnsignedInt(group.0));
        }
        if *outlives_bindings {
            declare.to_mut().arguments.insert(DELAY_OUTLIVES, true);
        }
        declare
    }
}

/// The arguments without `names`, or `None` if they have none of them.
fn without<const N: usize>(arguments: &Arguments, names: [&str; N]) -> Option<Arguments> {
    let has_any = names.iter().any(|name| arguments.contains(name));
    has_any.then(|| {
        names
            .iter()
            .fold(arguments.clone(), |rest, name| rest.without(name))
    })
}

impl Arguments {
    /// The arguments of a client's declare, without the reserved ones.
    pub fn from_client(table: FieldTable) -> Arguments {
        let arguments = Arguments::from(table);
        without(&arguments, RESERVED).unwrap_or(arguments)
    }
}

fn read_initial_replicas(arguments: &Arguments) -> Option<u8> {
    u8::try_from(arguments.get(INITIAL_REPLICAS)?.as_integer()?).ok()
}

fn read_given(arguments: &Arguments) -> Option<Given> {
    serde_json::from_str(arguments.text(GIVEN)?).ok()
}

/// Splits the choices from a declare, if writing them again gives the same arguments.
pub(super) fn read_queue(written: &DeclareQueue) -> Option<DeclareQueue> {
    let all = &written.arguments;
    let arguments = without(
        all,
        [
            GIVEN,
            RABBITMQ_4,
            RABBITMQ_43,
            STRICT_POLICIES,
            INITIAL_REPLICAS,
        ],
    )?;
    let new = DeclareQueue {
        arguments,
        choices: QueueChoices {
            given: read_given(all),
            rabbitmq_4: all.get(RABBITMQ_4).and_then(FieldValue::as_bool),
            rabbitmq_43: all.contains(RABBITMQ_43),
            strict_policies: all.contains(STRICT_POLICIES),
            initial_replicas: read_initial_replicas(all),
        },
        ..written.clone()
    };
    (*new.written() == *written).then_some(new)
}

/// Like [`read_queue`], for an exchange.
pub(super) fn read_exchange(written: &DeclareExchange) -> Option<DeclareExchange> {
    let arguments = without(&written.arguments, [GIVEN, DELAY_GROUP, DELAY_OUTLIVES])?;
    let new = DeclareExchange {
        arguments,
        choices: delay_choices(written),
        ..written.clone()
    };
    (*new.written() == *written).then_some(new)
}

/// Removes the choices that count in `topology` from a written declare, and returns them.
///
/// # Errors
/// 406 for a malformed [`Given`].
pub(crate) fn take_queue_choices(
    written: &mut Cow<'_, DeclareQueue>,
    topology: &Topology,
) -> Result<QueueChoices, Refusal> {
    let mut choices = QueueChoices::default();
    if !topology.keeps_given() {
        return Ok(choices);
    }
    choices.rabbitmq_4 = written
        .arguments
        .get(RABBITMQ_4)
        .and_then(FieldValue::as_bool);
    choices.strict_policies = written.arguments.contains(STRICT_POLICIES);
    if let Some(json) = written
        .arguments
        .text(GIVEN)
        .filter(|_| written.keep_existing)
    {
        let given: Given = serde_json::from_str(json)
            .map_err(|error| Refusal::precondition(format!("invalid arg '{GIVEN}': {error}")))?;
        Given::remove_from(&mut written.to_mut().arguments);
        choices.rabbitmq_4 = given.rabbitmq_4.then_some(true).or(choices.rabbitmq_4);
        choices.strict_policies |= given.strict_policies;
        choices.given = Some(given);
    }
    choices.strict_policies &=
        topology.nodes.is_empty() || ClusterFeature::StrictPolicies.is_on(topology);
    if choices.rabbitmq_4.is_some() || choices.strict_policies {
        written.to_mut().arguments = written.arguments.without(RABBITMQ_4);
    }
    choices.rabbitmq_43 = written.arguments.contains(RABBITMQ_43)
        && (topology.nodes.is_empty() || ClusterFeature::RabbitMq43Queues.is_on(topology));
    if choices.rabbitmq_43 {
        written.to_mut().arguments = written.arguments.without(RABBITMQ_43);
    }
    if choices.strict_policies {
        written.to_mut().arguments = written.arguments.without(STRICT_POLICIES);
    }
    if ClusterFeature::InitialClusterSize.is_on(topology)
        && let Some(count) = read_initial_replicas(&written.arguments)
    {
        choices.initial_replicas = Some(count);
        written.to_mut().arguments = written.arguments.without(INITIAL_REPLICAS);
    }
    Ok(choices)
}

/// The well-formed choices in the written declare of a delayed exchange.
pub(crate) fn delay_choices(written: &DeclareExchange) -> DelayChoices {
    let group = written
        .arguments
        .get(DELAY_GROUP)
        .and_then(FieldValue::as_integer);
    DelayChoices {
        given: read_given(&written.arguments),
        group: group
            .and_then(|group| u32::try_from(group).ok())
            .map(GroupId),
        outlives_bindings: written.arguments.contains(DELAY_OUTLIVES),
    }
}

/// Copies the [`Given`] of a restored exchange to the declare of its delay queue. It stays
/// unparsed, so that the queue's declare refuses a malformed one.
pub(crate) fn pass_on_given(written: &DeclareExchange, queue: &mut DeclareQueue) {
    if let Some(json) = written.arguments.text(GIVEN) {
        queue.arguments.insert(GIVEN, json);
        queue.keep_existing = true;
    }
}

/// The arguments that an exchange of a plugin type keeps.
pub(crate) fn of_plugin_exchange(written: &DeclareExchange, topology: &Topology) -> Arguments {
    let mut arguments = written.arguments.without(DELAY_GROUP);
    if topology.has_ending_queues() {
        arguments = arguments.without(DELAY_OUTLIVES);
    }
    if written.keep_existing && topology.keeps_given() {
        Given::remove_from(&mut arguments);
    }
    arguments
}
