//! Bootstrap: empty nodes form a cluster, at most once. See `docs/internals/bootstrap.md`.
//!
//! In each round a node asks all initial members for their state, and [`decide`]s from the replies
//! and its own identity. No other state outlives a round, so a crash at any point only starts a new
//! round. These rules make it safe:
//!
//! - Only the first initial member by name creates a uuid. It must be a candidate, and all others
//!   must have replied in one round as candidates with the same list. It persists the uuid before
//!   revealing it, and never creates another on that disk.
//! - Only a candidate adopts a plan, only from the first initial member, and only if the plan has
//!   its disk id. A late plan thus cannot affect a replaced disk.
//! - The first initial member initialises the metadata group only after all others have replied in
//!   one round that they persisted its uuid, and never if the group has a log.
//! - A node with a member's name but a different disk id is rejected.
//!
//! - [`message`]: the encoding of requests and replies.
//! - [`driver`]: runs the rounds over [`crate::peers`] and answers requests.
//! - [`outdated`]: finds the nodes of releases beside which this build must not start.
//! - [`standalone`]: standalone nodes, including members that lost their disk.

use std::collections::BTreeMap;
use std::fmt;

use sha2::{Digest, Sha256};

use leveret_bytes::NodeId;

use crate::QUEUE_GROUPS_DEFAULT;
use crate::identity::{Identity, Phase};
use crate::name::NodeName;
use crate::wire::hello::ClusterId;

pub mod driver;
pub mod message;
pub mod outdated;
pub mod standalone;

/// Maximum initial members, and maximum members in a reply.
pub const MEMBERS_MAX: usize = 255;

/// The configured initial members and the settings of the new cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMembers {
    /// Sorted and deduplicated.
    names: Vec<NodeName>,
    /// The cluster's [`Identity::queue_groups`], if this node creates it.
    queue_groups: u8,
}

impl InitialMembers {
    /// Creates the list, ignoring order and duplicates.
    pub fn new(names: impl IntoIterator<Item = NodeName>) -> InitialMembers {
        let mut names: Vec<NodeName> = names.into_iter().collect();
        names.sort();
        names.dedup();
        InitialMembers {
            names,
            queue_groups: QUEUE_GROUPS_DEFAULT,
        }
    }

    /// Sets the queue groups per durability class, at least one. The first member's value applies.
    pub fn with_queue_groups(self, queue_groups: u8) -> InitialMembers {
        InitialMembers {
            queue_groups,
            ..self
        }
    }

    /// The names, sorted.
    pub fn names(&self) -> &[NodeName] {
        &self.names
    }

    /// The member that creates the cluster.
    pub fn first(&self) -> Option<&NodeName> {
        self.names.first()
    }

    /// The digest by which nodes compare their lists.
    pub fn hash(&self) -> [u8; 32] {
        let mut hash = Sha256::new();
        for name in &self.names {
            hash.update(name.as_str());
            hash.update(b"\n");
        }
        hash.finalize().into()
    }
}

/// A current or planned member.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Member {
    /// The node id.
    pub node: NodeId,
    /// Its name.
    pub name: NodeName,
    /// The node's disk id.
    pub disk_id: u64,
}

/// The bootstrap state that a node reports.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Answer {
    /// The node belongs to no cluster.
    Candidate {
        /// The node's disk id.
        disk_id: u64,
        /// [`InitialMembers::hash`] of its list.
        list: [u8; 32],
    },
    /// The node has an id in a cluster that is bootstrapping.
    Planned {
        /// The node's disk id.
        disk_id: u64,
        /// The cluster.
        cluster: ClusterId,
    },
    /// It is a member.
    Member {
        /// The cluster.
        cluster: ClusterId,
        /// All members, as it knows them.
        members: Vec<Member>,
    },
}

