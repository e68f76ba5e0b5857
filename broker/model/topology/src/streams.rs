//! The arguments of a stream as the stream protocol writes them, and super streams.
//!
//! A super stream has no state of its own. It is a direct exchange whose bindings give the order of
//! its partitions, which are streams. The stream protocol, the CLI and the HTTP API share this code.

use std::collections::BTreeSet;
use std::sync::Arc;

use leveret_protocol::{FieldTable, FieldValue};

use crate::{
    Actor, Arguments, ChangeBinding, DeclareExchange, DeclareQueue, DeleteExchange, Destination,
    Name, Permission, QueueInfo, QueueType, Refusal, Resource, Topology, strip_cr_lf,
};

const PARTITION_ORDER: &str = "x-stream-partition-order";
const LEADER_LOCATOR: &str = "x-queue-leader-locator";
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
    arguments.insert("x-queue-type", "stream");
    for &(name, text) in given {
        let number = |min: i64, max: i64| match text.parse() {
            Ok(number) if (min..=max).contains(&number) => Ok(FieldValue::Long(number)),
            _ => Err(Refusal::precondition(format!(
                "{name} must be a number from {min} to {max}"
            ))),
        };
        let value = match name {
            "max-age" | "queue-leader-locator" => text.into(),
            "max-length-bytes" | "stream-max-segment-size-bytes" => number(0, i64::MAX)?,
            "initial-cluster-size" => number(1, i64::MAX)?,
            "stream-filter-size-bytes" => number(16, 255)?,
            _ => continue,
        };
        arguments.insert(format!("x-{name}").as_str(), value);
    }
    Ok(arguments)
}

/// The objects of a new super stream. The caller creates them in order, and places each queue.
#[derive(Debug, Clone)]
pub struct SuperStream {
    /// The exchange.
    pub exchange: DeclareExchange,
    /// Each partition with its binding.
    pub partitions: Vec<(DeclareQueue, ChangeBinding)>,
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
        if !arguments.contains(LEADER_LOCATOR) {
            arguments.insert(LEADER_LOCATOR, "balanced");
        }
        let arguments = Arguments::from(arguments);
        let (mut partitions, mut seen) = (Vec::new(), BTreeSet::new());
        for ((stream, key), order) in streams.iter().zip(keys).zip(0..) {
            let stream = stream_name(stream)?;
            if !seen.insert(stream.clone()) {
                return Err(Refusal::precondition(format!(
                    "the partition '{stream}' is named twice"
                )));
            }
            let declare = DeclareQueue {
                durable: true,
                arguments: arguments.clone(),
                ..DeclareQueue::new(vhost, &stream)
            };
            let binding = ChangeBinding {
                vhost: vhost.into(),
                source: name.clone(),
                destination: Destination::Queue(stream),
                routing_key: (*key).into(),
                arguments: [(PARTITION_ORDER, FieldValue::Long(order))].into(),
                connection: None,
            };
            partitions.push((declare, binding));
        }
        let exchange = DeclareExchange {
            durable: true,
            arguments: [("x-super-stream", FieldValue::Bool(true))].into(),
            ..DeclareExchange::new(vhost, &name, "direct")
        };
        Ok(SuperStream {
            exchange,
            partitions,
        })
    }

    /// Checks the permissions and arguments of all steps. Returns the first object that exists
    /// already, in which case nothing may be created.
    pub fn check_create(
        &self,
        topology: &Topology,
        actor: Option<&Actor<'_>>,
    ) -> Result<Option<Resource<'_>>, Refusal> {
        let (vhost, name) = (&self.exchange.vhost, &self.exchange.name);
        let exchange = Resource::exchange(vhost, name);
        let streams = self.partitions.iter().map(|(declare, _)| declare);
        check_access(
            topology,
            actor,
            exchange,
            streams.clone().map(|stream| &stream.name),
        )?;
        if topology.exchange(vhost, name).is_some() {
            return Ok(Some(exchange));
        }
        for stream in streams {
            if topology.queue(vhost, &stream.name).is_some() {
                return Ok(Some(Resource::queue(vhost, &stream.name)));
            }
            topology.check_declare_queue(stream, None)?;
        }
        Ok(None)
    }

    /// Checks the deletion of a super stream, and returns its partitions. The caller deletes them
    /// before the exchange, so that an interrupted deletion can be repeated.
    pub fn check_delete(
        topology: &Topology,
        actor: Option<&Actor<'_>>,
        vhost: &str,
        name: &str,
    ) -> Result<Vec<Arc<QueueInfo>>, Refusal> {
        let streams = partitions_of(topology, vhost, name);
        let names = streams.iter().flatten().map(|stream| &stream.name);
        check_access(topology, actor, Resource::exchange(vhost, name), names)?;
        let delete = DeleteExchange {
            vhost: vhost.into(),
            name: name.into(),
            if_unused: false,
        };
        topology.check_delete_exchange(&delete, actor)?;
        streams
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

/// The streams that are bound to the exchange `name`, in the order of partitions.
pub fn partitions_of(
    topology: &Topology,
    vhost: &str,
    name: &str,
) -> Result<Vec<Arc<QueueInfo>>, Refusal> {
    topology.expect_exchange(vhost, name)?;
    let mut bindings = topology.expect_vhost(vhost)?.bindings_from(name);
    bindings.sort_by_key(|binding| {
        let order = binding.id.arguments.get(PARTITION_ORDER);
        let order =
            order.and_then(|order| order.as_integer().or_else(|| order.as_text()?.parse().ok()));
        order.unwrap_or(i64::MAX)
    });
    let queues = bindings
        .iter()
        .filter_map(|binding| match &binding.id.destination {
            Destination::Queue(queue) => topology.queue(vhost, queue),
            Destination::Exchange(_) => None,
        });
    Ok(queues
        .filter(|queue| queue.kind == QueueType::Stream)
        .cloned()
        .collect())
}
