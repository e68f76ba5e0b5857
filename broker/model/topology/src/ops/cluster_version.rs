//! The cluster version: the newest version whose features all nodes may use.
//!
//! It is stored as a global parameter that operators neither see nor set. Release 0.1.0 skips
//! commands that it does not know, but stores any parameter. So its metadata stays equal to the
//! others' even if it applies the command.

use leveret_bytes::internal::HasClusterVersion;
use serde_json::Value;

use crate::command::{Command, SetGlobalParameter};
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::state::Topology;

/// The name of the global parameter.
pub(super) const PARAMETER: &str = "internal_cluster_version";

fn parse(value: &Value) -> Option<u16> {
    value.as_u64()?.try_into().ok()
}

impl Command {
    /// The command that raises the cluster version.
    pub fn set_cluster_version(version: u16) -> Command {
        Command::SetGlobalParameter(SetGlobalParameter {
            name: PARAMETER.into(),
            value: version.into(),
        })
    }

    /// The version that this command sets, if it is [`Command::set_cluster_version`].
    pub fn cluster_version(&self) -> Option<u16> {
        match self {
            Command::SetGlobalParameter(set) if set.name == PARAMETER => parse(&set.value),
            _ => None,
        }
    }

    /// Checks that an operator's command leaves the cluster version and the group table alone.
    ///
    /// # Errors
    /// Refuses with 406 if the command sets or clears a parameter that is reserved for them.
    pub fn check_keeps_cluster_version(&self) -> Result<(), Refusal> {
        let name = match self {
            Command::SetGlobalParameter(set) => &set.name,
            Command::ClearGlobalParameter(clear) => &clear.name,
            Command::SetParameter(set) if self.is_session_change() => {
                let text = format!("the component {} is reserved", set.component);
                return Err(Refusal::precondition(text));
            }
            _ => return Ok(()),
        };
        if *name == crate::placement::PARAMETER || *name == super::pause::PARAMETER {
            let text = format!("the global parameter {name} is reserved");
            return Err(Refusal::precondition(text));
        }
        match *name == PARAMETER {
            true => Err(Refusal::precondition(format!(
                "the global parameter {PARAMETER} is reserved. Use `leveret ctl finalize_upgrade`"
            ))),
            false => Ok(()),
        }
    }
}

impl HasClusterVersion for Topology {
    #[inline]
    fn cluster_version(&self) -> u16 {
        Topology::cluster_version(self)
    }
}

impl Topology {
    /// The committed cluster version. It is 1 until a command raises it, and on a standalone node.
    pub fn cluster_version(&self) -> u16 {
        let stored = self.global_parameters.get(PARAMETER);
        stored.and_then(parse).unwrap_or(1)
    }

    /// Applies [`Command::set_cluster_version`]. A command that arrives late never lowers the
    /// version.
    pub(super) fn apply_set_cluster_version(
        &mut self,
        set: &SetGlobalParameter,
    ) -> Result<Outcome, Refusal> {
        let current = self.cluster_version();
        match current > 1 && parse(&set.value) <= Some(current) {
            true => Ok(Outcome::default()),
            false => self.apply_set_global_parameter(set),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::ClearGlobalParameter;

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
