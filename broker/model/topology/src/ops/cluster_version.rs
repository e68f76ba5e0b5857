//! The cluster version: the newest version whose features all nodes may use.

use leveret_bytes::HasClusterVersion;

use crate::outcome::Outcome;
use crate::state::Topology;

impl HasClusterVersion for Topology {
    #[inline]
    fn cluster_version(&self) -> u16 {
        Topology::cluster_version(self)
    }
}

impl Topology {
    /// Whether a command has raised the cluster version. From then on it never falls.
    pub(crate) fn has_raised_version(&self) -> bool {
        const INITIAL_VERSION: u16 = 1;
        self.cluster_version() > INITIAL_VERSION
    }

    /// The version that decides on the outcome of commands, from version 10 on also on a standalone
    /// node. A replay of its journal therefore applies each command by the rules of its time.
    pub fn rules_version(&self) -> u16 {
        let standalone = self.standalone_version().filter(|_| self.nodes.is_empty());
        self.cluster_version().max(standalone.unwrap_or(0))
    }

    /// Applies the rules of a version that a command has just set.
    pub(super) fn follow_version(&mut self, outcome: &mut Outcome) {
        let version = self.rules_version();
        // A version may bring rules of access.
        outcome.access_changed = true;
        for vhost in self.vhosts.values_mut() {
            if std::mem::replace(&mut vhost.version, version) < version {
                vhost.follow_partial_policies(outcome);
                vhost.thaw_ownerless_queues(outcome);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClearGlobalParameter, Command};

    const PARAMETER: &str = "internal_cluster_version";

    #[test]
    fn cluster_version_only_rises_and_survives_a_snapshot() {
        let mut topology = Topology::new();
        assert_eq!(topology.cluster_version(), 1);
        for (index, version) in [(1, 3), (2, 2)] {
            let raise = Command::SetClusterVersion(version);
            assert_eq!(raise.cluster_version(), Some(version));
            raise.apply(&mut topology, index).unwrap();
        }
        let restored = Topology::restore(&topology.snapshot()).unwrap();
        assert_eq!(restored.cluster_version(), 3);
    }

    #[test]
    fn operators_neither_see_nor_change_the_parameter() {
        let mut topology = Topology::new();
        let raise = Command::SetClusterVersion(2);
        raise.apply(&mut topology, 1).unwrap();
        assert_eq!(topology.global_parameter(PARAMETER), None);
        assert_eq!(topology.global_parameters().count(), 0);
        let name = PARAMETER.into();
        let clear = Command::ClearGlobalParameter(ClearGlobalParameter { name });
        assert!(raise.check_not_reserved().is_err());
        assert!(clear.check_not_reserved().is_err());
    }
}
