//! `check_mirrors`: verifies that all replicas of each group are equal at the same log index.
//!
//! The coordinating node numbers a check and sends it to every node. Each node proposes the check
//! in the groups that it leads, waits until its own replicas have applied it, and returns the
//! digests that they recorded. All digests of a group thus refer to one index, however many entries
//! are in flight, and no group pauses. If the members recorded different entries (after a leader
//! change or a snapshot), the group is checked again under the next number until the timeout.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use leveret_bytes::{GroupId, NodeId};
use leveret_cluster::raft::types::{Payload, node_of};
use leveret_cluster::{METADATA_GROUP, is_placed};
use leveret_replication::digests::{CheckId, RecentDigests, ReplicaDigest};
use leveret_replication::session::Leader;
use leveret_topology::NodeState;
use litemap::LiteMap;
use parking_lot::Mutex;

use crate::Base;
use crate::replicas::failure_detector::FailureDetector;
use crate::replicas::group_majorities::Majorities;
use crate::replicas::groups::Groups;
use crate::replicas::rpc::PeerRpc;

/// Timeout of the first round. It doubles with each further round.
const FIRST_ROUND_TIMEOUT: Duration = Duration::from_secs(4);
/// Poll interval while the local replicas apply a check.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Extra time allowed for a peer's response, beyond the time that the peer itself waits.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);
/// Upper limit on how long a node waits for its replicas, whatever the request says.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// This node's check counter and its recent metadata digests.
#[derive(Debug, Default)]
pub struct CheckState {
    last: AtomicU64,
    metadata: Mutex<RecentDigests>,
}

/// The digests that a node's replicas recorded, by group.
type CheckResponse = BTreeMap<GroupId, ReplicaDigest>;

crate::queries! {
    /// Runs one check on these groups.
    pub(crate) struct CheckMirrors { id: CheckId, groups: Vec<GroupId>, within_ms: u64 }
    fn answer(&self, check: &MirrorCheck) -> Option<CheckResponse> {
        Some(check.run_check(self))
    }
}

/// The result of a check for one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicaCheck {
    /// The replica applied the check and recorded this digest.
    Seen(ReplicaDigest),
    /// The node responded, but the replica did not apply the check in time, or the node is still
    /// joining or recovering from a loss of data.
    Behind,
    /// The node did not respond or is unreachable.
    Silent,
}

/// The result of a check for one group.
#[derive(Clone, Debug)]
pub struct GroupCheck {
    /// The group's id.
    pub group: GroupId,
    /// The result for each member, by node id.
    pub members: BTreeMap<NodeId, ReplicaCheck>,
}

/// The outcome of comparing a group's replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// All replicas had the same state at the same log index.
    Equal,
    /// Two replicas had different states at the same log index.
    Different,
    /// Not all members reported the same index, and no difference was found among those that did.
    Unknown,
}

impl GroupCheck {
    fn of(
        group: GroupId,
        members: &BTreeSet<NodeId>,
        answers: &BTreeMap<NodeId, CheckResponse>,
    ) -> GroupCheck {
        let seen = |node: &NodeId| match answers.get(node).map(|answer| answer.get(&group)) {
            Some(Some(seen)) => ReplicaCheck::Seen(seen.clone()),
            Some(None) => ReplicaCheck::Behind,
            None => ReplicaCheck::Silent,
        };
        GroupCheck {
            group,
            members: members.iter().map(|node| (*node, seen(node))).collect(),
        }
    }

    fn seen(&self) -> impl Iterator<Item = &ReplicaDigest> {
        self.members.values().filter_map(|member| match member {
            ReplicaCheck::Seen(seen) => Some(seen),
            ReplicaCheck::Behind | ReplicaCheck::Silent => None,
        })
    }

    /// Compares the members' digests.
    pub fn verdict(&self) -> Verdict {
        let mut at: LiteMap<u64, &str> = LiteMap::new();
        for seen in self.seen() {
            if *at.entry(seen.index).or_insert(&seen.digest) != seen.digest {
                return Verdict::Different;
            }
        }
        if at.len() == 1 && self.seen().count() == self.members.len() {
            Verdict::Equal
        } else {
            Verdict::Unknown
        }
    }
}

/// Coordinates comparisons of replicas, and takes part in those of the peers.
pub(crate) struct MirrorCheck {
    base: Arc<Base>,
    groups: Arc<Groups>,
    rpc: Arc<PeerRpc>,
    detector: Arc<FailureDetector>,
    majorities: Arc<Majorities>,
    checks: CheckState,
}

