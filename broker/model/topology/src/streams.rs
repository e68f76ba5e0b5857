//! The arguments of a stream as the stream protocol writes them, and super streams.
//!
//! A super stream has no state of its own. It is a direct exchange whose bindings give the order of
//! its partitions, which are streams. The stream protocol, the CLI and the HTTP API share this code.

use std::collections::BTreeSet;
use std::sync::Arc;

use leveret_amqp_codec::{FieldTable, FieldValue};
use serde::{Deserialize, Serialize};

use crate::setting::{self, Setting, Tag, Type};
use crate::{
    Actor, Arguments, ChangeBinding, DeclareExchange, DeclareQueue, DeleteExchange, Destination,
    Name, Permission, QueueInfo, QueueType, Refusal, Resource, Topology, strip_cr_lf,
};

const SUPER_STREAM: &str = "x-super-stream";
/// The argument of a binding that makes its stream a partition.
pub const PARTITION_ORDER: &str = "x-stream-partition-order";
/// AMQP 0-9-1 cannot express a longer name or binding key.
const NAME_BYTES_MAX: usize = 255;

/// Checks the name of a new stream or super stream, and removes line breaks from it.
pub fn stream_name(given: &str) -> Result<Name, Refusal> {
    let name = strip_cr_lf(given);
    if name.is_empty() || name.len() > NAME_BYTES_MAX || name.starts_with("amq.") {
        return Err(Refusal::precondition(
            "a stream's name must have 1 to 255 bytes, and must not start with 'amq.'",
        ));
    }
    Ok(Name::from(&*name))
}

/// Converts the arguments of the command Create to those of a queue. As in RabbitMQ, unknown ones
/// are ignored.
pub fn stream_arguments(given: &[(&str, &str)]) -> Result<FieldTable, Refusal> {
    let mut arguments = FieldTable::new();
    arguments.insert(setting::QUEUE_TYPE.argument, "stream");
    for &(name, text) in given {
        let Some(row) = Setting::of_key(name).filter(|row| row.has(Tag::StreamCreate)) else {
            continue;
        };
        let Type::Range(min, max) = row.argument_type else {
            arguments.insert(row.argument, text);
            continue;
        };
        let min = min.cast_signed();
        let max = i64::try_from(max).unwrap_or(i64::MAX);
        let number = text
            .parse()
            .ok()
            .filter(|number| (min..=max).contains(number));
        let invalid =
            || Refusal::precondition(format!("{name} must be a number from {min} to {max}"));
        arguments.insert(row.argument, FieldValue::Long(number.ok_or_else(invalid)?));
    }
    Ok(arguments)
}

/// The command that makes existing streams the partitions of a new super stream.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DeclareSuperStream {
    /// The vhost.
    pub vhost: Name,
    /// The name of the exchange.
    pub name: Name,
    /// The user who creates it.
    pub user: Option<Name>,
    /// Each stream with its binding key, in order.
    pub partitions: Vec<(Name, String)>,
}

impl DeclareSuperStream {
    /// The declare of its exchange.
    pub fn exchange(&self) -> DeclareExchange {
        DeclareExchange {
            durable: true,
            arguments: [(SUPER_STREAM, FieldValue::Bool(true))].into(),
            user: self.user.clone(),
            ..DeclareExchange::new(&self.vhost, &self.name, "direct")
        }
    }

    pub(crate) fn bindings(&self) -> impl Iterator<Item = ChangeBinding> {
        self.partitions
            .iter()
            .zip(0..)
            .map(|((stream, key), order)| ChangeBinding {
                vhost: self.vhost.clone(),
                source: self.name.clone(),
                destination: Destination::Queue(stream.clone()),
                routing_key: key.as_str().into(),
                arguments: [(PARTITION_ORDER, FieldValue::Long(order))].into(),
                connection: None,
                author: self.user.clone().map(crate::Author::named),
                takes_over: false,
            })
    }
}

/// The steps that create a super stream. A queue's id is the index of its command, so each stream
/// needs a command of its own. Clients see the super stream only after the last step.
#[derive(Debug, Clone)]
pub struct SuperStream {
    /// The streams, which the caller places and declares first.
    pub streams: Vec<DeclareQueue>,
    /// The last step.
    pub declare: DeclareSuperStream,
}

impl SuperStream {
    /// Checks the names, the binding keys and the form of the `arguments`, which are those of
    /// [`stream_arguments`].
    pub fn new(
        vhost: &str,
        name: &str,
        (streams, keys): (&[&str], &[&str]),
        arguments: &[(&str, &str)],
        partitions_max: usize,
    ) -> Result<SuperStream, Refusal> {
        if streams.len() > partitions_max {
            return Err(Refusal::precondition(format!(
                "a super stream may have {partitions_max} partitions; see \
                 stream.max_super_stream_partitions"
            )));
        }
        if streams.len() != keys.len() || keys.iter().any(|key| key.len() > NAME_BYTES_MAX) {
            return Err(Refusal::precondition(
                "each partition needs one binding key of up to 255 bytes",
            ));
        }
        let (name, mut arguments) = (stream_name(name)?, stream_arguments(arguments)?);
        if !arguments.contains(setting::QUEUE_LEADER_LOCATOR.argument) {
            arguments.insert(setting::QUEUE_LEADER_LOCATOR.argument, "balanced");
        }
        let arguments = Arguments::from(arguments);
        let (mut partitions, mut seen) = (Vec::new(), BTreeSet::new());
        for (stream, key) in streams.iter().zip(keys) {
            let stream = stream_name(stream)?;
            if !seen.insert(stream.clone()) {
                return Err(Refusal::precondition(format!(
                    "the partition '{stream}' is named twice"
                )));
            }
            partitions.push((stream, (*key).to_owned()));
        }
        let streams = partitions.iter().map(|(stream, _)| DeclareQueue {
            durable: true,
            arguments: arguments.clone(),
            ..DeclareQueue::new(vhost, stream)
        });
        Ok(SuperStream {
            streams: streams.collect(),
            declare: DeclareSuperStream {
                vhost: vhost.into(),
                name,
                user: None,
                partitions,
            },
        })
    }

