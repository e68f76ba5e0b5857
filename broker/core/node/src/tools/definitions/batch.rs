//! Proposes the steps of an import in batches, and skips those that are already in effect.
//!
//! A batch is a chain: it ends at its first refused command, so an import has the same result as if
//! each step were proposed alone. A batch holds steps of one kind, which makes the checks of a step
//! independent of the steps that wait in the batch.

use std::hash::BuildHasher;
use std::mem::discriminant;

use leveret_bytes::Location;
use leveret_replication::proposals::BATCH_COMMANDS_MAX;
use leveret_stats::plan::Rehearsal;
use leveret_topology::{Command, ImportStep, PutUser, Refusal, Topology};
use parking_lot::RwLockReadGuard;
use rustc_hash::{FxBuildHasher, FxHashSet};

use super::{ImportError, Imported, WARNINGS_MAX, announce_default_password};
use crate::{Base, MetadataLog};

/// Limit on the pattern matches of a batch. Other metadata commands wait while a batch is applied,
/// and a node that falls behind by 0.8 s loses its metadata lease.
const BATCH_MATCHES_MAX: usize = 200_000;

/// An import of one or more files.
pub(super) struct Import<'a> {
    base: &'a Base,
    metadata: &'a MetadataLog,
    /// Takes the steps in place of `metadata`.
    pub(super) rehearsal: Option<&'a dyn Rehearsal>,
    pub(super) imported: Imported,
    pub(super) warnings: Vec<String>,
    /// The bindings whose source or destination was missing. A later file may declare it.
    pub(super) unbound: Vec<(ImportStep, Refusal)>,
    /// The steps that have passed their checks and are not proposed yet.
    batch: Vec<ImportStep>,
    /// The estimated pattern matches of `batch`.
    matches: usize,
    /// The hashes of the objects that `batch` replaces. A collision only ends the batch early.
    replaced: FxHashSet<u64>,
}

fn replaced_hash(step: &ImportStep) -> Option<u64> {
    step.replaced_object().map(|it| FxBuildHasher.hash_one(it))
}

fn is_same_kind(a: &Command, b: &Command) -> bool {
    let is_of_user = |command| {
        matches!(
            command,
            &Command::PutUser(_) | &Command::SetOldPassword(_) | &Command::SetUserLimits(_)
        )
    };
    discriminant(a) == discriminant(b) || is_of_user(a) && is_of_user(b)
}

/// Names a changed object in the audit trail.
fn audit(
    ImportStep {
        command, object, ..
    }: &ImportStep,
) {
    match command {
        // A file can have a million of these, so they are only counted.
        Command::DeclareQueue(_) | Command::DeclareExchange(_) | Command::Bind(_) => {}
        Command::PutUser(PutUser {
            tags: Some(tags), ..
        }) => leveret_audit::log_part(&format!("{object} tags={}", tags.join(","))),
        _ => leveret_audit::log_part(object),
    }
}

