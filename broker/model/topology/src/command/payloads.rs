//! The fields of the ordinary commands.

use std::collections::BTreeMap;

use leveret_amqp_codec::FieldTable;
use leveret_bytes::{GroupId, MemberId, NodeId, QueueId};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{DelayChoices, QueueChoices};
#[cfg(doc)]
use crate::Command;
use crate::access::PasswordHash;
use crate::model::{Arguments, Author, Binding, BindingId, Destination, Key, Name, OwnerId};
use crate::policy::ApplyTo;
use crate::state::VHost;

/// See [`Command::DeclareExchange`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DeclareExchange {
    /// The vhost.
    pub vhost: Name,
    /// The name, with CR and LF removed.
    pub name: Name,
    /// The exchange type, as the client sent it.
    #[serde(rename = "type")]
    pub kind: Name,
    /// Whether it survives a restart.
    #[serde(default)]
    pub durable: bool,
    /// Whether the exchange is deleted when its last binding is removed.
    #[serde(default)]
    pub auto_delete: bool,
    /// Whether only exchanges publish to it.
    #[serde(default)]
    pub internal: bool,
    /// The arguments.
    #[serde(default)]
    pub arguments: Arguments,
    /// The declaring user.
    #[serde(default)]
    pub user: Option<Name>,
    /// That user may write every key to the `alternate-exchange`. Ignored below cluster version 11.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub alternate_takes_all_keys: bool,
    /// Accepts an existing exchange without the equivalence check, for a definitions import.
    #[serde(default)]
    pub keep_existing: bool,
    /// The choices of the proposer, for a delayed exchange. The codec writes them as arguments.
    #[serde(skip)]
    pub choices: DelayChoices,
}

/// See [`Command::DeleteExchange`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DeleteExchange {
    /// The vhost.
    pub vhost: Name,
    /// The name.
    pub name: Name,
    /// Refuses the deletion if the exchange is the source of any binding.
    #[serde(default)]
    pub if_unused: bool,
}

/// See [`Command::Bind`] and [`Command::Unbind`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ChangeBinding {
    /// The vhost.
    pub vhost: Name,
    /// Name of the exchange.
    pub source: Name,
    /// The destination queue or exchange.
    pub destination: Destination,
    /// The routing key.
    #[serde(default)]
    pub routing_key: Key,
    /// The arguments, in any order.
    #[serde(default)]
    pub arguments: Arguments,
    /// The requesting connection. Only the owner may bind or unbind an exclusive queue.
    #[serde(default)]
    pub connection: Option<OwnerId>,
    /// The author of a new binding. Ignored below cluster version 11.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub author: Option<Author>,
    /// `author` also replaces that of an existing binding.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub takes_over: bool,
}

impl ChangeBinding {
    /// The identity of the binding: as given, with the arguments sorted.
    pub fn id(&self) -> BindingId {
        BindingId {
            source: self.source.clone(),
            destination: self.destination.clone(),
            routing_key: self.routing_key.clone(),
            arguments: self.arguments.clone().sorted(),
        }
    }
}

impl From<(&Name, &Binding)> for ChangeBinding {
    fn from((vhost, binding): (&Name, &Binding)) -> Self {
        let BindingId {
            source,
            destination,
            routing_key,
            arguments,
        } = binding.id.clone();
        let vhost = vhost.clone();
        ChangeBinding {
            vhost,
            source,
            destination,
            routing_key,
            arguments,
            connection: None,
            author: binding.author.clone(),
            takes_over: false,
        }
    }
}

/// The proposed groups for a new queue. The choice is made when the command is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Placement {
    /// The group of a queue that is not mirrored.
    pub local: GroupId,
    /// The group of a mirrored queue.
    pub mirrored: GroupId,
}