impl MirrorCheck {
    pub(crate) fn new(
        base: Arc<Base>,
        groups: Arc<Groups>,
        rpc: Arc<PeerRpc>,
        detector: Arc<FailureDetector>,
        majorities: Arc<Majorities>,
    ) -> Arc<Self> {
        Arc::new(Self {
            base,
            groups,
            rpc,
            detector,
            majorities,
            checks: CheckState::default(),
        })
    }

    /// Records the metadata digest when the metadata group applies a check.
    pub(crate) fn record_metadata_digest(
        &self,
        id: CheckId,
        digest: impl FnOnce() -> ReplicaDigest,
    ) {
        self.checks.metadata.lock().note(id, digest);
    }

    fn recorded_digest(&self, group: GroupId, id: CheckId) -> Option<ReplicaDigest> {
        match self.groups.hosted(group) {
            Some(hosted) => hosted.group.digest_at(id),
            None if group == METADATA_GROUP => self.checks.metadata.lock().get(id).cloned(),
            None => None,
        }
    }

    /// Proposes a check to a group that this node leads, at most once per era.
    fn propose_check(&self, group: GroupId, id: CheckId, before: Option<Leader>) -> Option<Leader> {
        let leader = self
            .groups
            .own_leader(group)
            .filter(|now| Some(*now) != before)?;
        if group != METADATA_GROUP {
            return self
                .groups
                .hosted(group)?
                .group
                .propose_check(id, self.base.now_ms());
        }
        let (raft, payload) = (self.groups.metadata_raft()?, Payload::new(id.encode())?);
        raft.propose(
            leveret_cluster::raft::types::raft_term(leader.term),
            payload,
            |_| {},
        )
        .ok()?;
        Some(leader)
    }

    /// Whether some base group may not count this node's vote yet, although it has all the data.
    fn is_joining(&self) -> bool {
        let topology = self.base.topology();
        let own = topology.node(self.groups.id());
        own.is_some_and(|node| node.state == NodeState::Joining)
    }

    /// Runs a check on this node. Returns the digests of the replicas that applied it in time.
    fn run_check(&self, request: &CheckMirrors) -> CheckResponse {
        let within = Duration::from_millis(request.within_ms).min(TIMEOUT_MAX);
        let until = leveret_host::now() + within;
        let mut proposed: LiteMap<GroupId, Leader> = LiteMap::new();
        let mut answer = CheckResponse::new();
        let mut groups = request.groups.clone();
        {
            let topology = self.base.topology();
            groups
                .retain(|g| !is_placed(*g) || topology.holders_of(*g).contains(&self.groups.id()));
        }
        loop {
            for group in &groups {
                if answer.contains_key(group) {
                    continue;
                }
                if let Some(seen) = self.recorded_digest(*group, request.id) {
                    answer.insert(*group, seen);
                    continue;
                }
                let before = proposed.get(group).copied();
                if let Some(leader) = self.propose_check(*group, request.id, before) {
                    proposed.insert(*group, leader);
                }
            }
            let all = groups.iter().all(|g| answer.contains_key(g));
            // An operator takes a passed check as permission to stop the next node.
            let is_catching_up = self.majorities.is_recovering() || self.is_joining();
            if (all && !is_catching_up) || leveret_host::now() >= until {
                if is_catching_up {
                    // The first is the metadata group, unless that passed in an earlier round.
                    answer.pop_first();
                }
                return answer;
            }
            leveret_host::thread::sleep(POLL_INTERVAL);
        }
    }

    /// The nodes in a group's membership, as this node knows it.
    fn members_of(&self, group: GroupId) -> BTreeSet<NodeId> {
        let raft = match self.groups.hosted(group) {
            Some(hosted) => hosted.raft.get(),
            None => self.groups.metadata_raft().cloned(),
        };
        let logged = raft.map_or_else(BTreeSet::new, |raft| {
            let membership = raft.membership();
            membership.nodes().map(|(id, ())| node_of(*id)).collect()
        });
        if logged.is_empty() && is_placed(group) {
            self.base.topology().holders_of(group)
        } else {
            logged
        }
    }

