//! Members that lack much of a group's log: a majority that needs one of them waits until it has that.
//!
//! Only the group's leader knows. It tells all, so that no node is stopped in whose place such a member would have to vote.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use leveret_cluster::GroupId;
use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::types::{MemberId, node_of};
use parking_lot::Mutex;

use super::Mirror;
use crate::cluster::rpc::frames::kind;

/// What a leader said counts for so long.
const SAID: Duration = Duration::from_secs(1);

type Member = (GroupId, MemberId);

/// What leaders said, and when.
#[derive(Default)]
pub(crate) struct Behind(Mutex<BTreeMap<Member, Instant>>);

impl Behind {
    /// A group's leader said it of a member.
    pub(crate) fn heard(&self, member: Member) {
        let mut said = self.0.lock();
        said.retain(|_, at| at.elapsed() < SAID);
        said.insert(member, Instant::now());
    }

    fn has(&self, member: Member) -> bool {
        let said = self.0.lock();
        said.get(&member).is_some_and(|at| at.elapsed() < SAID)
    }
}

impl Mirror {
    /// Whether a member lacks much of a group's log, as its leader says.
    pub(crate) fn is_behind(&self, group: GroupId, member: MemberId) -> bool {
        self.behind.has((group, member))
    }

    /// Tells all who is there, and lacks much of what this node leads. `before`: who did at the last look.
    pub(crate) fn tell_behind(&self, before: &mut BTreeSet<Member>) {
        let up = self.up_nodes();
        let mut now = BTreeSet::new();
        for raft in self.rafts() {
            if !matches!(raft.role(), Role::Leading { .. }) {
                continue;
            }
            let lacks = |member: &MemberId| {
                let is_there = *member != raft.member() && up.contains(&node_of(*member));
                is_there && !raft.is_near(*member)
            };
            let membership = raft.membership();
            let behind = membership.voter_ids().filter(lacks);
            now.extend(behind.map(|member| (raft.group(), member)));
        }
        // Whoever has just been elected does not know yet what the others have.
        for (group, member) in now.intersection(before) {
            self.behind.heard((*group, *member));
            self.broadcast(kind::IS_BEHIND, *group, &member.to_le_bytes());
        }
        *before = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_said_of_a_member_is_forgotten() {
        let behind = Behind::default();
        behind.heard((256, 1));
        assert!(behind.has((256, 1)) && !behind.has((257, 1)));
        let long_ago = Instant::now().checked_sub(SAID).expect("a clock");
        behind.0.lock().insert((256, 1), long_ago);
        assert!(!behind.has((256, 1)));
        behind.heard((256, 2));
        assert_eq!(behind.0.lock().len(), 1);
    }
}
