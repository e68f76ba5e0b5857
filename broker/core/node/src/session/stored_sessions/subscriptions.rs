//! Commits the metadata of many subscriptions of a stored session together.
//!
//! The changes are ordinary commands, proposed as a chain: they share one log entry, and those
//! behind a refused one are refused too.

use std::collections::VecDeque;

use leveret_bytes::Location;
use leveret_replication::proposals::BATCH_COMMANDS_MAX;
use leveret_topology::{
    Actor, Command, Name, Permission, Refusal, Resource, SessionChange, StoredSession, Topology,
    check_exclusive_access,
};

use super::{client_id, own_session};
use crate::clients::pending_reply::{Answer, Question};
use crate::session::{BindingSpec, ClientSession, Fault, QueueSpec};

#[derive(Debug)]
enum Change {
    SetQueue(Name, Option<String>),
    /// A `DeclareQueue`, `Bind` or `Unbind`.
    Plain(Box<Command>),
}

/// The changes that [`Self::commit`] has yet to commit, in their order.
#[derive(Debug, Default)]
pub struct SubscriptionChanges {
    changes: VecDeque<Change>,
    /// The number of changes at the front that the current request has proposed.
    in_flight: usize,
}

impl SubscriptionChanges {
    /// Whether all changes are committed.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Adds the change of [`set_queue`](super::set_queue).
    pub fn set_queue(&mut self, queue: &Name, note: Option<String>) {
        self.changes
            .push_back(Change::SetQueue(queue.clone(), note));
    }

    /// Adds the declare of the queue `name`.
    pub fn declare(&mut self, client: &ClientSession, name: &Name, spec: QueueSpec) {
        let declare = client.placed_declare(name, spec, true);
        let as_existing = client.as_existing_queue(&client.base.topology(), &declare);
        self.push(as_existing.unwrap_or(declare).into());
    }

    /// Adds a bind.
    pub fn bind(&mut self, client: &ClientSession, spec: BindingSpec) {
        self.push(Command::Bind(client.binding(spec)));
    }

    /// Adds an unbind.
    pub fn unbind(&mut self, client: &ClientSession, spec: BindingSpec) {
        self.push(Command::Unbind(client.binding(spec)));
    }

    /// Commits the first changes and removes them: as many as fit into one log entry, at most
    /// 512. Repeat the request until none is left.
    ///
    /// # Errors
    /// The first refusal. The changes before the refused one may have been made.
    pub fn commit(&mut self, client: &mut ClientSession) -> Result<Option<Location>, Fault> {
        let SubscriptionChanges { changes, in_flight } = self;
        let count = changes.len().min(BATCH_COMMANDS_MAX);
        let mut commands = Vec::new();
        if !client.request.has_proposed() {
            if !check_changes(client, changes.range(..count))? {
                client.await_propagation(None)?;
                changes.drain(..count);
                return Ok(client.parts.metadata.unsynced_change());
            }
            let (vhost, id, now_ms) = (
                &client.principal.vhost,
                client_id(client),
                client.queue_time_ms(),
            );
            commands.extend(changes.range(..count).map(|change| match change {
                Change::SetQueue(queue, note) => {
                    let change = SessionChange::SetQueue(client.id, queue.clone(), note.clone());
                    Command::change_session(vhost, &id, now_ms, change)
                }
                Change::Plain(command) => Command::clone(command),
            }));
        }
        let user = client.principal.user.clone();
        let answer = client.ask(Question::Proposal, |parts, reply| {
            let propose = || parts.metadata.submit_chain_for(&commands, reply);
            let (count, answer) = parts.base.events().on_behalf_of(&user, propose);
            *in_flight = count;
            answer
        })?;
        let Answer::Proposed(proposed) = answer else {
            return Err(Fault::unexpected_answer(&answer));
        };
        let (_, at) = proposed?;
        for change in changes.drain(..*in_flight) {
            if matches!(change, Change::Plain(it) if matches!(*it, Command::DeclareQueue(_))) {
                client.stats.counts.queues_declared += 1;
            }
        }
        Ok(at)
    }

    fn push(&mut self, command: Command) {
        self.changes.push_back(Change::Plain(Box::new(command)));
    }
}

/// The effect of some changes on the present metadata.
#[derive(Default)]
struct Effect {
    is_needed: bool,
    new_queues: u64,
    session_bytes: u64,
}

impl Effect {
    /// Checks the permissions for a change, and adds it.
    fn add(
        &mut self,
        change: &Change,
        (vhost, session): (&Name, Option<&StoredSession>),
        topology: &Topology,
        actor: &Actor<'_>,
    ) -> Result<(), Refusal> {
        self.is_needed |= match change {
            Change::SetQueue(queue, note) => {
                let mut queues = session.iter().flat_map(|it| &it.queues);
                let stored = queues.find(|it| it.0 == *queue).map(|it| &it.1);
                if let (None, Some(note)) = (stored, note) {
                    self.session_bytes += (queue.len() + note.len()) as u64;
                    let resource = Resource::queue(vhost, queue);
                    topology.check_permission(actor, resource, Permission::Configure)?;
                    let found = topology.queue(vhost, queue);
                    found.map_or(Ok(()), |it| check_exclusive_access(it, None))?;
                }
                stored != note.as_ref()
            }
            Change::Plain(command) => match &**command {
                Command::DeclareQueue(declare) => {
                    let found = topology.check_declare_queue(declare, Some(actor))?;
                    self.new_queues += u64::from(found.is_none());
                    found.is_none()
                }
                // An unbind needs the same permissions, and its queue need not exist yet.
                Command::Bind(bind) => !topology.check_unbind(bind, Some(actor))?,
                Command::Unbind(unbind) => topology.check_unbind(unbind, Some(actor))?,
                _ => true,
            },
        };
        Ok(())
    }
}

/// Checks permissions and shares of limits. Returns whether any of the changes has an effect.
fn check_changes<'a>(
    client: &mut ClientSession,
    changes: impl Iterator<Item = &'a Change>,
) -> Result<bool, Fault> {
    client.await_metadata()?;
    let (vhost, session) = (client.principal.vhost.clone(), own_session(client));
    let effect = client.check(|topology, actor| {
        let (mut effect, mut checked) = (Effect::default(), Ok(()));
        // An external backend learns of every undecided key in one run.
        for change in changes {
            let own = (&vhost, session.as_deref());
            checked = checked.and(effect.add(change, own, topology, actor));
        }
        checked.map(|()| effect)
    })?;
    client.check_session_share(effect.session_bytes)?;
    if effect.new_queues > 0 {
        client.check_queue_share(effect.new_queues)?;
    }
    Ok(effect.is_needed)
}
