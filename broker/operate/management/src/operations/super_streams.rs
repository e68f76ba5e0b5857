//! Creates and deletes super streams for an operator.

use leveret_protocol::ReplyCode;
use leveret_topology::internal::{Command, SuperStream};
use leveret_topology::{Actor, DeleteExchange, DeleteQueue, Refusal, Topology};

use super::vhosts::VhostHandle;
use super::{Backend, OperationError, Result};

/// The way in which an operator names the partitions.
#[derive(Debug, Clone, Copy)]
pub enum Partitioning<'a> {
    /// This many, with the binding keys 0, 1 and so on.
    Count(u64),
    /// One for each of these binding keys, which commas separate.
    Keys(&'a str),
}

fn refused(text: impl Into<String>) -> OperationError {
    Refusal::precondition(text.into()).into()
}

impl Partitioning<'_> {
    /// The binding keys. Fails if there is none, or more than `limit`.
    pub fn keys(self, limit: usize) -> Result<Vec<String>> {
        /// Bounds the memory of a request if the configuration sets no limit.
        const PARTITIONS_MAX: usize = 1 << 16;
        let limit = limit.min(PARTITIONS_MAX);
        let keys: Vec<String> = match self {
            Self::Count(count) => (0..count)
                .take(limit + 1)
                .map(|key| key.to_string())
                .collect(),
            Self::Keys(list) => {
                let keys = list.split(',').map(str::trim).filter(|key| !key.is_empty());
                keys.take(limit + 1).map(str::to_owned).collect()
            }
        };
        match keys.len() {
            0 => Err(refused("The partition number must be greater than 0")),
            count if count > limit => Err(refused(format!(
                "The partition number must not exceed {limit}"
            ))),
            _ => Ok(keys),
        }
    }
}

/// Whether an exchange was meant as a super stream. Any exchange can be bound to streams.
fn is_super_stream(topology: &Topology, vhost: &str, name: &str) -> bool {
    let exchange = topology.exchange(vhost, name);
    let mut bindings = topology
        .vhost(vhost)
        .into_iter()
        .flat_map(|vhost| vhost.bindings_from(name));
    exchange.is_some_and(|exchange| exchange.arguments.get("x-super-stream").is_some())
        || bindings.any(|binding| {
            binding
                .id
                .arguments
                .get("x-stream-partition-order")
                .is_some()
        })
}

impl<B: Backend> VhostHandle<B> {
    /// Creates a super stream with the permissions of `actor`. `group_of` chooses a partition's
    /// queue group. If a step is refused, such as by a limit on queues, the earlier ones are undone.
    pub fn add_super_stream(
        self,
        actor: Option<&Actor<'_>>,
        name: &str,
        keys: &[String],
        arguments: &[(&str, String)],
        group_of: &dyn Fn(&str) -> u32,
    ) -> Result {
        let streams = Vec::from_iter(keys.iter().map(|key| format!("{name}-{key}")));
        let streams = Vec::from_iter(streams.iter().map(String::as_str));
        let keys = Vec::from_iter(keys.iter().map(String::as_str));
        let arguments = Vec::from_iter(
            arguments
                .iter()
                .map(|(name, value)| (*name, value.as_str())),
        );
        let new = SuperStream::new(&self.name, name, (&streams, &keys), &arguments, keys.len())?;
        if let Some(existing) = new.check_create(&self.backend.topology(), actor)? {
            return Err(refused(format!("{existing} exists already")));
        }
        let name = new.exchange.name.clone();
        self.backend
            .commit(Command::DeclareExchange(new.exchange.into()))?;
        let created = new
            .partitions
            .into_iter()
            .try_for_each(|(mut declare, binding)| {
                let group = group_of(&declare.name);
                (declare.placement.local, declare.placement.mirrored) = (group, group);
                self.backend.commit(Command::DeclareQueue(declare.into()))?;
                self.backend.commit(Command::Bind(binding))
            });
        if matches!(&created, Err(OperationError::Refused(refusal)) if refusal.reply_code == ReplyCode::PreconditionFailed)
        {
            // The first error is the one to report, and the operator can repeat the deletion.
            let _ = self.delete_super_stream(&name);
        }
        created
    }

    /// Deletes a super stream's partitions, and then its exchange.
    pub fn delete_super_stream(self, name: &str) -> Result {
        let streams = SuperStream::check_delete(&self.backend.topology(), None, &self.name, name)?;
        if !is_super_stream(&self.backend.topology(), &self.name, name) {
            return Err(refused(format!(
                "the exchange '{name}' is not a super stream"
            )));
        }
        for stream in streams {
            self.backend.commit(Command::DeleteQueue(DeleteQueue {
                vhost: stream.vhost.clone(),
                name: stream.name.clone(),
                id: Some(stream.id),
            }))?;
        }
        self.backend.commit(Command::DeleteExchange(DeleteExchange {
            vhost: self.name.clone(),
            name: name.into(),
            if_unused: false,
        }))
    }
}