impl<'a> Import<'a> {
    pub(super) fn new(base: &'a Base, metadata: &'a MetadataLog) -> Import<'a> {
        Import {
            base,
            metadata,
            rehearsal: None,
            imported: Imported::default(),
            warnings: Vec::new(),
            unbound: Vec::new(),
            batch: Vec::new(),
            matches: 0,
            replaced: FxHashSet::default(),
        }
    }

    /// The metadata after the steps that are not in the batch.
    pub(super) fn topology(&self) -> RwLockReadGuard<'a, Topology> {
        let base = self.base;
        (self.rehearsal).map_or_else(|| base.topology(), |rehearsal| rehearsal.topology())
    }

    /// Proposes the batch if `step` cannot join it. The topology then has everything that `step`
    /// depends on.
    pub(super) fn prepare_for(&mut self, step: &ImportStep) -> Result<(), ImportError> {
        let Some(last) = self.batch.last() else {
            return Ok(());
        };
        let must_end = self.batch.len() >= BATCH_COMMANDS_MAX
            || self.matches >= BATCH_MATCHES_MAX
            || !is_same_kind(&last.command, &step.command)
            || replaced_hash(step).is_some_and(|it| self.replaced.contains(&it));
        if must_end { self.flush() } else { Ok(()) }
    }

    /// Skips a step or adds it to the batch. Call [`Import::prepare_for`] first.
    pub(super) fn add(&mut self, step: ImportStep) -> Result<(), ImportError> {
        let is_current = self.metadata.metadata_is_current(self.base.now_ms());
        let topology = self.topology();
        if is_current && step.is_in_effect(&topology) {
            drop(topology);
            self.count_unchanged(&step);
            return Ok(());
        }
        if is_current
            && let Command::Bind(bind) = &step.command
            && let Err(refusal) = topology.check_bind(bind, None)
            && step.may_be_skipped(&refusal)
        {
            self.unbound.push((step, refusal));
            return Ok(());
        }
        if let Some(rehearsal) = self.rehearsal {
            let is_replacing = step.command.overwrites(&topology);
            drop(topology);
            let applied = rehearsal.apply(&step.command);
            if is_replacing && applied == Ok(true) {
                self.imported.replaced.push(step.object.clone());
            }
            return self.record(step, applied.map(|has_changed| (has_changed, None)));
        }
        if let Some(user) = step.command.gives_default_password()
            && !topology.has_default_password(user)
            && self.imported.default_passwords.len() < WARNINGS_MAX
        {
            self.imported
                .default_passwords
                .push(announce_default_password(user));
        }
        let matches = step.estimated_matches(&topology);
        drop(topology);
        let checked = self
            .metadata
            .check_proposal(&step.command, self.batch.len());
        if checked.is_err() || !self.metadata.defaults_after(&step.command).is_empty() {
            // The check took each waiting step for a new object, so it is repeated after them.
            self.flush()?;
            let proposed = self.metadata.submit_and_wait(&step.command);
            return self.record(step, proposed.map(|(outcome, at)| (outcome.changed, at)));
        }
        self.matches += matches;
        self.replaced.extend(replaced_hash(&step));
        self.batch.push(step);
        Ok(())
    }

    /// Proposes the batch and waits for its outcome. An error names the refused step; the steps
    /// after it are dropped.
    pub(super) fn flush(&mut self) -> Result<(), ImportError> {
        self.matches = 0;
        self.replaced.clear();
        let mut steps = std::mem::take(&mut self.batch).into_iter();
        while !steps.as_slice().is_empty() {
            let commands: Vec<_> = steps.as_slice().iter().map(|step| &step.command).collect();
            let results = self.metadata.submit_chain(&commands);
            for (proposed, step) in results.into_iter().zip(&mut steps) {
                self.record(step, proposed.map(|(outcome, at)| (outcome.changed, at)))?;
            }
        }
        Ok(())
    }

    /// `result` says whether the step has changed anything, and has its journal record.
    fn record(
        &mut self,
        step: ImportStep,
        result: Result<(bool, Option<Location>), Refusal>,
    ) -> Result<(), ImportError> {
        match result {
            Ok((true, durable)) => {
                if self.rehearsal.is_none() {
                    audit(&step);
                }
                self.imported.changed += 1;
                self.imported.count += 1;
                self.imported.durable = self.imported.durable.max(durable);
            }
            Ok(_) => self.count_unchanged(&step),
            Err(refusal) if step.may_be_skipped(&refusal) => self.unbound.push((step, refusal)),
            Err(refusal) => return Err(ImportError::Refused(step.object, refusal)),
        }
        Ok(())
    }

    fn count_unchanged(&mut self, step: &ImportStep) {
        self.imported.count += 1;
        if let Some(difference) = step.conflict(&self.topology()) {
            let object = &step.object;
            let warning = format!("{object}: it exists and stays unchanged: {difference}");
            self.warnings.push(warning);
        }
    }
}
