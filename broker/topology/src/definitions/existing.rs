//! Compares the steps of an import with the objects that already exist.

use super::ImportStep;
use crate::command::{Command, DeclareExchange, DeclareQueue};
use crate::refusal::Refusal;
use crate::state::Topology;

impl ImportStep {
    /// Whether the step sets a policy to its current value. Applying such a step would match every
    /// queue against every policy, and change nothing.
    pub fn repeats_policy(&self, topology: &Topology) -> bool {
        let Command::SetPolicy(set) = &self.command else {
            return false;
        };
        let current = topology.vhost(&set.vhost).and_then(|v| match set.operator {
            true => v.operator_policies.get(&set.name),
            false => v.policies.get(&set.name),
        });
        current.is_some_and(|policy| {
            policy.pattern.source() == set.pattern
                && policy.definition == set.definition
                && (policy.priority, policy.apply_to) == (set.priority, set.apply_to)
        })
    }

    /// Returns the difference if the step's queue or exchange exists with other properties. An
    /// import leaves such an object unchanged.
    pub fn conflict(&self, topology: &Topology) -> Option<Refusal> {
        match &self.command {
            Command::DeclareQueue(declare) => {
                topology.queue(&declare.vhost, &declare.name)?;
                let strict = DeclareQueue {
                    keep_existing: false,
                    ..declare.clone()
                };
                topology.check_declare_queue(&strict, None).err()
            }
            Command::DeclareExchange(declare) => {
                topology.exchange(&declare.vhost, &declare.name)?;
                let strict = DeclareExchange {
                    keep_existing: false,
                    ..declare.clone()
                };
                topology.check_declare_exchange(&strict, None).err()
            }
            _ => None,
        }
    }
}