impl Answer {
    /// The state of the node with `identity`. `members` comes from its metadata, if it is a member.
    pub fn of(identity: &Identity, initial: &InitialMembers, members: &[Member]) -> Answer {
        match identity.phase {
            Phase::Candidate => Answer::Candidate {
                disk_id: identity.disk_id,
                list: initial.hash(),
            },
            Phase::Planned => Answer::Planned {
                disk_id: identity.disk_id,
                cluster: identity.cluster,
            },
            Phase::Member => Answer::Member {
                cluster: identity.cluster,
                members: members.to_vec(),
            },
        }
    }

    /// The cluster in which the node has an id.
    fn cluster(&self) -> Option<ClusterId> {
        match self {
            Answer::Candidate { .. } => None,
            Answer::Planned { cluster, .. } | Answer::Member { cluster, .. } => Some(*cluster),
        }
    }
}

/// The cluster that the first initial member proposes to the others.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Plan {
    /// Its uuid.
    pub cluster: ClusterId,
    /// See [`Identity::queue_groups`].
    pub queue_groups: u8,
    /// The [`InitialMembers::hash`] of the proposer's list.
    pub list: [u8; 32],
    /// All initial members, sorted by name and numbered from 1.
    pub members: Vec<Member>,
}

/// A node's next step in the bootstrap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Persist this identity, then start another round.
    Write(Identity),
    /// Send the plan, then start another round.
    Propose {
        /// The plan.
        plan: Plan,
        /// The recipients.
        to: Vec<NodeName>,
    },
    /// All initial members have persisted the plan. Initialise the metadata group with them as
    /// voters.
    Initialise(Vec<Member>),
    /// Join an existing cluster.
    Join {
        /// The member to ask.
        via: NodeName,
    },
    /// Take part under this identity, and wait for the cluster's leader.
    TakePart,
    /// Wait for the given reason, then start another round.
    Wait(Waiting),
}

/// Why a node is not in a cluster yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Waiting {
    /// These initial members do not reply.
    Unreachable(Vec<NodeName>),
    /// These initial members have a different node list.
    OtherList(Vec<NodeName>),
    /// The named node is creating the cluster.
    Founder(NodeName),
    /// This node, named here, is not an initial member, and the cluster does not exist yet.
    NoCluster(NodeName),
    /// These nodes accepted a plan that this node lost when its disk was replaced.
    LostFounder(Vec<NodeName>),
    /// These initial members belong to another cluster.
    OtherCluster(Vec<NodeName>),
    /// The node's name is a member's, with another disk.
    Replaced(NodeName),
    /// A member refused to admit this node, for the given reason.
    Refused(NodeName, String),
    /// This node could join through the named member, but is stopped.
    Stopped(NodeName),
}

impl Waiting {
    /// Whether the wait ends without operator action once the other nodes are running.
    pub fn ends_by_itself(&self) -> bool {
        matches!(self, Waiting::Unreachable(_) | Waiting::Founder(_))
            || matches!(self, Waiting::Refused(_, reason) if reason == MEMBER_STARTING)
    }
}

/// The refusal of a member that cannot admit a node yet. The previous release sends this text too.
pub const MEMBER_STARTING: &str = "the member is still starting";

impl fmt::Display for Waiting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |names: &[NodeName]| {
            let names: Vec<&str> = names.iter().map(NodeName::as_str).collect();
            names.join(", ")
        };
        match self {
            Waiting::Unreachable(names) => {
                write!(
                    f,
                    "no answer from {}: the cluster forms when all listed nodes are up. Start them, and check the inter-node port and the cookie",
                    list(names)
                )
            }
            Waiting::OtherList(names) => write!(
                f,
                "another list of cluster_formation.classic_config.nodes, or none, on {}. Give all nodes the same list and restart them",
                list(names)
            ),
            Waiting::Founder(name) => write!(f, "{name} is creating the cluster"),
            // If the list has this node under another name, bootstrap never completes.
            Waiting::NoCluster(name) => write!(
                f,
                "this node is called {name}, which is not in the list of nodes, and none of those is a \
                 member of a cluster yet"
            ),
            Waiting::LostFounder(names) => write!(
                f,
                "this node lost its disk while it was creating the cluster: \
                 empty the data directories of {}",
                list(names)
            ),
            Waiting::OtherCluster(names) => write!(
                f,
                "{} belong to another cluster. Correct the list, or reset those nodes",
                list(names)
            ),
            Waiting::Replaced(name) => write!(
                f,
                "{name} is a member already, with another disk. Run `leveret ctl \
                 forget_cluster_node {name}` on a member first"
            ),
            Waiting::Stopped(via) => write!(
                f,
                "this node is stopped, and joins the cluster of {via} only after start_app or \
                 join_cluster"
            ),
            Waiting::Refused(via, reason) => {
                write!(f, "{via} refuses to admit this node: {reason}")
            }
        }
    }
}

