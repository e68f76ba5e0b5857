//! The cluster version: the newest version whose features all nodes may use.

use leveret_bytes::internal::HasClusterVersion;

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
            let raise = Command::set_cluster_version(version);
            assert_eq!(raise.cluster_version(), Some(version));
            topology.apply(index, &raise).unwrap();
        }
        let restored = Topology::restore(&topology.snapshot()).unwrap();
        assert_eq!(restored.cluster_version(), 3);
    }

    #[test]
    fn operators_neither_see_nor_change_the_parameter() {
        let mut topology = Topology::new();
        let raise = Command::set_cluster_version(2);
        topology.apply(1, &raise).unwrap();
        assert_eq!(topology.global_parameter(PARAMETER), None);
        assert_eq!(topology.global_parameters().count(), 0);
        let name = PARAMETER.into();
        let clear = Command::ClearGlobalParameter(ClearGlobalParameter { name });
        assert!(raise.check_keeps_cluster_version().is_err());
        assert!(clear.check_keeps_cluster_version().is_err());
    }
}
