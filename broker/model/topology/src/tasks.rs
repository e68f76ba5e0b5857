//! The progress of long operations, which another process or node may have to continue.
//!
//! A task is stored as a hidden global parameter. Each change names the revision that it replaces,
//! so only one of two nodes can continue a task. Needs cluster version 8.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::command::{ClearGlobalParameter, Command, SetGlobalParameter};
use crate::refusal::Refusal;
use crate::state::Topology;

/// The prefix of a task's parameter. The task's name follows.
pub(crate) const TASK: &str = "internal_task ";

/// A stored task.
#[derive(Debug, Clone, Copy)]
pub struct Task<'t> {
    /// The name, whose first word is the kind of the task.
    pub name: &'t str,
    /// The metadata index of the task's creation.
    pub id: u64,
    /// The number of changes so far, including the creation.
    pub revision: u64,
    /// The progress, in the form that the task's owner defines.
    pub value: &'t Value,
}

/// See [`Command::ChangeTask`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ChangeTask {
    /// The task's name.
    pub name: String,
    /// The revision that the task must have, or 0 if it must not exist.
    pub revision: u64,
    /// The new progress. `None` ends the task.
    pub value: Option<Value>,
}

impl Topology {
    /// All tasks, in the order of their names.
    pub fn tasks(&self) -> impl Iterator<Item = Task<'_>> {
        self.global_parameters.iter().filter_map(|(name, stored)| {
            Some(Task {
                name: name.as_str().strip_prefix(TASK)?,
                id: stored.get("id")?.as_u64()?,
                revision: stored.get("revision")?.as_u64()?,
                value: stored.get("value")?,
            })
        })
    }

    /// The task with this name.
    pub fn task(&self, name: &str) -> Option<Task<'_>> {
        self.tasks().find(|task| task.name == name)
    }
}

impl ChangeTask {
    /// The change of the task's parameter, for a command at the metadata index `index`.
    pub(crate) fn stored(&self, topology: &Topology, index: u64) -> Result<Command, Refusal> {
        let before = topology.task(&self.name);
        let (id, revision) = before.map_or((index, 0), |task| (task.id, task.revision));
        if revision != self.revision {
            return Err(Refusal::precondition(
                "another command or node has continued this operation",
            ));
        }
        let name = format!("{TASK}{}", self.name).into();
        Ok(match &self.value {
            Some(value) => Command::SetGlobalParameter(SetGlobalParameter {
                name,
                value: json!({"id": id, "revision": revision.saturating_add(1), "value": value}),
            }),
            None => Command::ClearGlobalParameter(ClearGlobalParameter { name }),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_change_of_a_revision_applies() {
        let mut topology = Topology::new();
        let mut applied = Vec::new();
        for (index, revision) in (5_u64..).zip([0, 0, 1, 1, 3]) {
            let (name, value) = ("job a".to_owned(), Some(json!(index)));
            let entry = Command::ChangeTask(ChangeTask {
                name,
                revision,
                value,
            })
            .encode();
            applied.push(
                Command::decode(&entry)
                    .unwrap()
                    .apply(&mut topology, index)
                    .is_ok(),
            );
        }
        assert_eq!(applied, [true, false, true, false, false]);
        let restored = Topology::restore(&topology.snapshot()).unwrap();
        let found = restored.task("job a").unwrap();
        assert_eq!((found.id, found.revision, found.value), (5, 2, &json!(7)));
        assert_eq!(restored.global_parameters().count(), 0);
    }
}
