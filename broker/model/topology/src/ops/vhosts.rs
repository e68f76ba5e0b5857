//! Vhosts.

use leveret_amqp_codec::ReplyCode;
use leveret_bytes::ClusterFeature;
use serde_json::{Map, Value};

use super::unfinished::{Unfinished, Work};
use crate::access::UserPermissions;
use crate::command::{DeleteVhost, PutVhost, SetVhostLimits};
use crate::limits::VhostLimits;
use crate::model::QueueType;
use crate::ops::parameters::validation_failed;
use crate::ops::policies::valid_policy;
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::state::{Topology, VHost};

impl Topology {
    pub(super) fn apply_put_vhost(&mut self, put: &PutVhost) -> Result<Outcome, Refusal> {
        let default_queue_type = match put.default_queue_type.as_deref() {
            None | Some("" | "undefined") => None,
            Some(name) => Some(QueueType::from_name(name).ok_or_else(|| {
                Refusal::precondition(format!("invalid default queue type '{name}'"))
            })?),
        };
        let mut outcome = Outcome {
            changed: true,
            ..Outcome::default()
        };
        if !self.vhosts.contains_key(&put.name) {
            let mut vhost = VHost::new(put.name.clone(), self.rules_version());
            if ClusterFeature::VhostWithLimits.is_in(vhost.version) {
                vhost.limits = parse_limits(&put.limits)?;
                outcome.access_changed = !put.limits.is_empty();
                for set in &put.policies {
                    vhost
                        .operator_policies
                        .insert(valid_policy(set, vhost.version)?);
                }
            }
            vhost.insert_own_exchanges(&mut outcome);
            self.grant_everything(&mut vhost, put, &mut outcome);
            self.vhosts.insert(put.name.clone(), vhost);
            outcome.vhost_created = Some(put.name.clone());
        }
        let vhost = self.expect_vhost_mut(&put.name)?;
        vhost.description = put.description.clone();
        vhost.tags = put.tags.clone();
        vhost.default_queue_type = default_queue_type.or(vhost.default_queue_type);
        vhost.tracing = put.tracing.unwrap_or(vhost.tracing);
        vhost.protected_from_deletion = put
            .protected_from_deletion
            .unwrap_or(vhost.protected_from_deletion);
        Ok(outcome)
    }

    /// Grants all permissions to the user who creates a vhost, as RabbitMQ does.
    fn grant_everything(&self, vhost: &mut VHost, put: &PutVhost, outcome: &mut Outcome) {
        let user = put
            .user
            .as_ref()
            .filter(|user| self.users.contains_key(*user));
        let Some(user) = user else { return };
        if let Ok(all) = UserPermissions::new(".*", ".*", ".*") {
            vhost.permissions.insert(user.clone(), all);
            outcome.access_changed = true;
        }
    }

    pub(super) fn apply_delete_vhost(&mut self, delete: &DeleteVhost) -> Result<Outcome, Refusal> {
        let is_protected = |vhost: &VHost| vhost.protected_from_deletion;
        if self.vhosts.get(&delete.name).is_some_and(is_protected) {
            return Err(Refusal::precondition(format!(
                "Refusing to delete virtual host '{}' because it is protected from deletion",
                delete.name
            )));
        }
        let Some(vhost) = self.vhosts.remove(&delete.name) else {
            return Err(no_such_vhost(&delete.name));
        };
        self.stored.subtract(&vhost);
        let outcome = Outcome {
            vhost_deleted: Some(vhost.name.clone()),
            access_changed: true,
            changed: true,
            ..Outcome::default()
        };
        let queues = vhost.queues.slots();
        self.unfinished = Some(Unfinished(Work::Deletion(Box::new(vhost), queues)));
        Ok(outcome)
    }

    pub(super) fn apply_set_call_view(
        &mut self,
        name: &str,
        is_on: bool,
    ) -> Result<Outcome, Refusal> {
        let vhost = self
            .vhosts
            .get_mut(name)
            .ok_or_else(|| no_such_vhost(name))?;
        vhost.call_view = is_on;
        Ok(Outcome {
            changed: true,
            ..Outcome::default()
        })
    }

    pub(super) fn apply_set_vhost_limits(
        &mut self,
        set: &SetVhostLimits,
    ) -> Result<Outcome, Refusal> {
        let vhost = self
            .vhosts
            .get_mut(&set.vhost)
            .ok_or_else(|| no_such_vhost(&set.vhost))?;
        vhost.limits = parse_limits(&set.limits)?;
        Ok(Outcome {
            changed: true,
            access_changed: true,
            ..Outcome::default()
        })
    }
}

pub(super) fn parse_limits(limits: &Map<String, Value>) -> Result<VhostLimits, Refusal> {
    VhostLimits::from_json(limits).map_err(|error| validation_failed(&error))
}

/// 404 for a missing vhost, in commands other than AMQP methods.
pub(super) fn no_such_vhost(vhost: &str) -> Refusal {
    Refusal::new(
        ReplyCode::NotFound,
        format!("Virtual host '{vhost}' does not exist"),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::command::Command;
    use crate::testing::{State, policy};

    #[test]
    fn new_vhost_gets_its_limits_with_its_creation() {
        let put = |name: &str| {
            Command::PutVhost(PutVhost {
                name: name.into(),
                limits: Map::from_iter([("max-queues".to_owned(), json!(1))]),
                policies: vec![policy("cap", "", json!({"max-length": 2}))],
                ..PutVhost::default()
            })
        };
        let mut state = State::new();
        state.apply(Command::SetStandaloneVersion(10));
        for (name, is_new) in [("new", true), ("/", false)] {
            state.apply(put(name));
            let vhost = state.topology.vhost(name).unwrap();
            assert_eq!(vhost.limits().max_queues.is_some(), is_new);
            assert_eq!(vhost.policy("cap", true).is_some(), is_new);
        }
    }
}
