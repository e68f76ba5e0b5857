//! The released `Command`: the written form of a command, with the variants of release 0.1.0.

use serde::{Deserialize, Serialize};

use crate::codec::{self, DecodeError};
use crate::command::Command as Working;
use crate::command::payloads::*;
use crate::ops::pattern_version::first_pcre;
use crate::{PlacementChange, QueueId, Refusal, Topology};

/// A change of the metadata.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Command {
    /// exchange.declare, not passive.
    DeclareExchange(DeclareExchange),
    /// exchange.delete.
    DeleteExchange(DeleteExchange),
    /// queue.bind and exchange.bind.
    Bind(ChangeBinding),
    /// queue.unbind and exchange.unbind.
    Unbind(ChangeBinding),
    /// queue.declare, not passive.
    DeclareQueue(DeclareQueue),
    /// queue.delete, auto-delete and expiry.
    DeleteQueue(DeleteQueue),
    /// Deletes the exclusive queues of a closed connection.
    CloseConnection(CloseConnection),
    /// Creates a vhost, or changes its description and tags.
    PutVhost(PutVhost),
    /// Deletes a vhost and its contents.
    DeleteVhost(DeleteVhost),
    /// Replaces the limits of a vhost.
    SetVhostLimits(SetVhostLimits),
    /// Creates a user, or replaces its password and tags.
    PutUser(PutUser),
    /// Deletes a user with its permissions.
    DeleteUser(DeleteUser),
    /// Replaces the limits of a user.
    SetUserLimits(SetUserLimits),
    /// Sets what a user may do in a vhost.
    SetPermissions(SetPermissions),
    /// Removes a user's permissions in a vhost.
    ClearPermissions(ClearPermissions),
    /// Sets what a user may do with a topic exchange's keys.
    SetTopicPermissions(SetTopicPermissions),
    /// Removes a user's topic permissions, for one exchange or for the whole vhost.
    ClearTopicPermissions(ClearTopicPermissions),
    /// Creates or replaces a policy or operator policy.
    SetPolicy(SetPolicy),
    /// Deletes a policy or operator policy.
    DeletePolicy(DeletePolicy),
    /// Sets a runtime parameter.
    SetParameter(SetParameter),
    /// Deletes a runtime parameter.
    ClearParameter(ClearParameter),
    /// Sets a global parameter, such as `cluster_name`.
    SetGlobalParameter(SetGlobalParameter),
    /// Deletes a global parameter.
    ClearGlobalParameter(ClearGlobalParameter),
    /// A node of the cluster has started.
    NodeUp(NodeUp),
    /// Marks a node down, and deletes the exclusive queues of its connections.
    NodeDown(NodeDown),
    /// Admits a node to the cluster.
    AdmitNode(AdmitNode),
    /// Completes a join, once the groups have added the node.
    NodeJoined(ChangeNode),
    /// Starts the removal of a node from the cluster.
    ForgetNode(ChangeNode),
    /// Cancels a node's removal, unless it is already complete.
    KeepNode(ChangeNode),
    /// Completes a removal, once no group has the node. Its node id and disk id cannot rejoin.
    NodeRemoved(ChangeNode),
    /// Marks a node as drained, or revives it.
    SetMaintenance(SetMaintenance),
    /// Recreates a group, empty, after a majority of its members lost their logs.
    FormGroup(FormGroup),
}

/// Defines the conversions. The listed variants have the same field in both types.
macro_rules! conversions {
    ($($variant:ident)*) => {
        impl Command {
            /// The working command in its written form.
            pub(super) fn working(&self) -> Working {
                match self.clone() {
                    Command::DeclareQueue(declare) => declare.into(),
                    Command::DeclareExchange(declare) => declare.into(),
                    $(Command::$variant(fields) => Working::$variant(fields),)*
                }
            }
        }

        impl Working {
            /// The released command with the same bytes, for a released function or callback.
            pub fn released(&self) -> Command {
                match self.written().into_owned() {
                    Working::DeclareQueue(new) => Command::DeclareQueue(new.declare),
                    Working::DeclareExchange(new) => Command::DeclareExchange(new.declare),
                    $(Working::$variant(fields) => Command::$variant(fields),)*
                    // `written` has replaced these. A new variant must choose its released form here.
                    Working::NoOp
                    | Working::SetCallView { .. }
                    | Working::SetClusterVersion(_)
                    | Working::ChangePlacement(_)
                    | Working::ChangeMoves(_)
                    | Working::PauseQueue(_)
                    | Working::ResumeQueue(_)
                    | Working::ChangeSession(_)
                    | Working::SetShovelPosition(..)
                    | Working::ClearShovelPosition(_)
                    | Working::PauseLink(_)
                    | Working::ResumeLink(_)
                    | Working::ChangeTask(_)
                    | Working::DeclareSuperStream(_)
                    | Working::KeepClusterName(_)
                    | Working::SetStandaloneVersion(_)
                    | Working::SetImportedHash(_)
                    | Working::SetRestoreMarker(_)
                    | Working::ClearRestoreMarker => Command::NodeJoined(codec::NO_NODE),
                }
            }
        }
    };
}

