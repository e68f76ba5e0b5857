//! The released plan of an import.

use super::Command;
use crate::definitions::{self, replaced_object};
use crate::{DefinitionsError, HashingAlgorithm, ImportOptions, Refusal, Topology};

/// One command of the plan. The caller sets the placement of a DeclareQueue.
#[derive(Debug, Clone, PartialEq)]
pub struct ImportStep {
    /// The object's name in messages, such as `queue 'q' in vhost '/'`.
    pub object: String,
    /// The command.
    pub command: Command,
}

impl ImportStep {
    fn working(&self) -> definitions::ImportStep {
        definitions::ImportStep {
            object: self.object.clone(),
            command: self.command.working(),
            digest: 0,
        }
    }

    /// Whether the import continues after this refusal. RabbitMQ exports the bindings of exclusive
    /// queues and internal exchanges without those objects, and skips such bindings on import.
    pub fn may_be_skipped(&self, refusal: &Refusal) -> bool {
        self.working().may_be_skipped(refusal)
    }

    /// Whether the step would be accepted and would change nothing.
    pub fn is_in_effect(&self, topology: &Topology) -> bool {
        self.working().is_in_effect(topology)
    }

    /// Estimates the work that the step's patterns or the policies cause on each node, in matches of
    /// one name.
    pub fn estimated_matches(&self, topology: &Topology) -> usize {
        self.working().estimated_matches(topology)
    }

    /// Whether the step sets a policy to its current value.
    pub fn repeats_policy(&self, topology: &Topology) -> bool {
        self.working().repeats_policy(topology)
    }

    /// Returns the difference if the step's queue or exchange exists with other properties. An
    /// import leaves such an object unchanged.
    pub fn conflict(&self, topology: &Topology) -> Option<Refusal> {
        self.working().conflict(topology)
    }

    /// The kind and the names of the object whose value the step replaces. `None` for a queue,
    /// exchange or binding, which an import only adds.
    pub fn replaced_object(&self) -> Option<[&str; 4]> {
        replaced_object!(Command, &self.command)
    }
}

/// The commands that import a file, and the parts of the file that they leave out.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct ImportPlan {
    /// The commands, in order.
    pub steps: Vec<ImportStep>,
    /// One line for each object or field that will not take effect as written.
    pub warnings: Vec<String>,
}

impl ImportPlan {
    /// Plans an import like [`plan_import`]. Clear-text passwords are hashed with `hashing`.
    ///
    /// # Errors
    /// Names the first malformed object.
    pub fn new(
        file: &[u8],
        options: ImportOptions<'_>,
        hashing: HashingAlgorithm,
    ) -> Result<ImportPlan, DefinitionsError> {
        let plan = definitions::ImportPlan::new(file, options, hashing)?;
        let steps = plan.steps.into_iter().map(|step| ImportStep {
            object: step.object,
            command: step.command.released(),
        });
        Ok(ImportPlan {
            steps: steps.collect(),
            warnings: plan.warnings,
        })
    }
}

/// Returns the commands that import a file, in order.
///
/// Existing queues and exchanges stay unchanged. Users, permissions, policies and parameters are
/// replaced. Unknown sections, and queues and exchanges whose names begin with `amq.`, are skipped.
///
/// # Errors
/// Names the first malformed object. A command may still be refused when it is applied.
pub fn plan_import(
    file: &[u8],
    options: ImportOptions<'_>,
) -> Result<Vec<ImportStep>, DefinitionsError> {
    ImportPlan::new(file, options, HashingAlgorithm::default()).map(|plan| plan.steps)
}
