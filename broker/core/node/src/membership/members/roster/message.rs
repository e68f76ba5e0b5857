//! A roster's bytes, and what it proves about its receiver.
//!
//! ```text
//! term u64 | index u64 | receiver's boot number u64 | can restore u8 | applied members |
//! a join response                                                             little-endian
//! ```

use bytes::BufMut;
use leveret_cluster::bootstrap::Member;
use leveret_cluster::bootstrap::message::{Joined, decode_joined, encode_joined};
use leveret_cluster::ids::Boot;
use leveret_cluster::raft::codec::Reader;
use leveret_cluster::raft::types::{LogId, Term, log_id};
use leveret_cluster::repair::AppliedMembers;
use leveret_cluster::repair::table::{self, Action, Finding, decide};

use crate::membership::members::MembershipError;

const WHAT: &str = "roster";
/// Stands for a boot number that the sender does not know. It is later than all others.
pub(super) const UNKNOWN_BOOT: Boot = Boot(u64::MAX);

/// The members of a cluster as one of them knows them, addressed to one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Roster {
    /// The last membership in the sender's log of the metadata group.
    pub(super) membership: LogId,
    /// The receiver's last boot number in the sender's metadata. It is [`UNKNOWN_BOOT`] unless the
    /// sender has applied `membership`.
    pub(super) boot: Boot,
    /// The sender votes in all durable base groups, and the receiver cannot commit metadata alone.
    pub(super) can_restore: bool,
    /// The latest members that the sender has applied, possibly before its restart.
    pub(crate) applied: AppliedMembers,
    /// The cluster and its members. The node id is the sender's.
    pub(crate) cluster: Joined,
}

/// The state of the metadata group on the member that receives a roster.
#[derive(Clone, Copy)]
pub(super) struct Receiver {
    /// The last membership in its log.
    pub(super) membership: LogId,
    /// The last entry in its log.
    pub(super) last: Option<LogId>,
    /// Its own boot number in the metadata that it has applied.
    pub(super) boot: Boot,
    /// The sender's applied members or log contradict what it has applied or, as a copy, logged.
    pub(super) has_forked: bool,
    pub(super) is_only_voter: bool,
    /// It reaches a majority of the voters that it knows.
    pub(super) has_majority: bool,
}

impl Roster {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u64_le(self.membership.leader_id.term.0);
        out.put_u64_le(self.membership.index);
        out.put_u64_le(self.boot.0);
        out.put_u8(self.can_restore.into());
        self.applied.put(&mut out);
        out.extend(encode_joined(&self.cluster));
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Roster, MembershipError> {
        let mut reader = Reader::new(bytes);
        let short = |_| MembershipError::ShortRoster;
        Ok(Roster {
            membership: log_id(
                Term(reader.u64(WHAT).map_err(short)?),
                reader.u64(WHAT).map_err(short)?,
            ),
            boot: Boot(reader.u64(WHAT).map_err(short)?),
            can_restore: reader.u8(WHAT).map_err(short)? != 0,
            applied: AppliedMembers::take(&mut reader).map_err(short)?,
            cluster: decode_joined(reader.rest())?,
        })
    }

    /// The member with this name. A sender that lags may also list an earlier node of that name.
    pub(crate) fn member(&self, name: &str) -> Option<&Member> {
        let members = self.cluster.members.iter();
        members
            .filter(|m| m.name.as_str() == name)
            .max_by_key(|m| m.node)
    }

    /// Whether a log that ends at `last` outranks a membership that the sender has applied.
    pub(super) fn is_outranked_by(&self, last: Option<LogId>) -> bool {
        self.boot != UNKNOWN_BOOT && last >= Some(self.membership)
    }

    pub(super) fn judge(&self, own: Receiver) -> Action {
        let membership = self.membership;
        decide(Finding::Roster(table::Roster {
            is_later: membership > own.membership && membership.index > own.membership.index,
            // If the receiver merely lagged, the sender would have applied its boot number too.
            has_forked: own.is_only_voter || own.has_forked || own.boot > self.boot,
            // Such a receiver must not meet the new members, whose logs it could replace.
            may_have_forked: own.last >= Some(membership)
                || own.has_majority && self.boot == UNKNOWN_BOOT,
            can_restore: self.can_restore,
        }))
    }
}

#[cfg(test)]
mod tests {
    use leveret_bytes::NodeId;
    use leveret_cluster::name::NodeName;
    use leveret_cluster::raft::types::Term;

    use super::*;

    fn roster() -> Roster {
        let name = NodeName::parse("b@host").expect("a name");
        Roster {
            membership: log_id(Term(3), 20),
            boot: Boot(100),
            can_restore: true,
            applied: AppliedMembers {
                membership: 20,
                boots: [(NodeId(1), 100)].into(),
            },
            cluster: Joined {
                cluster: [7; 16],
                queue_groups: 1,
                node: NodeId(2),
                members: vec![Member {
                    node: NodeId(2),
                    name,
                    disk_id: 9,
                }],
                places: vec![("host".into(), 25672)],
            },
        }
    }

    #[test]
    fn roster_is_decoded_only_if_it_is_whole() {
        let bytes = roster().encode();
        assert_eq!(Roster::decode(&bytes).ok(), Some(roster()));
        assert!((0..bytes.len()).all(|len| Roster::decode(&bytes[..len]).is_err()));
    }

    #[test]
    fn only_an_applied_membership_is_outranked() {
        let mut roster = roster();
        assert!(roster.is_outranked_by(Some(log_id(Term(4), 11))));
        assert!(!roster.is_outranked_by(Some(log_id(Term(3), 19))));
        assert!(!roster.is_outranked_by(None));
        roster.boot = UNKNOWN_BOOT;
        assert!(!roster.is_outranked_by(Some(log_id(Term(4), 11))));
    }

    #[test]
    fn only_a_later_membership_is_believed() {
        let mut roster = roster();
        let lagging = Receiver {
            membership: log_id(Term(3), 10),
            last: Some(log_id(Term(3), 15)),
            boot: Boot(100),
            has_forked: false,
            is_only_voter: false,
            has_majority: true,
        };
        let lone = Receiver {
            is_only_voter: true,
            ..lagging
        };
        assert_eq!(roster.judge(lagging), Action::CatchUp);
        assert_eq!(roster.judge(lone), Action::Rejoin);
        for membership in [
            log_id(Term(3), 20),
            log_id(Term(4), 19),
            log_id(Term(2), 21),
        ] {
            assert_eq!(
                roster.judge(Receiver { membership, ..lone }),
                Action::Continue
            );
        }
        let (boot, last) = (Boot(101), Some(log_id(Term(4), 16)));
        assert_eq!(roster.judge(Receiver { boot, ..lagging }), Action::Rejoin);
        assert_eq!(roster.judge(Receiver { last, ..lagging }), Action::Wait);
        let mut restarted = lagging;
        restarted.has_forked = true;
        assert_eq!(roster.judge(restarted), Action::Rejoin);
        (roster.boot, roster.can_restore) = (UNKNOWN_BOOT, false);
        assert_eq!(roster.judge(lagging), Action::Wait);
        assert_eq!(roster.judge(lone), Action::Wait);
    }
}
