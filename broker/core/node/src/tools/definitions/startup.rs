//! Imports the configured definitions at a start, without undoing later changes to their objects.

use std::path::Path;

use leveret_audit::{Action, Origin, Pending, Verdict, Via};
use leveret_topology::{Command, Destination, ImportPlan, ImportStep, Name, Topology};
use rustc_hash::FxHashSet;

use super::batch::Import;
use super::files::{self, failed};
use super::record::Record;
use super::{Definitions, hash_of};
use crate::StartError;
use crate::metadata::restore_hold::awaits_restore;

/// The most queues, exchanges and bindings that have a digest each. More of them share one, which
/// bounds the record: a change to any of them then declares all that are missing.
const DIGESTS_MAX: usize = 200_000;
/// The attempts to store the record while other nodes store theirs.
const RECORD_ATTEMPTS: usize = 32;

fn steps(plans: &[ImportPlan]) -> impl Iterator<Item = &ImportStep> + Clone {
    plans.iter().flat_map(|plan| &plan.steps)
}

fn bound_digests(plans: &mut [ImportPlan]) {
    let declared = steps(plans).filter(|step| step.replaced_object().is_none());
    if declared.clone().count() > DIGESTS_MAX {
        let shared = declared.fold(0_u64, |sum, step| sum.wrapping_add(step.digest));
        let all = plans.iter_mut().flat_map(|plan| &mut plan.steps);
        for step in all.filter(|step| step.replaced_object().is_none()) {
            step.digest = shared;
        }
    }
}

/// The user and the virtual host that must exist for a command.
fn needs(command: &Command) -> (Option<&Name>, Option<&Name>) {
    match command {
        Command::SetOldPassword(set) => (Some(&set.user), None),
        Command::SetUserLimits(set) => (Some(&set.user), None),
        Command::SetPermissions(set) => (Some(&set.user), Some(&set.vhost)),
        Command::SetTopicPermissions(set) => (Some(&set.user), Some(&set.vhost)),
        Command::SetPolicy(set) => (None, Some(&set.vhost)),
        Command::SetParameter(set) => (None, Some(&set.vhost)),
        Command::DeclareExchange(declare) => (None, Some(&declare.vhost)),
        Command::DeclareQueue(declare) => (None, Some(&declare.vhost)),
        Command::Bind(bind) => (None, Some(&bind.vhost)),
        _ => (None, None),
    }
}

/// A queue or an exchange: its virtual host, and its name.
type Declared = (Name, Destination);

/// The object of a declare, if it is missing and can have ended by itself. A standalone node also
/// forgets its non-durable objects at each start.
fn ended_object(command: &Command, topology: &Topology, is_standalone: bool) -> Option<Declared> {
    match command {
        Command::DeclareQueue(queue) => {
            let expires = queue.arguments.contains("x-expires");
            let is_temporary = queue.auto_delete || expires || is_standalone && !queue.durable;
            let is_missing = topology.vhost(&queue.vhost).is_some()
                && topology.queue(&queue.vhost, &queue.name).is_none();
            (is_temporary && is_missing)
                .then(|| (queue.vhost.clone(), Destination::Queue(queue.name.clone())))
        }
        Command::DeclareExchange(exchange) => {
            let is_temporary = exchange.auto_delete || is_standalone && !exchange.durable;
            let is_missing = topology.vhost(&exchange.vhost).is_some()
                && topology
                    .expect_exchange(&exchange.vhost, &exchange.name)
                    .ok()
                    .is_none_or(|found| topology.is_ending_exchange(found));
            (is_temporary && is_missing).then(|| {
                (
                    exchange.vhost.clone(),
                    Destination::Exchange(exchange.name.clone()),
                )
            })
        }
        _ => None,
    }
}

/// Removes the `known` steps, and the new ones that must not take effect because of those. The steps
/// of temporary objects that have ended stay, with their bindings.
fn keep_new(
    plans: &mut [ImportPlan],
    known: &FxHashSet<u64>,
    topology: &Topology,
    is_standalone: bool,
) {
    let ended_by = |step: &ImportStep| ended_object(&step.command, topology, is_standalone);
    let ended = FxHashSet::from_iter(steps(plans).filter_map(ended_by));
    let revives = |step: &ImportStep| {
        let Command::Bind(bind) = &step.command else {
            return ended_by(step).is_some();
        };
        let ends = [
            Destination::Exchange(bind.source.clone()),
            bind.destination.clone(),
        ];
        ends.into_iter()
            .any(|end| ended.contains(&(bind.vhost.clone(), end)))
    };
    let (mut deleted_users, mut deleted_vhosts) = (FxHashSet::default(), FxHashSet::default());
    // Of several steps for one object, the last one decides.
    let mut settled = FxHashSet::default();
    let mut skipped = known.clone();
    for step in plans.iter().rev().flat_map(|plan| plan.steps.iter().rev()) {
        let is_known = known.contains(&step.digest);
        if let Some(object) = step.replaced_object() {
            if settled.contains(&object) {
                skipped.insert(step.digest);
            } else if is_known {
                settled.insert(object);
            }
        }
        match &step.command {
            Command::PutUser(put) if is_known && topology.user(&put.name).is_none() => {
                deleted_users.insert(put.name.clone());
            }
            Command::PutVhost(put) if is_known && topology.vhost(&put.name).is_none() => {
                deleted_vhosts.insert(put.name.clone());
            }
            _ => {}
        }
    }
    for ImportPlan {
        steps, warnings, ..
    } in plans
    {
        steps.retain(|step| !skipped.contains(&step.digest) || revives(step));
        steps.retain(|step| {
            let (user, vhost) = needs(&step.command);
            let is_orphan = user.is_some_and(|name| deleted_users.contains(name))
                || vhost.is_some_and(|name| deleted_vhosts.contains(name));
            if is_orphan {
                let object = &step.object;
                warnings.push(format!(
                    "{object}: skipped: its user or virtual host was deleted"
                ));
            }
            !is_orphan
        });
    }
}