/// Decides a node's next step from one round of replies by the other initial members.
///
/// `initialised` says whether its metadata group has a log. `fresh` is a random uuid for a new
/// cluster.
pub fn decide(
    identity: &Identity,
    initialised: bool,
    initial: &InitialMembers,
    answers: &BTreeMap<NodeName, Answer>,
    fresh: ClusterId,
) -> Step {
    let others = initial
        .names()
        .iter()
        .filter(|name| **name != identity.name);
    let others: Vec<&NodeName> = others.collect();
    match identity.phase {
        Phase::Member => Step::TakePart,
        Phase::Planned if initialised || initial.first() != Some(&identity.name) => Step::TakePart,
        Phase::Planned => go_on(identity, initial, &others, answers),
        Phase::Candidate => begin(identity, initial, &others, answers, fresh),
    }
}

/// The nodes whose reply matches the predicate.
fn those(
    others: &[&NodeName],
    answers: &BTreeMap<NodeName, Answer>,
    are: impl Fn(Option<&Answer>) -> bool,
) -> Vec<NodeName> {
    let names = others.iter().filter(|name| are(answers.get(**name)));
    names.map(|name| (*name).clone()).collect()
}

/// The next step of a candidate.
fn begin(
    identity: &Identity,
    initial: &InitialMembers,
    others: &[&NodeName],
    answers: &BTreeMap<NodeName, Answer>,
    fresh: ClusterId,
) -> Step {
    let list = initial.hash();
    let mut found: Option<(&NodeName, &ClusterId)> = None;
    for (via, answer) in answers {
        let Answer::Member { cluster, members } = answer else {
            continue;
        };
        if found.is_some_and(|(_, other)| other != cluster) {
            let members = those(others, answers, |a| {
                matches!(a, Some(Answer::Member { .. }))
            });
            return Step::Wait(Waiting::OtherCluster(members));
        }
        let mine = members.iter().find(|member| member.name == identity.name);
        if mine.is_some_and(|member| member.disk_id != identity.disk_id) {
            return Step::Wait(Waiting::Replaced(identity.name.clone()));
        }
        found = Some((via, cluster));
    }
    if let Some((via, _)) = found {
        return Step::Join { via: via.clone() };
    }
    if !initial.names().contains(&identity.name) {
        return Step::Wait(Waiting::NoCluster(identity.name.clone()));
    }
    let with_data = those(
        others,
        answers,
        |a| matches!(a, Some(Answer::Candidate { list, .. }) if *list == standalone::WITH_DATA),
    );
    if let Some(founder) = with_data.into_iter().next() {
        return Step::Wait(Waiting::Founder(founder));
    }
    let planned = those(others, answers, |a| {
        matches!(a, Some(Answer::Planned { .. }))
    });
    let first = initial.first() == Some(&identity.name);
    match (planned.is_empty(), first, initial.first()) {
        (false, true, _) => return Step::Wait(Waiting::LostFounder(planned)),
        (false, false, Some(founder)) => return Step::Wait(Waiting::Founder(founder.clone())),
        _ => {}
    }
    let absent = those(others, answers, |answer| answer.is_none());
    if !absent.is_empty() {
        return Step::Wait(Waiting::Unreachable(absent));
    }
    let strange = those(
        others,
        answers,
        |answer| !matches!(answer, Some(Answer::Candidate { list: theirs, .. }) if *theirs == list),
    );
    if !strange.is_empty() {
        return Step::Wait(Waiting::OtherList(strange));
    }
    match initial.first() {
        Some(founder) if !first => Step::Wait(Waiting::Founder(founder.clone())),
        _ => Step::Write(Identity {
            phase: Phase::Planned,
            cluster: fresh,
            queue_groups: initial.queue_groups,
            node: NodeId(1),
            ..identity.clone()
        }),
    }
}

