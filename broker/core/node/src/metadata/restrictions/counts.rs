//! Limits on the number of virtual hosts, queues, exchanges, parameters and channels.
//!
//! A check and the creation that follows it are separate steps, so simultaneous requests can exceed
//! a limit. The error texts are RabbitMQ's.

use leveret_amqp_codec::ReplyCode;
use leveret_topology::{Command, DeclareQueue, Refusal, VHost};

use super::Rules;
use crate::Base;

/// Returns the limit if there is one and `count` plus `pending` has reached it.
fn reached(
    limit: Option<u64>,
    pending: usize,
    count: impl FnOnce() -> Option<usize>,
) -> Option<u64> {
    limit.filter(|limit| count().is_some_and(|count| (count + pending) as u64 >= *limit))
}

impl Rules {
    /// Refuses a command that would create an object beyond its limit, if `pending` more objects of
    /// its kind are created first.
    pub(crate) fn check_count_limits(
        &self,
        base: &Base,
        command: &Command,
        pending: usize,
    ) -> Result<(), Refusal> {
        let limits = &self.restrictions().counts;
        if let Command::DeclareExchange(declare) = command
            && let Some(name) = declare.own_queue()
        {
            let queue = DeclareQueue::new(&declare.vhost, &name);
            self.check_count_limits(base, &queue.into(), pending)?;
        }
        // Each count is `None` if the object exists, because the command then creates nothing.
        let refusal = match command {
            Command::PutVhost(put) => reached(limits.vhosts.map(|limit| limit.max(1)), pending, || {
                let topology = base.topology();
                let is_new = topology.vhost(&put.name).is_none();
                is_new.then(|| topology.vhosts().count())
            })
            .map(|limit| {
                let name = &put.name;
                format!("cannot create vhost '{name}': vhost limit of {limit} is reached")
            }),
            Command::DeclareQueue(declare) => reached(limits.queues, pending, || {
                let topology = base.topology();
                let is_new = topology.queue(&declare.vhost, &declare.name).is_none();
                is_new.then(|| topology.vhosts().map(VHost::declared_queue_count).sum())
            })
            .map(|limit| {
                let name = &declare.name;
                format!("cannot declare queue '{name}': queue limit in cluster ({limit}) is reached")
            }),
            Command::DeclareExchange(declare) => reached(limits.exchanges, pending, || {
                let topology = base.topology();
                let is_new = topology.exchange(&declare.vhost, &declare.name).is_none();
                is_new.then(|| topology.vhosts().map(VHost::exchange_count).sum())
            })
            .map(|limit| {
                format!(
                    "cannot declare exchange '{}' in vhost '{}': exchange limit of {limit} is reached",
                    declare.name, declare.vhost
                )
            }),
            Command::DeclareSuperStream(declare) => {
                return self.check_count_limits(base, &declare.exchange().into(), pending);
            }
            Command::SetParameter(set) => {
                let component = set.component.as_str();
                reached(limits.parameters.get(component).copied(), pending, || {
                    let topology = base.topology();
                    let is_new = topology.vhost(&set.vhost)?.parameter(component, &set.name).is_none();
                    let counts = topology.vhosts().map(|v| v.parameters_of(component).count());
                    is_new.then(|| counts.sum())
                })
                .map(|limit| {
                    format!("Validation failed\n\ncomponent {component} is limited to {limit}\n")
                })
            }
            _ => None,
        };
        refusal.map_or(Ok(()), |text| Err(Refusal::precondition(text)))
    }

    /// Checks that one more channel may be opened on this node.
    ///
    /// # Errors
    /// Refuses with 530 if `channel_max_per_node` is reached.
    pub fn check_node_channel_limit(&self, base: &Base) -> Result<(), Refusal> {
        let limit = self.restrictions().counts.channels;
        let Some(limit) = limit.filter(|limit| base.connections().channel_count() >= *limit) else {
            return Ok(());
        };
        let text = format!(
            "number of channels opened on node '{}' has reached the maximum allowed limit of ({limit})",
            base.name()
        );
        Err(Refusal::new(ReplyCode::NotAllowed, text))
    }
}
