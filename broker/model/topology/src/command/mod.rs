//! The commands of the metadata state machine.
//!
//! A command carries all nondeterministic inputs, such as time, random values and placement, so
//! every node that applies it reaches the same state. `codec` has the encoding.

mod declares;
pub(crate) mod payloads;

use leveret_bytes::{GroupId, QueueId};
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::declares::{DelayChoices, QueueChoices};
pub(crate) use self::payloads::*;
use crate::codec::parameters::ShovelId;
use crate::expectation::Expectation;
use crate::model::Name;
use crate::paused_links::LinkId;
use crate::placement::PlacementChange;
use crate::placement::moves::MoveChange;
use crate::stored::SessionChange;
use crate::streams::DeclareSuperStream;
use crate::tasks::ChangeTask;

/// A change of the metadata.
///
/// A variant is encoded under its own name, unless it has `serde(skip)`: the codec writes those as
/// other commands. A new variant needs no such form, but must wait for its cluster version.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self")]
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
    /// Makes a queue durable. In a cluster, that takes effect once the queue has moved to a durable
    /// group. It needs cluster version 10.
    MakeQueueDurable {
        /// The queue.
        queue: QueueId,
        /// The durable base group that gets the queue if it is to be on every node.
        group: GroupId,
    },
    /// Makes an exchange durable. It needs cluster version 10.
    MakeExchangeDurable {
        /// The vhost.
        vhost: Name,
        /// The exchange.
        name: Name,
    },
    /// Creates a super stream's exchange with all its bindings. It needs cluster version 8.
    DeclareSuperStream(DeclareSuperStream),
    /// Deletes the exclusive queues of a closed connection.
    CloseConnection(CloseConnection),
    /// Creates a vhost, or changes its description and tags.
    PutVhost(PutVhost),
    /// Deletes a vhost and its contents.
    DeleteVhost(DeleteVhost),
    /// Replaces the limits of a vhost.
    SetVhostLimits(SetVhostLimits),
    /// Switches a vhost's view of calls. It needs cluster version 8.
    SetCallView {
        /// The vhost.
        vhost: Name,
        /// The new state.
        is_on: bool,
    },
    /// Creates a user, or replaces its password and tags.
    PutUser(PutUser),
    /// Gives a user a new password, and keeps its current one as the old password. It needs cluster
    /// version 10.
    AddPassword(AddPassword),
    /// Sets or ends a user's old password. It needs cluster version 10.
    SetOldPassword(SetOldPassword),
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
    /// Changes nothing, and is refused unless an object has the expected value. That also refuses
    /// the rest of its chain. It needs cluster version 10.
    Expect(Expectation),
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
    /// Changes nothing. Its proposer learns that all earlier commands are applied.
    #[serde(skip)]
    NoOp,
    /// Raises the cluster version. A command that arrives late never lowers it.
    #[serde(skip)]
    SetClusterVersion(u16),
    /// Records the version of a standalone node, from version 10 on.
    #[serde(skip)]
    SetStandaloneVersion(u16),
    /// Changes the group table.
    #[serde(skip)]
    ChangePlacement(PlacementChange),
    /// Requests, starts or ends the move of queues to another group.
    ChangeMoves(MoveChange),
    /// Pauses a queue's deliveries.
    #[serde(skip)]
    PauseQueue(QueueId),
    /// Resumes a queue's deliveries.
    #[serde(skip)]
    ResumeQueue(QueueId),
    /// Changes a stored session, or a vhost's retained messages and wills.
    #[serde(skip)]
    ChangeSession(ChangeSession),
    /// Stores a shovel's position in a stream, in the form that the shovel crate defines.
    #[serde(skip)]
    SetShovelPosition(ShovelId, Value),
    /// Deletes a shovel's position.
    #[serde(skip)]
    ClearShovelPosition(ShovelId),
    /// Keeps a shovel, or the links to a federation upstream, from running.
    PauseLink(LinkId),
    /// Ends the pause of a link.
    ResumeLink(LinkId),
    /// Stores or deletes the progress of a long operation.
    ChangeTask(ChangeTask),
    /// Stores the cluster's default name, so that it outlasts the first node.
    #[serde(skip)]
    KeepClusterName(String),
    /// Stores the hash of the definitions that a node has imported at its start.
    #[serde(skip)]
    SetImportedHash(String),
    /// Names the unfinished restore, in the form that the backup crate defines.
    #[serde(skip)]
    SetRestoreMarker(Value),
    /// Records that the restore is complete.
    #[serde(skip)]
    ClearRestoreMarker,
}

/// See [`Command::ChangeSession`].
#[derive(Debug, Clone, PartialEq)]
pub struct ChangeSession {
    /// The vhost.
    pub vhost: Name,
    /// The session's client id. It may be empty if the change concerns no session.
    pub client_id: Name,
    /// The queue time of the change.
    pub now_ms: u64,
    /// The change.
    pub change: SessionChange,
}

impl Command {
    /// The command that makes `change` at the queue time `now_ms`.
    pub fn change_session(
        vhost: &Name,
        client_id: &Name,
        now_ms: u64,
        change: SessionChange,
    ) -> Command {
        Command::ChangeSession(ChangeSession {
            vhost: vhost.clone(),
            client_id: client_id.clone(),
            now_ms,
            change,
        })
    }

    /// The command that pauses or resumes a queue's deliveries.
    pub fn set_paused(queue: QueueId, is_paused: bool) -> Command {
        if is_paused {
            Command::PauseQueue(queue)
        } else {
            Command::ResumeQueue(queue)
        }
    }

    /// Whether a node checks the membership, the nodes' states and the placement after this command.
    pub fn is_about_nodes(&self) -> bool {
        self.is_placement_change()
            || matches!(
                self,
                Command::NoOp
                    | Command::NodeUp(_)
                    | Command::NodeDown(_)
                    | Command::AdmitNode(_)
                    | Command::NodeJoined(_)
                    | Command::ForgetNode(_)
                    | Command::KeepNode(_)
                    | Command::NodeRemoved(_)
                    | Command::SetMaintenance(_)
                    | Command::FormGroup(_)
                    | Command::MakeQueueDurable { .. }
                    | Command::ChangeMoves(
                        MoveChange::Start { .. }
                            | MoveChange::Direct { .. }
                            | MoveChange::Widen(_)
                            | MoveChange::Choose(..)
                    )
            )
    }
}

impl From<PlacementChange> for Command {
    fn from(change: PlacementChange) -> Command {
        Command::ChangePlacement(change)
    }
}
