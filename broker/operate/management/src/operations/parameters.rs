//! Runtime parameters, of virtual hosts and global.

use std::collections::BTreeMap;

use leveret_topology::{
    ClearGlobalParameter, ClearParameter, Command, LinkId, Name, SetGlobalParameter, SetParameter,
    VHost,
};
use serde_json::{Value, json};

use super::vhosts::VhostHandle;
use super::{Backend, OperationError, Operations, Result};

/// The component whose only parameter, `limits`, holds the limits of a virtual host.
pub(crate) const VHOST_LIMITS: &str = "vhost-limits";
/// The component under which RabbitMQ lists operator policies.
pub(crate) const OPERATOR_POLICY: &str = "operator_policy";

/// The component, name and value of each parameter of a virtual host, including its limits.
pub fn parameters_of(vhost: &VHost) -> impl Iterator<Item = (&str, &str, Value)> {
    let limits = vhost.limits();
    let limits = (!limits.is_empty()).then(|| (VHOST_LIMITS, "limits", json!(limits)));
    let stored = vhost.parameters();
    stored
        .map(|(component, name, value)| (component.as_str(), name.as_str(), value.clone()))
        .chain(limits)
}

impl<B: Backend> Operations<B> {
    /// Sets a parameter. The front end has checked that the caller may run a link with this value.
    pub fn set_parameter(&self, set: SetParameter) -> Result {
        self.0.commit(Command::SetParameter(set))
    }

    /// The global parameters. The cluster's id is listed with them unless one of its name is stored.
    pub fn global_parameters(&self, cluster_id: Option<String>) -> BTreeMap<String, Value> {
        let id = cluster_id.map(|id| ("internal_cluster_id".to_owned(), Value::from(id)));
        let (mut all, topology) = (BTreeMap::from_iter(id), self.0.topology());
        let stored = topology.global_parameters();
        all.extend(stored.map(|(name, value)| (name.to_owned(), value.clone())));
        all
    }

    /// Sets a global parameter. Returns whether it is new.
    pub fn set_global_parameter(&self, name: &str, value: Value) -> Result<bool> {
        let is_new = self.0.topology().global_parameter(name).is_none();
        let name = Name::from(name);
        let set = SetGlobalParameter { name, value };
        self.0.commit(Command::SetGlobalParameter(set))?;
        Ok(is_new)
    }

    /// Deletes a global parameter.
    pub fn clear_global_parameter(&self, name: &str) -> Result {
        let clear = ClearGlobalParameter { name: name.into() };
        self.0.commit(Command::ClearGlobalParameter(clear))
    }

    /// Resumes the paused shovels and federation upstreams that `is_wanted` accepts, and returns them.
    pub fn resume_links(&self, is_wanted: impl Fn(&LinkId) -> bool) -> Result<Vec<LinkId>> {
        let links = Vec::from_iter(self.0.topology().paused_links().filter(is_wanted));
        for link in &links {
            self.0.commit(Command::ResumeLink(link.clone()))?;
        }
        Ok(links)
    }

    /// Renames the cluster.
    pub fn set_cluster_name(&self, name: &str) -> Result {
        self.set_global_parameter("cluster_name", json!(name))?;
        Ok(())
    }
}

impl<B: Backend> VhostHandle<B> {
    /// Deletes a parameter, such as a shovel. The metadata refuse this for an operator policy.
    pub fn clear_parameter(self, component: &str, name: &str) -> Result {
        let exists = match component {
            VHOST_LIMITS => return self.clear_limits(),
            OPERATOR_POLICY => self.read(|vhost| vhost.policy(name, true).is_some())?,
            _ => self.read(|vhost| vhost.parameter(component, name).is_some())?,
        };
        if !exists {
            return Err(OperationError::NoParameter);
        }
        self.backend.commit(Command::ClearParameter(ClearParameter {
            vhost: self.name,
            component: Name::from(component),
            name: Name::from(name),
        }))
    }
}