/// See [`Command::DeclareQueue`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DeclareQueue {
    /// The vhost.
    pub vhost: Name,
    /// The name, with CR and LF removed. Never empty.
    pub name: Name,
    /// Whether the broker generated the name (`amq.gen-...`).
    #[serde(default)]
    pub server_named: bool,
    /// The flag of queue.declare. It is ignored for an exclusive queue, which is never durable.
    #[serde(default)]
    pub durable: bool,
    /// Whether the queue is deleted when its last consumer is removed.
    #[serde(default)]
    pub auto_delete: bool,
    /// The owning connection, if the queue is exclusive.
    #[serde(default)]
    pub exclusive_owner: Option<OwnerId>,
    /// The arguments.
    #[serde(default)]
    pub arguments: Arguments,
    /// The proposed groups.
    #[serde(default)]
    pub placement: Placement,
    /// The declaring user.
    #[serde(default)]
    pub user: Option<Name>,
    /// Accepts an existing queue without the equivalence check, for a definitions import.
    #[serde(default)]
    pub keep_existing: bool,
    /// The choices of the proposer. The codec writes them as arguments.
    #[serde(skip)]
    pub choices: QueueChoices,
}

/// See [`Command::DeleteQueue`]. The caller must first check `if-unused` and `if-empty` with the
/// queue's state machine.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DeleteQueue {
    /// The vhost.
    pub vhost: Name,
    /// The name.
    pub name: Name,
    /// If set, only the queue with this id is deleted, and not a newer one of the same name.
    #[serde(default)]
    pub id: Option<QueueId>,
    /// The queue stays as an ending queue, until its dead letters have arrived. Needs cluster
    /// version 10.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_letters: bool,
}

/// See [`Command::CloseConnection`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CloseConnection {
    /// The connection.
    pub connection: OwnerId,
}

/// See [`Command::PutVhost`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct PutVhost {
    /// The name.
    pub name: Name,
    /// A free-text description.
    #[serde(default)]
    pub description: String,
    /// Its tags.
    #[serde(default)]
    pub tags: Vec<Name>,
    /// The type of queues that are declared without one: `classic`, `quorum` or `stream`. `None` or
    /// an empty name keeps the current value.
    #[serde(default)]
    pub default_queue_type: Option<Name>,
    /// Turns the firehose tracer on or off.
    #[serde(default)]
    pub tracing: Option<bool>,
    /// Turns deletion protection on or off.
    #[serde(default)]
    pub protected_from_deletion: Option<bool>,
    /// A user who is granted all permissions if the vhost is new.
    #[serde(default)]
    pub user: Option<Name>,
    /// The limits that the vhost gets if it is new. They need cluster version 10.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    pub limits: Map<String, Value>,
    /// The operator policies that it gets if it is new. They need cluster version 10.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub policies: Vec<SetPolicy>,
}

impl PutVhost {
    /// Returns a command that leaves `vhost` unchanged, as a base for changing single fields.
    pub fn unchanged(vhost: &VHost) -> PutVhost {
        PutVhost {
            name: vhost.name().clone(),
            description: vhost.description().to_owned(),
            tags: vhost.tags().to_vec(),
            default_queue_type: None,
            tracing: None,
            protected_from_deletion: None,
            user: None,
            limits: Map::new(),
            policies: Vec::new(),
        }
    }
}

/// See [`Command::DeleteVhost`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DeleteVhost {
    /// The name.
    pub name: Name,
}

/// See [`Command::SetVhostLimits`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SetVhostLimits {
    /// The vhost.
    pub vhost: Name,
    /// `max-connections`, `max-queues` and `max-bytes`. A missing or negative value means no limit.
    pub limits: Map<String, Value>,
}

/// See [`Command::PutUser`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PutUser {
    /// The name.
    pub name: Name,
    /// The password hash. `None` keeps the current hash, or disables password login for a new user.
    /// Another hash than the current one also ends the old password, unless `keeps_rotation` is set.
    #[serde(default)]
    pub password: Option<PasswordHash>,
    /// Tags, such as `administrator`. `None` keeps the current tags.
    #[serde(default)]
    pub tags: Option<Vec<Name>>,
    /// Refuses the command if the user exists.
    #[serde(default)]
    pub must_be_new: bool,
    /// Refuses the command if the user does not exist.
    #[serde(default)]
    pub must_exist: bool,
    /// `password` was given as a hash, so it may stand for a password that the user has. A user with
    /// two passwords then keeps the old one. Ignored below cluster version 11.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_rotation: bool,
}

