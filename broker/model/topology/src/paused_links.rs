//! Shovels and federation upstreams that are defined but must not run.
//!
//! A pause is stored as a hidden global parameter, and ends when its link is deleted. Needs cluster
//! version 8.

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::command::{ClearGlobalParameter, Command, SetGlobalParameter};
use crate::model::Name;
use crate::state::Topology;

/// The prefix of a pause's parameter. `["VHOST","COMPONENT","NAME"]` follows.
pub(crate) const PAUSED_LINK: &str = "internal_paused_link ";

/// The reason that the status of a paused link shows.
pub const LINK_IS_PAUSED: &str =
    "paused by `leveret restore --paused`; start it with `leveret ctl resume_links`";

/// Names the runtime parameter of a shovel or a federation upstream.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LinkId {
    /// The vhost.
    pub vhost: Name,
    /// `shovel` or `federation-upstream`.
    pub component: Name,
    /// The parameter's name.
    pub name: Name,
}

impl LinkId {
    /// The id of the parameter `name`.
    pub fn new(vhost: &str, component: &str, name: &str) -> LinkId {
        LinkId {
            vhost: vhost.into(),
            component: component.into(),
            name: name.into(),
        }
    }

    /// The link that a command defines.
    pub fn defined_by(command: &Command) -> Option<LinkId> {
        let Command::SetParameter(set) = command else {
            return None;
        };
        matches!(set.component.as_str(), "shovel" | "federation-upstream")
            .then(|| LinkId::new(&set.vhost, &set.component, &set.name))
    }

    /// Whether the link must not run.
    pub fn is_paused(&self, topology: &Topology) -> bool {
        topology.global_parameters.contains_key(&self.parameter())
    }

    fn parameter(&self) -> Name {
        format!(
            "{PAUSED_LINK}{}",
            json!([self.vhost, self.component, self.name])
        )
        .into()
    }

    fn read(parameter: &str) -> Option<LinkId> {
        serde_json::from_str(parameter.strip_prefix(PAUSED_LINK)?).ok()
    }

    /// The change of a parameter that stores the link's pause.
    pub(crate) fn pause(&self) -> Command {
        Command::SetGlobalParameter(SetGlobalParameter {
            name: self.parameter(),
            value: true.into(),
        })
    }

    /// The change of a parameter that ends the link's pause.
    pub(crate) fn resume(&self) -> Command {
        Command::ClearGlobalParameter(ClearGlobalParameter {
            name: self.parameter(),
        })
    }
}

impl Topology {
    /// The paused links of all vhosts.
    pub fn paused_links(&self) -> impl Iterator<Item = LinkId> {
        self.global_parameters
            .keys()
            .filter_map(|name| LinkId::read(name))
    }
}

/// Ends the pauses of the links that an applied command has deleted.
pub(crate) fn forget_deleted(topology: &mut Topology, command: &Command) {
    let parameters = &mut topology.global_parameters;
    match command {
        Command::ClearParameter(clear) => {
            parameters
                .remove(&LinkId::new(&clear.vhost, &clear.component, &clear.name).parameter());
        }
        Command::DeleteVhost(delete) => {
            parameters
                .retain(|name, _| LinkId::read(name).is_none_or(|link| link.vhost != delete.name));
        }
        _ => {}
    }
}
