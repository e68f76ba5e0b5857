//! The part of a command that visits many queues, so that a node can apply it in slices.
//!
//! The result does not depend on the size of the slices. Between them the topology may be read, but
//! it takes no other command and no snapshot.

use super::policies::PolicyUpdate;
use crate::command::Command;
use crate::outcome::{BindingChange, Outcome};
use crate::refusal::Refusal;
use crate::registry::Slot;
use crate::state::{Topology, VHost, in_order};

/// The work that a command has left.
#[derive(Debug)]
#[must_use]
pub struct Unfinished(pub(super) Work);

#[derive(Debug)]
pub(super) enum Work {
    Policy(PolicyUpdate),
    /// A deleted vhost, and its queues that are still indexed by id.
    Deletion(Box<VHost>, Vec<Slot>),
}

/// Removes up to `max` slots from the end of a list.
pub(super) fn take_last(slots: &mut Vec<Slot>, max: usize) -> Vec<Slot> {
    slots.split_off(slots.len().saturating_sub(max))
}

impl Unfinished {
    /// An upper bound on the queues and exchanges that a command may leave to slices.
    pub fn objects_of(command: &Command, topology: &Topology) -> usize {
        let vhost = match command {
            // A held queue drops publishes, so a restore must hold all queues at once.
            Command::SetPolicy(set) if !crate::is_restore_policy(&set.name) => &set.vhost,
            Command::DeletePolicy(delete) if !crate::is_restore_policy(&delete.name) => {
                &delete.vhost
            }
            Command::DeleteVhost(delete) => &delete.name,
            _ => return 0,
        };
        topology
            .vhost(vhost)
            .map_or(0, |vhost| vhost.queues.len() + vhost.exchanges.len())
    }

    /// Like [`Command::apply`], but returns the work on more than `max` queues and exchanges.
    ///
    /// # Errors
    /// A refusal changes nothing.
    pub fn begin(
        command: &Command,
        topology: &mut Topology,
        index: u64,
        max: usize,
    ) -> Result<(Outcome, Option<Unfinished>), Refusal> {
        let is_short = Unfinished::objects_of(command, topology) <= max;
        let mut outcome = command.apply_first_step(topology, index)?;
        let mut unfinished = topology.unfinished.take();
        if let Some(mut rest) = unfinished.take_if(|_| is_short) {
            rest.advance(topology, usize::MAX, &mut outcome);
            rest.finish(&mut outcome, Vec::new());
        }
        topology.note(&mut outcome);
        Ok((outcome, unfinished))
    }

    /// Applies the work on up to `max` queues and exchanges. Returns `None` if none was left.
    pub fn next_slice(&mut self, topology: &mut Topology, max: usize) -> Option<Outcome> {
        let mut outcome = Outcome {
            changed: true,
            ..Outcome::default()
        };
        self.advance(topology, max, &mut outcome).then(|| {
            topology.note(&mut outcome);
            outcome
        })
    }

    /// Returns whether there was work.
    fn advance(&mut self, topology: &mut Topology, max: usize, outcome: &mut Outcome) -> bool {
        match &mut self.0 {
            Work::Policy(update) => update.advance(topology, max, outcome),
            Work::Deletion(vhost, slots) => {
                let slots = take_last(slots, max);
                outcome.queues_deleted.extend(
                    slots
                        .iter()
                        .filter_map(|slot| vhost.queues.at(*slot))
                        .cloned(),
                );
                !slots.is_empty()
            }
        }
    }

    /// Completes the `outcome` of [`Unfinished::begin`] with those of all `slices`, and frees a
    /// deleted vhost. It needs no lock of the topology.
    pub fn finish(self, outcome: &mut Outcome, slices: Vec<Outcome>) {
        for slice in slices {
            outcome.queues_changed.extend(slice.queues_changed);
            outcome.queues_deleted.extend(slice.queues_deleted);
            outcome.exchanges_changed.extend(slice.exchanges_changed);
        }
        outcome.queues_changed.sort_by_key(|change| change.after.id);
        outcome.queues_deleted.sort_by_key(|queue| queue.id);
        outcome
            .exchanges_changed
            .sort_by(|a, b| a.name.cmp(&b.name));
        outcome.exchanges_changed.dedup_by(|a, b| a.name == b.name);
        if let Work::Deletion(vhost, _) = self.0 {
            outcome.exchanges_deleted = vhost
                .exchanges
                .iter()
                .map(|entry| entry.info.clone())
                .collect();
            outcome
                .exchanges_deleted
                .sort_by(|a, b| a.name.cmp(&b.name));
            let bindings = vhost.exchanges.iter().flat_map(|entry| &entry.bindings);
            let bindings = in_order(bindings.map(|binding| binding.0.clone()));
            let change = |binding| BindingChange {
                vhost: vhost.name.clone(),
                binding,
            };
            outcome.bindings_deleted = bindings.into_iter().map(change).collect();
        }
    }
}