    /// Checks the permissions and arguments of all steps. Returns the first object that is in the
    /// way, in which case nothing may be created. A stream with the same arguments and no binding is
    /// not: an interrupted or concurrent creation leaves such streams.
    pub fn check_create(
        &self,
        topology: &Topology,
        actor: Option<&Actor<'_>>,
    ) -> Result<Option<Resource<'_>>, Refusal> {
        let (vhost, name) = (&self.declare.vhost, &self.declare.name);
        let exchange = Resource::exchange(vhost, name);
        let streams = self.streams.iter();
        check_access(
            topology,
            actor,
            exchange,
            streams.clone().map(|stream| &stream.name),
        )?;
        if topology.exchange(vhost, name).is_some() {
            return Ok(Some(exchange));
        }
        let objects = topology.expect_vhost(vhost)?;
        for stream in streams {
            if let Some(existing) = topology.queue(vhost, &stream.name)
                && (*existing.arguments.clone().sorted() != *stream.arguments.clone().sorted()
                    || objects.has_bindings_to(&Destination::Queue(stream.name.clone())))
            {
                return Ok(Some(Resource::queue(vhost, &stream.name)));
            }
            topology.check_declare_queue(stream, None)?;
        }
        Ok(None)
    }

    /// Checks the deletion of a super stream, and returns its partitions. The caller deletes them
    /// before the exchange, so that an interrupted deletion can be repeated. A stream whose binding
    /// has no partition order belongs to another application, and stays.
    pub fn check_delete(
        topology: &Topology,
        actor: Option<&Actor<'_>>,
        vhost: &str,
        name: &str,
    ) -> Result<Vec<Arc<QueueInfo>>, Refusal> {
        let streams = bound_streams(topology, vhost, name).map(|bound| {
            Vec::from_iter(
                bound
                    .into_iter()
                    .filter_map(|(order, stream)| order.and(Some(stream))),
            )
        });
        let names = streams.iter().flatten().map(|stream| &stream.name);
        check_access(topology, actor, Resource::exchange(vhost, name), names)?;
        let delete = DeleteExchange {
            vhost: vhost.into(),
            name: name.into(),
            if_unused: false,
        };
        topology.check_delete_exchange(&delete, actor)?;
        let (streams, exchange) = (streams?, topology.expect_exchange(vhost, name)?);
        if streams.is_empty() && !exchange.arguments.contains(SUPER_STREAM) {
            return Err(Refusal::precondition(format!(
                "the exchange '{name}' is not a super stream"
            )));
        }
        Ok(streams)
    }
}

/// Checks the permissions to declare and bind all objects. RabbitMQ also needs them for a deletion.
fn check_access<'a>(
    topology: &Topology,
    actor: Option<&Actor<'_>>,
    exchange: Resource<'a>,
    streams: impl Iterator<Item = &'a Name>,
) -> Result<(), Refusal> {
    let Some(actor) = actor else {
        return Ok(());
    };
    let streams = streams.map(|name| (Resource::queue(exchange.vhost, name), Permission::Write));
    // An external backend learns of every undecided permission in one run.
    let mut checked = Ok(());
    for (resource, to_bind) in streams.chain([(exchange, Permission::Read)]) {
        for permission in [Permission::Configure, to_bind] {
            checked = checked.and(topology.check_permission(actor, resource, permission));
        }
    }
    checked
}

impl Topology {
    /// The streams that are bound to the exchange `name`, in the order of partitions.
    pub fn partitions_of(&self, vhost: &str, name: &str) -> Result<Vec<Arc<QueueInfo>>, Refusal> {
        let bound = bound_streams(self, vhost, name)?;
        Ok(bound.into_iter().map(|(_, stream)| stream).collect())
    }
}

/// A stream, after the partition order of its binding.
type BoundStream = (Option<i64>, Arc<QueueInfo>);

fn bound_streams(
    topology: &Topology,
    vhost: &str,
    name: &str,
) -> Result<Vec<BoundStream>, Refusal> {
    topology.expect_exchange(vhost, name)?;
    let bindings = topology.expect_vhost(vhost)?.bindings_from(name);
    let mut bound = Vec::from_iter(bindings.iter().filter_map(|binding| {
        let Destination::Queue(queue) = &binding.id.destination else {
            return None;
        };
        let stream = topology
            .queue(vhost, queue)
            .filter(|queue| queue.kind == QueueType::Stream)?;
        let order = binding.id.arguments.get(PARTITION_ORDER);
        let order =
            order.and_then(|order| order.as_integer().or_else(|| order.as_text()?.parse().ok()));
        Some((order, Arc::clone(stream)))
    }));
    bound.sort_by_key(|(order, _)| order.unwrap_or(i64::MAX));
    Ok(bound)
}
