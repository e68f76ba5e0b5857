//! Finds the running nodes beside which this build must not start.
//!
//! A release before 0.7.0 shares no version with this build. A member of 0.7.0 that is not
//! finalized would raise its data version as soon as it saw that of this node, which rules out its
//! rollback. The check uses only bootstrap connections, which change nothing on a peer.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::Answer;
use super::driver::{ROUND, round};
use crate::name::{NodeAddress, NodeName};
use crate::peers::Peers;
use crate::version::{OLDEST_SERVED, VersionRange};
use crate::wire::hello::ClusterId;

/// How long a member of 0.7.0 may take to raise its data version. A new member begins at 9.
const RAISE_TIMEOUT: Duration = Duration::from_secs(5);

/// A running node that must be upgraded, finalized or stopped first.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OutdatedPeer {
    /// The node's build is older than 0.7.0.
    #[error(
        "{0} runs a release before 0.7.0, and this release cannot run beside it. Stop all nodes, \
         install this release on each of them, and start them again"
    )]
    OldRelease(NodeName),
    /// The node runs 0.7.0 on data of an earlier version.
    #[error(
        "{0} runs release 0.7.0, and its upgrade is not finalized. Run `leveret ctl \
         finalize_upgrade` while all members run 0.7.0. Or stop all nodes, install this release on \
         each of them, and start them again"
    )]
    NotFinalized(NodeName),
}

impl OutdatedPeer {
    /// Judges a node by the range that it announces. A later build below [`OLDEST_SERVED`] is
    /// about to migrate its data, and is not outdated.
    pub fn of(name: &NodeName, versions: VersionRange) -> Option<OutdatedPeer> {
        if versions.max < OLDEST_SERVED {
            Some(OutdatedPeer::OldRelease(name.clone()))
        } else if versions.max == OLDEST_SERVED && versions.min < OLDEST_SERVED {
            Some(OutdatedPeer::NotFinalized(name.clone()))
        } else {
            None
        }
    }
}

/// The first outdated node among those that have answered. A node of 0.7.0 announces version 9
/// until it is a member, so only a member counts as not finalized.
pub(super) fn find(peers: &Peers, answers: &BTreeMap<NodeName, Answer>) -> Option<OutdatedPeer> {
    answers.iter().find_map(|(name, answer)| {
        let outdated = OutdatedPeer::of(name, peers.versions_of(name)?)?;
        let is_member = matches!(answer, Answer::Member { .. });
        (is_member || matches!(outdated, OutdatedPeer::OldRelease(_))).then_some(outdated)
    })
}

/// Asks the nodes at `addresses` for their versions. A node that does not answer does not count.
/// If this node has a `cluster`, neither does a node outside it. Cancel safe.
///
/// # Errors
/// One of the nodes is outdated.
pub async fn check(
    peers: &Peers,
    addresses: &[NodeAddress],
    cluster: Option<ClusterId>,
) -> Result<(), OutdatedPeer> {
    let (own, deadline) = (peers.me().name, Instant::now() + RAISE_TIMEOUT);
    loop {
        let mut answers = round(peers, addresses, &own).await;
        answers.retain(|_, answer| cluster.is_none() || answer.cluster() == cluster);
        match find(peers, &answers) {
            None => return Ok(()),
            Some(OutdatedPeer::NotFinalized(_)) if Instant::now() < deadline => {
                tokio::time::sleep(ROUND).await;
            }
            Some(outdated) => return Err(outdated),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::version::NEWEST;

    #[test]
    fn only_a_finalized_previous_release_or_a_later_build_is_accepted() {
        let name = NodeName::parse("a@h").expect("a name");
        let judge = |min, max| OutdatedPeer::of(&name, VersionRange { min, max });
        for (min, max) in [(1, 1), (5, 8), (8, 9), (9, 9)] {
            let old = OutdatedPeer::OldRelease(name.clone());
            assert_eq!(judge(min, max), Some(old));
        }
        assert_eq!(judge(9, 10), Some(OutdatedPeer::NotFinalized(name.clone())));
        for (min, max) in [(10, 10), (1, NEWEST), (10, NEWEST), (NEWEST, NEWEST + 1)] {
            assert_eq!(judge(min, max), None);
        }
    }
}
