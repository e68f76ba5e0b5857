//! Compares the steps of an import with the objects that already exist.

use super::ImportStep;
use crate::access::UserLimits;
use crate::command::{Command, DeclareExchange, DeclareQueue, PutVhost};
use crate::limits::VhostLimits;
use crate::model::QueueType;
use crate::ops::VHOST_LIMITS;
use crate::refusal::Refusal;
use crate::state::{Topology, VHost};

/// The cost of compiling a pattern, in matches of one name.
const COMPILE_MATCHES: usize = 2000;

impl ImportStep {
    /// Whether the step would be accepted and would change nothing.
    pub fn is_in_effect(&self, topology: &Topology) -> bool {
        let in_vhost =
            |name: &str, test: &dyn Fn(&VHost) -> bool| topology.vhost(name).is_some_and(test);
        match &self.command {
            Command::DeclareQueue(declare) => {
                declare.keep_existing && topology.queue(&declare.vhost, &declare.name).is_some()
            }
            Command::DeclareExchange(declare) => {
                matches!(topology.check_declare_exchange(declare, None), Ok(Some(_)))
            }
            Command::Bind(bind) => topology.check_bind(bind, None) == Ok(true),
            Command::SetPolicy(_) => self.repeats_policy(topology),
            Command::PutVhost(put) => in_vhost(&put.name, &|vhost| keeps_vhost(put, vhost)),
            Command::PutUser(put) => topology.user(&put.name).is_some_and(|user| {
                !put.must_be_new
                    && put
                        .password
                        .as_ref()
                        .is_none_or(|hash| *hash == user.password)
                    && put.tags.as_ref().is_none_or(|tags| *tags == user.tags)
            }),
            Command::SetOldPassword(set) => topology
                .user(&set.user)
                .is_some_and(|user| user.old_password == set.password),
            Command::SetUserLimits(set) => topology
                .user(&set.user)
                .is_some_and(|user| UserLimits::from_json(&set.limits) == Ok(user.limits)),
            Command::SetPermissions(set) => in_vhost(&set.vhost, &|vhost| {
                vhost.permissions.get(&set.user).is_some_and(|granted| {
                    [
                        granted.configure.source(),
                        granted.write.source(),
                        granted.read.source(),
                    ] == [&set.configure, &set.write, &set.read]
                })
            }),
            Command::SetTopicPermissions(set) => in_vhost(&set.vhost, &|vhost| {
                let key = (set.user.clone(), set.exchange.clone());
                let current = vhost.topic_permissions.get(&key);
                current.is_some_and(|granted| {
                    [granted.write.source(), granted.read.source()] == [&set.write, &set.read]
                })
            }),
            Command::SetParameter(set) if set.component == VHOST_LIMITS => {
                let limits = set.value.as_object().map(VhostLimits::from_json);
                in_vhost(&set.vhost, &|vhost| limits == Some(Ok(vhost.limits)))
            }
            Command::SetParameter(set) => in_vhost(&set.vhost, &|vhost| {
                vhost.parameter(&set.component, &set.name) == Some(&set.value)
            }),
            Command::SetGlobalParameter(set) => {
                topology.global_parameter(&set.name) == Some(&set.value)
            }
            _ => false,
        }
    }

    /// The kind and the names of the object whose value the step replaces. `None` for a queue,
    /// exchange or binding, which an import only adds.
    pub fn replaced_object(&self) -> Option<[&str; 4]> {
        Some(match &self.command {
            Command::PutVhost(put) => ["vhost", &put.name, "", ""],
            Command::PutUser(put) => ["user", &put.name, "", ""],
            Command::SetOldPassword(set) => ["old password", &set.user, "", ""],
            Command::SetUserLimits(set) => ["user limits", &set.user, "", ""],
            Command::SetPermissions(set) => ["permissions", &set.user, &set.vhost, ""],
            Command::SetTopicPermissions(set) => {
                ["topic permissions", &set.user, &set.vhost, &set.exchange]
            }
            Command::SetPolicy(set) if set.operator => {
                ["operator policy", &set.name, &set.vhost, ""]
            }
            Command::SetPolicy(set) => ["policy", &set.name, &set.vhost, ""],
            Command::SetParameter(set) if set.component == VHOST_LIMITS => {
                ["vhost limits", &set.vhost, "", ""]
            }
            Command::SetParameter(set) => ["parameter", &set.name, &set.vhost, &set.component],
            Command::SetGlobalParameter(set) => ["global parameter", &set.name, "", ""],
            _ => return None,
        })
    }

    /// Estimates the work that the step's patterns or the policies cause on each node, in matches of
    /// one name.
    pub fn estimated_matches(&self, topology: &Topology) -> usize {
        let policies = |vhost: &str, name: &str| {
            topology.vhost(vhost).map_or(0, |vhost: &VHost| {
                vhost.policies.candidates(name).count()
                    + vhost.operator_policies.candidates(name).count()
            })
        };
        match &self.command {
            Command::DeclareQueue(new) => policies(&new.vhost, &new.name),
            Command::DeclareExchange(new) => policies(&new.vhost, &new.name),
            Command::SetPolicy(set) => {
                let requirements = crate::pattern::requirements(&set.pattern);
                let names = |vhost: &VHost| {
                    vhost.queues.candidates(&requirements).len()
                        + vhost.exchanges.candidates(&requirements).len()
                };
                COMPILE_MATCHES + topology.vhost(&set.vhost).map_or(0, names)
            }
            Command::SetPermissions(_) | Command::SetTopicPermissions(_) => 3 * COMPILE_MATCHES,
            _ => 0,
        }
    }

    /// Whether the step sets a policy to its current value.
    pub(crate) fn repeats_policy(&self, topology: &Topology) -> bool {
        let Command::SetPolicy(set) = &self.command else {
            return false;
        };
        let current = topology.vhost(&set.vhost).and_then(|v| {
            if set.operator {
                v.operator_policies.get(&set.name)
            } else {
                v.policies.get(&set.name)
            }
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
                    ..DeclareQueue::clone(declare)
                };
                topology.check_declare_queue(&strict, None).err()
            }
            Command::DeclareExchange(declare) => {
                topology.exchange(&declare.vhost, &declare.name)?;
                let strict = DeclareExchange {
                    keep_existing: false,
                    ..DeclareExchange::clone(declare)
                };
                topology.check_declare_exchange(&strict, None).err()
            }
            _ => None,
        }
    }
}

fn keeps_vhost(put: &PutVhost, vhost: &VHost) -> bool {
    let keeps_type = match put.default_queue_type.as_deref() {
        None | Some("" | "undefined") => true,
        Some(name) => {
            QueueType::from_name(name).is_some_and(|kind| Some(kind) == vhost.default_queue_type)
        }
    };
    keeps_type
        && (&put.description, &put.tags) == (&vhost.description, &vhost.tags)
        && put.tracing.is_none_or(|on| on == vhost.tracing)
        && put
            .protected_from_deletion
            .is_none_or(|on| on == vhost.protected_from_deletion)
}