/// See [`Command::AddPassword`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AddPassword {
    /// The user.
    pub user: Name,
    /// The hash of the new password.
    pub password: PasswordHash,
}

/// See [`Command::SetOldPassword`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SetOldPassword {
    /// The user.
    pub user: Name,
    /// The hash of the old password. `None` ends it.
    pub password: Option<PasswordHash>,
}

/// See [`Command::DeleteUser`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DeleteUser {
    /// The name.
    pub name: Name,
}

/// See [`Command::SetUserLimits`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SetUserLimits {
    /// The user.
    pub user: Name,
    /// `max-connections` and `max-channels`; negative for no limit.
    pub limits: Map<String, Value>,
}

/// See [`Command::SetPermissions`]. The patterns are unanchored regular expressions. An empty
/// pattern matches only the empty name.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SetPermissions {
    /// The user.
    pub user: Name,
    /// The vhost.
    pub vhost: Name,
    /// The pattern of names that the user may declare and delete.
    pub configure: String,
    /// The pattern of names that the user may publish and bind to.
    pub write: String,
    /// The pattern of names that the user may consume and bind from.
    pub read: String,
}

/// See [`Command::ClearPermissions`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ClearPermissions {
    /// The user.
    pub user: Name,
    /// The vhost.
    pub vhost: Name,
}

/// See [`Command::SetTopicPermissions`]. The patterns are regular expressions in which
/// `{username}`, `{vhost}` and `{client_id}` are expanded.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SetTopicPermissions {
    /// The user.
    pub user: Name,
    /// The vhost.
    pub vhost: Name,
    /// The exchange; it need not exist.
    pub exchange: Name,
    /// Routing keys the user may publish with.
    pub write: String,
    /// Binding keys the user may bind with.
    pub read: String,
}

/// See [`Command::ClearTopicPermissions`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ClearTopicPermissions {
    /// The user.
    pub user: Name,
    /// The vhost.
    pub vhost: Name,
    /// The exchange; None for all of them.
    #[serde(default)]
    pub exchange: Option<Name>,
}

/// See [`Command::SetPolicy`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SetPolicy {
    /// The vhost.
    pub vhost: Name,
    /// The name.
    pub name: Name,
    /// Whether it is an operator policy.
    #[serde(default)]
    pub operator: bool,
    /// A regular expression for the names it applies to.
    pub pattern: String,
    /// The settings.
    pub definition: Map<String, Value>,
    /// The matching policy with the highest priority applies.
    #[serde(default)]
    pub priority: i64,
    /// The kinds of objects that the policy applies to.
    #[serde(default, rename = "apply-to")]
    pub apply_to: ApplyTo,
    /// A user has set this one policy, and it does not come from an import or a backup. It counts
    /// from cluster version 10 on, for [`crate::Policy::kept_for`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_explicit: bool,
    /// The [`crate::Policy::kept_for`] that an export or a backup has recorded.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept_for: Vec<crate::QueueClass>,
}

/// See [`Command::DeletePolicy`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DeletePolicy {
    /// The vhost.
    pub vhost: Name,
    /// The name.
    pub name: Name,
    /// Whether it is an operator policy.
    #[serde(default)]
    pub operator: bool,
}

/// See [`Command::SetParameter`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SetParameter {
    /// The vhost.
    pub vhost: Name,
    /// The component, such as `shovel` or `federation-upstream`.
    pub component: Name,
    /// The name.
    pub name: Name,
    /// The value.
    pub value: Value,
}

/// See [`Command::ClearParameter`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ClearParameter {
    /// The vhost.
    pub vhost: Name,
    /// The component.
    pub component: Name,
    /// The name.
    pub name: Name,
}

