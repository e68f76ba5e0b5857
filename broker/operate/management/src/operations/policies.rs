//! Policies and operator policies.

use leveret_topology::{Command, DeletePolicy, Name, Policy, SetPolicy, VHost};

use super::vhosts::VhostHandle;
use super::{Backend, Operations, Result};

/// The policies or the operator policies of a virtual host.
pub fn policies_of(vhost: &VHost, operator: bool) -> Vec<&Policy> {
    if operator {
        vhost.operator_policies().collect()
    } else {
        vhost.policies().collect()
    }
}

impl<B: Backend> Operations<B> {
    /// Sets a policy. Returns whether it is new.
    pub fn set_policy(&self, set: SetPolicy) -> Result<bool> {
        let vhost = self.vhost(&set.vhost)?;
        let is_new = vhost.read(|vhost| vhost.policy(&set.name, set.operator).is_none())?;
        let set = Command::SetPolicy(set);
        set.check_patterns()?;
        self.0.commit(set)?;
        Ok(is_new)
    }
}

impl<B: Backend> VhostHandle<B> {
    /// Deletes a policy.
    pub fn clear_policy(self, name: &str, operator: bool) -> Result {
        self.backend.commit(Command::DeletePolicy(DeletePolicy {
            vhost: self.name,
            name: Name::from(name),
            operator,
        }))
    }
}
