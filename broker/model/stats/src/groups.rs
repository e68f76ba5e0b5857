//! Whether each Raft group of a cluster has its majority.

use std::fmt;

use leveret_bytes::GroupId;
use serde::Serialize;

/// A Raft group as the answering node sees it, whether it has a replica of the group or not.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct GroupCondition {
    /// The group's id; 0 is the metadata group.
    pub group: GroupId,
    /// The replicas that a placed group's queues ask for. `None` for any other group.
    pub replicas_asked: Option<u8>,
    /// The number of its queues.
    pub queues: u64,
    /// The leader, if one is reachable and can commit.
    pub leader: Option<String>,
    /// The nodes that vote.
    pub voters: Vec<String>,
    /// The voters that the answering node cannot reach.
    pub unreachable: Vec<String>,
    /// The nodes whose replicas are being added.
    pub adding: Vec<String>,
    /// The nodes whose replicas are being removed.
    pub removing: Vec<String>,
    /// The reachable voters are a majority. Otherwise the group's queues wait.
    pub has_majority: bool,
    /// The majority needs a node that has a resource alarm, so the group's publishers are blocked.
    pub publishers_blocked: bool,
    /// A zone whose loss would cost a placed group of several replicas its majority.
    pub critical_zone: Option<String>,
}

impl fmt::Display for GroupCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Group: {}, queues: {}, voters: {}, unreachable: {}",
            self.group,
            self.queues,
            self.voters.len(),
            self.unreachable.join(", ")
        )
    }
}