impl Definitions {
    /// Imports the objects of the configured definitions that are new or changed since the last
    /// start. A node that awaits a restore imports nothing, because the backup has later changes.
    pub(crate) fn load_definitions(&self) -> Result<(), StartError> {
        let path = self.base.config.definitions.path.as_ref();
        let Some(path) = path.filter(|_| !awaits_restore(&self.base)) else {
            return Ok(());
        };
        let origin = Origin::new(Via::File, leveret_topology::INTERNAL_USER, path.display());
        let mut pending = Pending::new(
            &self.base.audit,
            origin,
            Action::named("import_definitions"),
        );
        pending.skip_plain_success();
        let result = pending.run(|| self.import_path(path));
        match &result {
            Ok(()) => pending.finish_and_wait(Verdict::Ok, ""),
            Err(error) => pending.finish_and_wait(Verdict::Failed, &error.to_string()),
        }
        result
    }

    fn import_path(&self, path: &Path) -> Result<(), StartError> {
        let files = files::read(path)?;
        let hash = hash_of(files.iter().map(|(_, text)| text));
        let mut import = Import::new(&self.base, &self.metadata);
        let mut plans = Vec::new();
        for (file, text) in &files {
            let plan = self.plan(text, None, None);
            plans.push(plan.map_err(|reason| failed(file, reason))?);
        }
        bound_digests(&mut plans);
        let mut digests = FxHashSet::from_iter(steps(&plans).map(|step| step.digest));
        let known = if self.were_imported(path, &plans, &hash) {
            digests.clone()
        } else {
            Record::of(&self.base.topology()).known_to(self.name_in_record())
        };
        if digests.is_empty() {
            // The objects of a file that is empty now must not count as new when it is back.
            digests.extend(&known);
        }
        let is_standalone = !self.queues.is_replicated();
        keep_new(&mut plans, &known, &self.base.topology(), is_standalone);
        for ((file, _), plan) in files.iter().zip(plans) {
            let new = plan.steps.len();
            self.import_plan(&mut import, plan)
                .map_err(|reason| failed(file, reason))?;
            tracing::info!(file = %file.display(), new, "definitions imported");
        }
        self.finish_import(&mut import)
            .map_err(|reason| failed(path, reason))?;
        for (step, _) in &import.unbound {
            digests.remove(&step.digest);
        }
        self.record(Vec::from_iter(digests), hash)
    }

    fn name_in_record(&self) -> &str {
        if self.queues.is_replicated() {
            self.base.name()
        } else {
            ""
        }
    }

    /// Whether the definitions count as imported as a whole, whatever the record says.
    ///
    /// Releases before 0.7.0 imported them at each start and left no record, so the migration leaves
    /// a mark. If any of their objects is in effect then, such a release has imported them, and the
    /// differences are later changes.
    fn were_imported(&self, path: &Path, plans: &[ImportPlan], hash: &str) -> bool {
        let keeps_hash = self.base.config.definitions.skip_if_unchanged;
        let topology = self.base.topology();
        let record = Record::of(&topology);
        if let Some(imported) = topology
            .imported_hash()
            .filter(|_| keeps_hash || record.is_empty())
        {
            // Unless a start stores the hash, another one is that of an operator's import.
            if imported == hash || keeps_hash {
                return imported == hash;
            }
        }
        // Every broker has a virtual host, so that shows nothing.
        let mut objects = steps(plans).filter(|step| !matches!(step.command, Command::PutVhost(_)));
        let exists = |step: &ImportStep| match &step.command {
            Command::PutUser(put) => topology.user(&put.name).is_some(),
            _ => step.is_in_effect(&topology),
        };
        let were_imported = record.is_mark() && objects.any(exists);
        if were_imported && !steps(plans).all(exists) {
            tracing::warn!(
                path = %path.display(),
                "the definitions differ from the broker's objects; this first start after the \
                 upgrade imports none of them, because that could undo later changes. If you have \
                 changed the file, run `leveret ctl import_definitions`"
            );
        }
        were_imported
    }

    /// Stores what this start has imported.
    fn record(&self, mut digests: Vec<u64>, hash: String) -> Result<(), StartError> {
        let is_new = self.base.topology().imported_hash() != Some(hash.as_str());
        if is_new && self.base.config.definitions.skip_if_unchanged {
            self.metadata
                .submit_and_wait(&Command::SetImportedHash(hash))
                .map_err(StartError::Metadata)?;
        }
        digests.sort_unstable();
        let mut stored = Ok(());
        for _ in 0..RECORD_ATTEMPTS {
            let topology = self.base.topology();
            let update = Record::of(&topology).update(self.name_in_record(), &digests, &topology);
            drop(topology);
            stored = update.map_or(Ok(()), |command| {
                self.metadata.submit_and_wait(&command).map(drop)
            });
            if stored.is_ok() {
                break;
            }
        }
        stored.map_err(StartError::Metadata)
    }
}