conversions! {
    DeleteExchange Bind Unbind DeleteQueue CloseConnection PutVhost DeleteVhost SetVhostLimits
    PutUser DeleteUser SetUserLimits SetPermissions ClearPermissions SetTopicPermissions
    ClearTopicPermissions SetPolicy DeletePolicy SetParameter ClearParameter SetGlobalParameter
    ClearGlobalParameter NodeUp NodeDown AdmitNode NodeJoined ForgetNode KeepNode NodeRemoved
    SetMaintenance FormGroup
}

impl From<&Command> for Working {
    fn from(command: &Command) -> Working {
        Working::read(command.working())
    }
}

impl From<PlacementChange> for Command {
    fn from(change: PlacementChange) -> Command {
        Working::ChangePlacement(change).released()
    }
}

impl Command {
    /// Encodes the command for the journal and for replication.
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(self)
    }

    /// Decodes the output of [`Command::encode`].
    ///
    /// # Errors
    /// The bytes have a newer version or are not a valid command.
    pub fn decode(octets: &[u8]) -> Result<Command, DecodeError> {
        codec::decode(octets)
    }

    /// The command that raises the cluster version.
    pub fn set_cluster_version(version: u16) -> Command {
        Working::SetClusterVersion(version).released()
    }

    /// The command that pauses or resumes a queue's deliveries. It needs cluster version 6.
    pub fn set_paused(queue: QueueId, is_paused: bool) -> Command {
        Working::set_paused(queue, is_paused).released()
    }

    /// Whether the command may change the cluster's membership, a node's state or placement.
    pub fn is_about_nodes(&self) -> bool {
        self.working().is_about_nodes()
    }

    /// The version that the command asks for, if it sets the cluster version.
    pub fn cluster_version(&self) -> Option<u16> {
        self.working().cluster_version()
    }

    /// Whether the command changes the group table, or is a malformed attempt to.
    pub fn is_placement_change(&self) -> bool {
        self.working().is_placement_change()
    }

    /// Whether the command changes a stored session, or is a malformed attempt to.
    pub fn is_session_change(&self) -> bool {
        self.working().is_session_change()
    }

    /// Checks that an operator's command leaves the cluster version, the group table, the pauses and
    /// the stored sessions alone.
    ///
    /// # Errors
    /// Refuses with 406, and names the reserved parameter.
    pub fn check_keeps_cluster_version(&self) -> Result<(), Refusal> {
        self.working().check_not_reserved()
    }

    /// Checks that a cluster at `version` has the exchange type or the policy keys of this command.
    ///
    /// # Errors
    /// Refuses with the reply code of earlier releases: 503 for a type, and 406 for a key.
    pub fn check_plugin_version(&self, version: u16) -> Result<(), Refusal> {
        self.working().check_plugin_version(version)
    }

    /// Whether the command changes durable state, so that its reply must wait for an fsync. Call
    /// this before the command is applied.
    ///
    /// Transient queues, transient exchanges and exclusive queues do not survive a restart. A
    /// binding survives if both of its ends do. A deletion is also durable if it may cascade to a
    /// durable auto-delete exchange.
    ///
    /// A non-durable command must still be journaled in order, because a later one can depend on
    /// it.
    pub fn is_durable(&self, state: &Topology) -> bool {
        self.working().is_durable(state)
    }

    /// The first pattern of this command that is valid only as PCRE, and so needs cluster
    /// version 2.
    pub fn pcre_pattern(&self) -> Option<&str> {
        match self {
            Command::SetPolicy(set) => first_pcre(&[&set.pattern]),
            Command::SetPermissions(set) => first_pcre(&[&set.configure, &set.write, &set.read]),
            Command::SetTopicPermissions(set) => first_pcre(&[&set.write, &set.read]),
            _ => None,
        }
    }
}