/// The next step of the first initial member, once it has persisted the uuid.
fn go_on(
    identity: &Identity,
    initial: &InitialMembers,
    others: &[&NodeName],
    answers: &BTreeMap<NodeName, Answer>,
) -> Step {
    let (mine, list) = (identity.cluster, initial.hash());
    let member_here = |answer: Option<&Answer>| matches!(answer, Some(Answer::Member { cluster, .. }) if *cluster == mine);
    if !those(others, answers, member_here).is_empty() {
        // It was initialised, and this node has lost its log.
        return Step::TakePart;
    }
    let elsewhere = those(others, answers, |answer| match answer {
        Some(Answer::Member { cluster, .. } | Answer::Planned { cluster, .. }) => *cluster != mine,
        _ => false,
    });
    if !elsewhere.is_empty() {
        return Step::Wait(Waiting::OtherCluster(elsewhere));
    }
    let strange = those(others, answers, |answer| match answer {
        Some(Answer::Candidate { list: theirs, .. }) => *theirs != list,
        _ => false,
    });
    if !strange.is_empty() {
        return Step::Wait(Waiting::OtherList(strange));
    }
    let absent = those(others, answers, |answer| answer.is_none());
    if !absent.is_empty() {
        return Step::Wait(Waiting::Unreachable(absent));
    }
    let mut members = Vec::with_capacity(initial.names().len());
    for (at, name) in initial.names().iter().enumerate() {
        let disk_id = match answers.get(name) {
            Some(Answer::Candidate { disk_id, .. } | Answer::Planned { disk_id, .. }) => *disk_id,
            _ => identity.disk_id,
        };
        members.push(Member {
            node: NodeId(1 + at as u64),
            name: name.clone(),
            disk_id,
        });
    }
    let to = those(others, answers, |a| {
        matches!(a, Some(Answer::Candidate { .. }))
    });
    if to.is_empty() {
        return Step::Initialise(members);
    }
    let plan = Plan {
        cluster: mine,
        queue_groups: identity.queue_groups,
        list,
        members,
    };
    Step::Propose { plan, to }
}

/// Validates a plan sent by `from`. Returns the identity to persist before accepting, or `None` if
/// the plan was already accepted.
///
/// # Errors
/// The reason for rejecting the plan.
pub fn take_plan(
    identity: &Identity,
    initial: &InitialMembers,
    from: &NodeName,
    plan: &Plan,
) -> Result<Option<Identity>, String> {
    let own = plan
        .members
        .iter()
        .find(|member| member.name == identity.name);
    let Some(own) = own else {
        return Err(format!("{} is not in the plan", identity.name));
    };
    if own.disk_id != identity.disk_id {
        return Err(format!("the plan is for another disk of {}", identity.name));
    }
    if initial.first() != Some(from) || plan.list != initial.hash() {
        return Err(format!(
            "{from} has another list of nodes, or is not the first in it"
        ));
    }
    match identity.phase {
        Phase::Candidate => Ok(Some(Identity {
            phase: Phase::Planned,
            cluster: plan.cluster,
            queue_groups: plan.queue_groups,
            node: own.node,
            ..identity.clone()
        })),
        _ if identity.cluster == plan.cluster && identity.node == own.node => Ok(None),
        _ => Err(format!(
            "{} already belongs to another cluster",
            identity.name
        )),
    }
}
