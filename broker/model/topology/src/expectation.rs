//! Conditional changes: a command applies only if its object is still as the proposer has seen it.
//!
//! A cluster member proposes [`Command::Expect`] and the change as one chain, so no other command
//! comes between them.

use leveret_amqp_codec::ReplyCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::command::Command;
use crate::model::Name;
use crate::ops::VHOST_LIMITS;
use crate::refusal::Refusal;
use crate::state::Topology;

/// An object whose value a command can replace. Where there are two names, the vhost is first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Replaceable {
    /// A user's password and tags.
    User(Name),
    /// A user's limits.
    UserLimits(Name),
    /// A vhost's attributes.
    Vhost(Name),
    /// A vhost's limits.
    VhostLimits(Name),
    /// A user's permissions in a vhost.
    Permissions(Name, Name),
    /// A user's topic permissions in a vhost, for all exchanges.
    TopicPermissions(Name, Name),
    /// A policy.
    Policy(Name, Name),
    /// An operator policy.
    OperatorPolicy(Name, Name),
    /// A runtime parameter, by vhost, component and name.
    Parameter(Name, Name, Name),
    /// A global parameter.
    GlobalParameter(Name),
}

impl Replaceable {
    /// A runtime parameter. Limits and operator policies are parameters too.
    pub fn parameter(vhost: Name, component: Name, name: Name) -> Replaceable {
        match component.as_str() {
            VHOST_LIMITS => Replaceable::VhostLimits(vhost),
            "operator_policy" => Replaceable::OperatorPolicy(vhost, name),
            _ => Replaceable::Parameter(vhost, component, name),
        }
    }

    /// The state machine compares hashes of this value, so it must be the same in every release.
    fn value(&self, topology: &Topology) -> Option<Value> {
        Some(match self {
            Replaceable::User(name) => {
                let user = topology.user(name)?;
                json!([user.password.to_base64(), user.tags])
            }
            Replaceable::UserLimits(name) => set_limits(json!(topology.user(name)?.limits))?,
            Replaceable::Vhost(name) => {
                let vhost = topology.vhost(name)?;
                json!([
                    vhost.description,
                    vhost.tags,
                    vhost.default_queue_type,
                    vhost.tracing,
                    vhost.protected_from_deletion
                ])
            }
            Replaceable::VhostLimits(name) => set_limits(json!(topology.vhost(name)?.limits))?,
            Replaceable::Permissions(vhost, user) => {
                let granted = topology.vhost(vhost)?.permissions.get(user)?;
                json!([&granted.configure, &granted.write, &granted.read].map(|one| one.source()))
            }
            Replaceable::TopicPermissions(vhost, user) => {
                let all = topology.vhost(vhost)?.topic_permissions();
                let own = all.filter(|(owner, ..)| *owner == user);
                let own = Vec::from_iter(own.map(|(_, exchange, granted)| {
                    json!([exchange, granted.write.source(), granted.read.source()])
                }));
                (!own.is_empty()).then_some(Value::Array(own))?
            }
            Replaceable::Policy(vhost, name) | Replaceable::OperatorPolicy(vhost, name) => {
                let is_operator = matches!(self, Replaceable::OperatorPolicy(..));
                let policy = topology.vhost(vhost)?.policy(name, is_operator)?;
                json!([
                    policy.pattern.source(),
                    policy.definition,
                    policy.priority,
                    policy.apply_to.as_str()
                ])
            }
            Replaceable::Parameter(vhost, component, name) => {
                topology.vhost(vhost)?.parameter(component, name)?.clone()
            }
            Replaceable::GlobalParameter(name) => topology.global_parameter(name)?.clone(),
        })
    }

    /// A hash of the object's value, or `None` if the object does not exist.
    pub fn digest(&self, topology: &Topology) -> Option<u64> {
        let hash = Sha256::digest(self.value(topology)?.to_string());
        hash.first_chunk().copied().map(u64::from_be_bytes)
    }
}

/// The limits that are set, or `None` if none is.
fn set_limits(mut limits: Value) -> Option<Value> {
    let named = limits.as_object_mut()?;
    named.retain(|_, limit| !limit.is_null());
    (!named.is_empty()).then_some(limits)
}

/// See [`Command::Expect`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expectation {
    /// The object.
    pub object: Replaceable,
    /// Its expected [`Replaceable::digest`].
    pub digest: Option<u64>,
}

impl Expectation {
    /// The code of the refusal. No command that replaces an object is refused with it otherwise.
    pub const UNMET: ReplyCode = ReplyCode::ResourceLocked;

    /// Compares the object with the expectation.
    ///
    /// # Errors
    /// [`Self::UNMET`] if they differ.
    pub fn check(&self, topology: &Topology) -> Result<(), Refusal> {
        let text = match (self.digest, self.object.digest(topology)) {
            (expected, found) if expected == found => return Ok(()),
            (None, _) => "the object exists already",
            (_, None) => "the object was deleted meanwhile",
            _ => "the object was changed meanwhile",
        };
        Err(Refusal::new(Self::UNMET, text))
    }
}

impl Command {
    /// Whether the command would replace the value of an existing object.
    pub fn overwrites(&self, topology: &Topology) -> bool {
        let object = match self {
            Command::PutUser(put) => Replaceable::User(put.name.clone()),
            Command::SetUserLimits(set) => Replaceable::UserLimits(set.user.clone()),
            Command::PutVhost(put) => Replaceable::Vhost(put.name.clone()),
            Command::SetPermissions(set) => {
                Replaceable::Permissions(set.vhost.clone(), set.user.clone())
            }
            Command::SetTopicPermissions(set) => {
                let key = (set.user.clone(), set.exchange.clone());
                let vhost = topology.vhost(&set.vhost);
                return vhost.is_some_and(|vhost| vhost.topic_permissions.contains_key(&key));
            }
            Command::SetPolicy(set) => {
                let vhost = topology.vhost(&set.vhost);
                return vhost.is_some_and(|vhost| vhost.policy(&set.name, set.operator).is_some());
            }
            Command::SetParameter(set) => {
                Replaceable::parameter(set.vhost.clone(), set.component.clone(), set.name.clone())
            }
            Command::SetGlobalParameter(set) => Replaceable::GlobalParameter(set.name.clone()),
            _ => return false,
        };
        object.value(topology).is_some()
    }
}
