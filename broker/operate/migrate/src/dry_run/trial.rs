//! A copy of the destination's definitions in memory, into which a dry run imports the source's.

use leveret_bytes::GroupId;
use leveret_topology::{Command, HashingAlgorithm, ImportOptions, ImportPlan, Topology};
use serde_json::{Value, json};

use crate::definitions::Definitions;

pub struct Trial {
    pub topology: Topology,
    index: u64,
}

impl Trial {
    /// Copies a broker's exported definitions.
    pub fn of(exported: &Value) -> Trial {
        let mut trial = Trial {
            topology: Topology::new(),
            index: 0,
        };
        // The broker has accepted these objects already.
        trial.apply(exported, None, None);
        trial
    }

    /// Imports as [`Definitions::import`] does, and returns a line for each refused object.
    pub fn import(
        &mut self,
        definitions: &Definitions,
        vhost: Option<&str>,
        user: &str,
    ) -> Vec<String> {
        let mut refused = Vec::new();
        if let Some(name) = vhost {
            refused = self.apply(&json!({"vhosts": [{"name": name}]}), None, Some(user));
        }
        for part in definitions.parts() {
            refused.extend(self.apply(&part, vhost, Some(user)));
        }
        refused
    }

    /// The permissions of all users, as the HTTP API lists them.
    pub fn permissions(&self) -> Value {
        self.topology.export_definitions("").into_json()["permissions"].take()
    }

    fn apply(&mut self, file: &Value, vhost: Option<&str>, user: Option<&str>) -> Vec<String> {
        let options = ImportOptions {
            vhost,
            user,
            salt: &mut Default::default,
        };
        let steps = match ImportPlan::new(&file.to_string(), options, HashingAlgorithm::default()) {
            Ok(plan) => plan.steps,
            Err(error) => return vec![error.to_string()],
        };
        let mut refused = Vec::new();
        for step in steps {
            self.index += 1;
            // A node chooses the group of a delayed exchange's queue.
            let placed = match &step.command {
                Command::DeclareExchange(it) => it
                    .with_delay_group(|| GroupId(1))
                    .map(Command::DeclareExchange),
                _ => None,
            };
            let command = placed.as_ref().unwrap_or(&step.command);
            if let Err(refusal) = command.apply(&mut self.topology, self.index)
                && !step.may_be_skipped(&refusal)
            {
                refused.push(format!(
                    "{}: {}",
                    step.object,
                    refusal
                        .text
                        .split_whitespace()
                        .collect::<Vec<_>>()
                        .join(" ")
                ));
            }
        }
        refused
    }
}
