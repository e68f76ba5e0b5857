//! The copy of the metadata on which a request is rehearsed, and the record of its changes.

use std::collections::BTreeSet;
use std::mem::{Discriminant, discriminant};
use std::sync::{Arc, OnceLock};

use leveret_stats::plan::{Effect, Plan, Rehearsal};
use leveret_topology::{
    Command, DeleteQueue, ImportStep, LinkId, Name, Outcome, QueueInfo, Refusal, Topology,
};
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use rustc_hash::FxHashMap;

use super::objects::{self, Cause, Described};
use super::policies::PolicyChanges;
use crate::{Base, MetadataLog};

/// A rehearsal. It copies the metadata at its first command.
pub(super) struct Draft {
    base: Arc<Base>,
    metadata: Arc<MetadataLog>,
    copy: OnceLock<RwLock<Topology>>,
    record: Mutex<Record>,
}

/// The objects that count towards one limit: the kind of their command, and their part of that kind.
type Counter = (Discriminant<Command>, Name);

fn counter_of(command: &Command) -> Counter {
    let part = match command {
        Command::SetPolicy(set) => set.vhost.clone(),
        Command::SetParameter(set) => set.component.clone(),
        _ => Name::default(),
    };
    (discriminant(command), part)
}

/// What a rehearsal has done so far.
#[derive(Default)]
pub(super) struct Record {
    pub plan: Plan,
    pub policies: PolicyChanges,
    pub deleted: Vec<Arc<QueueInfo>>,
    pub purged: Vec<Arc<QueueInfo>>,
    /// The links that are new or changed.
    pub links: Vec<LinkId>,
    /// The virtual hosts that have lost a queue, an exchange or a binding.
    pub pruned: BTreeSet<Name>,
    /// The virtual host and the name of each exchange from which the request itself unbinds.
    pub unbound: BTreeSet<(Name, Name)>,
    /// The index of the next command.
    index: u64,
    created: FxHashMap<Counter, usize>,
}

impl Draft {
    pub fn new(base: &Arc<Base>, metadata: &Arc<MetadataLog>) -> Draft {
        Draft {
            base: Arc::clone(base),
            metadata: Arc::clone(metadata),
            copy: OnceLock::new(),
            record: Mutex::default(),
        }
    }

    pub fn take_record(&self) -> Record {
        std::mem::take(&mut self.record.lock())
    }

    /// The copy, unless the request had no command.
    pub fn changed_topology(&self) -> Option<RwLockWriteGuard<'_, Topology>> {
        self.copy.get().map(RwLock::write)
    }

    fn copy(&self, record: &mut Record) -> Result<&RwLock<Topology>, Refusal> {
        if let Some(copy) = self.copy.get() {
            return Ok(copy);
        }
        let (topology, index) = self.base.topology.copy()?;
        record.index = index;
        Ok(self.copy.get_or_init(|| RwLock::new(topology)))
    }
}

impl Rehearsal for Draft {
    fn topology(&self) -> RwLockReadGuard<'_, Topology> {
        (self.copy.get()).map_or_else(|| self.base.topology(), RwLock::read)
    }

    fn apply(&self, command: &Command) -> Result<bool, Refusal> {
        let mut record = self.record.lock();
        let counter = counter_of(command);
        let pending = record.created.get(&counter).copied().unwrap_or(0);
        self.metadata.check_proposal(command, pending)?;
        let defaults = self.metadata.defaults_after(command);
        let command = self.metadata.completed(command);
        let mut topology = self.copy(&mut record)?.write();
        // The checks above do not know the virtual hosts that the request has created.
        command.check_deduplication(&topology)?;
        command.check_dispatch(&topology)?;
        let is_new = !command.overwrites(&topology);
        let has_changed = record.apply(&mut topology, &command, Cause::Request)?;
        if has_changed && is_new {
            record.created.insert(counter, pending + 1);
            for default in &defaults {
                // As in a real request, a default user may exist already.
                let _ = record.apply(&mut topology, default, Cause::Request);
            }
        }
        Ok(has_changed)
    }

    fn purge(&self, queue: Arc<QueueInfo>) {
        self.record.lock().purged.push(queue);
    }

    fn abandon(&self, queue: &QueueInfo) {
        let mut record = self.record.lock();
        if let Some(mut topology) = self.changed_topology() {
            record.delete(&mut topology, queue, Cause::Disconnect);
        }
    }

    fn note(&self, add: &mut dyn FnMut(&mut Plan)) {
        add(&mut self.record.lock().plan);
    }
}

impl Record {
    /// Deletes a queue as the broker would by itself.
    pub fn delete(&mut self, topology: &mut Topology, queue: &QueueInfo, cause: Cause) {
        let delete = Command::DeleteQueue(DeleteQueue {
            vhost: queue.vhost.clone(),
            name: queue.name.clone(),
            id: Some(queue.id),
            keeps_letters: false,
        });
        // Only the queue of an exchange is refused, and it stays in reality too.
        let _ = self.apply(topology, &delete, cause);
    }

    /// Applies a command, and returns whether it has changed anything.
    fn apply(
        &mut self,
        topology: &mut Topology,
        command: &Command,
        cause: Cause,
    ) -> Result<bool, Refusal> {
        self.policies.prepare(topology, command);
        let step = ImportStep {
            object: String::new(),
            command: command.clone(),
            digest: 0,
        };
        let mut described = objects::of_command(topology, command);
        if !described.is_empty() && step.is_in_effect(topology) {
            described.clear();
        }
        let outcome = command.apply(topology, self.index)?;
        self.index += 1;
        if !outcome.changed {
            return Ok(false);
        }
        self.policies.follow(&outcome);
        self.links.extend(LinkId::defined_by(command));
        if let Command::Unbind(unbind) = command {
            self.unbound
                .insert((unbind.vhost.clone(), unbind.source.clone()));
        }
        objects::warn_of_command(&mut self.plan, command);
        let changed = objects::of_outcome(command, &outcome, cause);
        for object in described.into_iter().chain(changed) {
            self.add(object);
        }
        self.note_removals(outcome, cause);
        Ok(true)
    }

    fn add(&mut self, Described { effect, identity }: Described) {
        let Effect {
            kind, vhost, name, ..
        } = &effect;
        let harm = &mut self.plan.harm;
        match identity {
            objects::Identity::Harmless => {}
            objects::Identity::Fixed(digest) => {
                harm.name((
                    effect.change as u8,
                    kind,
                    vhost,
                    name,
                    &effect.detail,
                    digest,
                ));
            }
            objects::Identity::Content(digest) => harm.count((kind, vhost, name, digest), Some(0)),
        }
        self.plan.effects.push(effect);
    }

    fn note_removals(&mut self, outcome: Outcome, cause: Cause) {
        let of_queues = outcome.queues_deleted.iter().map(|queue| &queue.vhost);
        let of_exchanges = (outcome.exchanges_deleted.iter()).map(|exchange| &exchange.vhost);
        let of_bindings = outcome.bindings_deleted.iter().map(|gone| &gone.vhost);
        self.pruned
            .extend(of_queues.chain(of_exchanges).chain(of_bindings).cloned());
        // The messages of an expiring queue are among the drops.
        if cause != Cause::Expiry {
            self.deleted.extend(outcome.queues_deleted);
        }
    }
}