/// See [`Command::SetGlobalParameter`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SetGlobalParameter {
    /// The name.
    pub name: Name,
    /// The value.
    pub value: Value,
}

/// See [`Command::ClearGlobalParameter`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ClearGlobalParameter {
    /// The name.
    pub name: Name,
}

/// See [`Command::NodeUp`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeUp {
    /// The node's id.
    pub node: NodeId,
    /// The node's name, `name@host`.
    pub name: Name,
    /// The node's boot number, 48 bits.
    #[serde(rename = "incarnation")]
    pub boot: u64,
    /// The node's disk id, or zero if not reported.
    #[serde(default)]
    pub disk: u64,
    /// The node's cluster address, `name@host:port`, or empty if not reported.
    #[serde(default)]
    pub address: Name,
    /// The node's log epoch, which counts the losses of its non-durable logs.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub epoch: u16,
    /// The cluster's initial members, by id. The first `NodeUp` of any node registers them all.
    /// Later values are ignored.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub founders: BTreeMap<NodeId, Name>,
}

fn is_zero(epoch: &u16) -> bool {
    *epoch == 0
}

/// See [`Command::FormGroup`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FormGroup {
    /// The group.
    pub group: GroupId,
    /// The group's next generation. Any other value makes the command a no-op, because the group
    /// was already recreated.
    pub generation: u32,
    /// The member ids of the initial voters.
    pub members: Vec<MemberId>,
}

/// See [`Command::NodeDown`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeDown {
    /// The node's id.
    pub node: NodeId,
    /// The boot number of the process that is marked down.
    #[serde(rename = "incarnation")]
    pub boot: u64,
}

/// See [`Command::AdmitNode`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AdmitNode {
    /// The new node's id, which must exceed all earlier ids.
    pub node: NodeId,
    /// The node's name, `name@host`, which no other member may have.
    pub name: Name,
    /// The node's cluster address, `name@host:port`.
    pub address: Name,
    /// The node's disk id.
    pub disk: u64,
}

/// The node that [`Command::NodeJoined`], [`Command::ForgetNode`], [`Command::KeepNode`] or
/// [`Command::NodeRemoved`] applies to.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ChangeNode {
    /// The node's id.
    pub node: NodeId,
}

/// See [`Command::SetMaintenance`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SetMaintenance {
    /// The node's id.
    pub node: NodeId,
    /// Whether the node is drained.
    pub on: bool,
    /// Refuses the command if one of these voters is drained too and the rest are not a majority.
    /// `None` skips the check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub beside: Option<OtherVoters>,
}

/// The other voters that a node can reach. See [`SetMaintenance`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct OtherVoters {
    /// The ids of the reachable voters.
    pub heard: Vec<NodeId>,
    /// The total number of voters, including the node itself and unreachable ones.
    pub of: u64,
}

impl DeclareQueue {
    /// A classic, non-durable declaration of this name; the caller sets the rest.
    pub fn new(vhost: &str, name: &str) -> DeclareQueue {
        DeclareQueue {
            vhost: Name::from(vhost),
            name: Name::from(name),
            server_named: false,
            durable: false,
            auto_delete: false,
            exclusive_owner: None,
            arguments: Arguments::from(FieldTable::new()),
            placement: Placement::default(),
            user: None,
            keep_existing: false,
            choices: QueueChoices::default(),
        }
    }
}

impl DeclareExchange {
    /// A non-durable declaration of this name and type; the caller sets the rest.
    pub fn new(vhost: &str, name: &str, kind: &str) -> DeclareExchange {
        DeclareExchange {
            vhost: Name::from(vhost),
            name: Name::from(name),
            kind: Name::from(kind),
            durable: false,
            auto_delete: false,
            internal: false,
            arguments: Arguments::new(),
            user: None,
            alternate_takes_all_keys: false,
            keep_existing: false,
            choices: DelayChoices::default(),
        }
    }
}