    /// Compares the replicas of all groups, for about the given time at most. Blocks: do not call
    /// on a thread that serves connections.
    pub fn compare(&self, timeout: Duration) -> Vec<GroupCheck> {
        let until = leveret_host::now() + timeout;
        let mut open = self.majorities.group_ids();
        let mut known: BTreeMap<GroupId, GroupCheck> = BTreeMap::new();
        let mut round_timeout = FIRST_ROUND_TIMEOUT;
        loop {
            let left = until.saturating_duration_since(leveret_host::now());
            let answers = self.run_check_everywhere(&open, round_timeout.min(left));
            let up = self.detector.up_nodes();
            open.retain(|group| {
                let members = self.members_of(*group);
                let check = GroupCheck::of(*group, &members, &answers);
                // Do not wait for an unreachable node.
                let awaited = check.members.iter().any(|(node, member)| match member {
                    ReplicaCheck::Seen(_) => false,
                    ReplicaCheck::Behind => true,
                    ReplicaCheck::Silent => up.contains(node),
                });
                let indexes: BTreeSet<u64> = check.seen().map(|seen| seen.index).collect();
                let verdict = check.verdict();
                known.insert(*group, check);
                let can_commit = !self.majorities.is_waiting(*group);
                verdict == Verdict::Unknown && (awaited || indexes.len() != 1) && can_commit
            });
            if open.is_empty() || leveret_host::now() >= until {
                return known.into_values().collect();
            }
            // A node that has just given up its replica answers at once.
            leveret_host::thread::sleep(POLL_INTERVAL);
            round_timeout = TIMEOUT_MAX.min(round_timeout * 2);
        }
    }

    /// Runs the next check on all nodes, including this one.
    fn run_check_everywhere(
        &self,
        groups: &[GroupId],
        within: Duration,
    ) -> BTreeMap<NodeId, CheckResponse> {
        let number = self.checks.last.fetch_add(1, Ordering::AcqRel) + 1;
        let request = CheckMirrors {
            id: CheckId::of(self.groups.session_id(), number),
            groups: groups.to_vec(),
            within_ms: u64::try_from(within.as_millis()).unwrap_or(u64::MAX),
        };
        // A leader needs its peers to apply the check, so all nodes work at the same time.
        let asked = self.rpc.nodes().send_to_peers(&request);
        let own = (self.groups.id(), self.run_check(&request));
        let answers = asked.wait(within + RESPONSE_MARGIN);
        answers.0.into_iter().chain([own]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(members: &[(NodeId, Option<(u64, &str)>)]) -> Verdict {
        let nodes = members.iter().map(|(node, _)| *node).collect();
        let answers = members.iter().map(|(node, seen)| {
            let seen = seen.map(|(index, digest)| ReplicaDigest {
                index,
                digest: digest.to_owned(),
                took_us: node.0 * 7,
            });
            (
                *node,
                seen.map(|seen| (GroupId(256), seen)).into_iter().collect(),
            )
        });
        let mut answers: BTreeMap<NodeId, CheckResponse> = answers.collect();
        // A response from a non-member is ignored.
        answers.insert(NodeId(99), CheckResponse::new());
        GroupCheck::of(GroupId(256), &nodes, &answers).verdict()
    }

    #[test]
    fn verdict_is_equal_only_if_all_digests_match_at_one_index() {
        let (a, b) = (Some((7, "a")), Some((7, "b")));
        assert_eq!(
            check(&[(NodeId(1), a), (NodeId(2), a), (NodeId(3), a)]),
            Verdict::Equal
        );
        assert_eq!(
            check(&[(NodeId(1), a), (NodeId(2), a), (NodeId(3), b)]),
            Verdict::Different
        );
        assert_eq!(
            check(&[(NodeId(1), a), (NodeId(2), b), (NodeId(3), None)]),
            Verdict::Different
        );
        assert_eq!(
            check(&[(NodeId(1), a), (NodeId(2), a), (NodeId(3), None)]),
            Verdict::Unknown
        );
        assert_eq!(check(&[]), Verdict::Unknown);
        // Two leaders proposed the check, and one replica saw only the second entry.
        let later = Some((9, "c"));
        assert_eq!(
            check(&[(NodeId(1), a), (NodeId(2), a), (NodeId(3), later)]),
            Verdict::Unknown
        );
        let differs = [
            (NodeId(1), later),
            (NodeId(2), a),
            (NodeId(3), Some((9, "d"))),
        ];
        assert_eq!(check(&differs), Verdict::Different);
    }

    #[test]
    fn unresponsive_node_is_distinguished_from_lagging_replica() {
        let members = BTreeSet::from([1, 2].map(NodeId));
        let answers = BTreeMap::from([(NodeId(1), CheckResponse::new())]);
        let check = GroupCheck::of(GroupId(256), &members, &answers);
        assert_eq!(check.members[&NodeId(1)], ReplicaCheck::Behind);
        assert_eq!(check.members[&NodeId(2)], ReplicaCheck::Silent);
        assert_eq!(check.verdict(), Verdict::Unknown);
    }
}
