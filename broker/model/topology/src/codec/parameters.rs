//! Writes commands as reserved parameters, and reads the values that they store.
//!
//! Changes of the placement, of pauses and of sessions store no parameter. The other values are
//! kept among the global parameters, in memory as in a snapshot, and count towards their limit.

use std::borrow::Cow;

use leveret_bytes::QueueId;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::command::{ClearGlobalParameter, Command, SetGlobalParameter, SetParameter};
use crate::model::Name;
use crate::paused_links::PAUSED_LINK;
use crate::placement::PlacementChange;
use crate::refusal::Refusal;
use crate::state::Topology;
use crate::stored::SessionChange;
use crate::tasks::TASK;

/// A number. Release 0.1.0 skips an unknown command but stores any parameter, so its metadata stays
/// equal to that of the other nodes.
const CLUSTER_VERSION: &str = "internal_cluster_version";
/// A number.
const STANDALONE_VERSION: &str = "internal_standalone_version";
/// A [`PlacementChange`].
const PLACEMENT: &str = "internal_placement";
/// `[QUEUE_ID, IS_PAUSED]`.
const QUEUE_PAUSE: &str = "internal_queue_pause";
const CLUSTER_NAME: &str = "internal_default_cluster_name";
const IMPORTED_HASH: &str = "internal_imported_definitions_hash";
const RESTORE_MARKER: &str = "internal_restore";
/// The prefix of the global parameter with a shovel's position. `["VHOST","NAME"]` follows.
const SHOVEL_POSITION: &str = "internal_shovel ";
/// The component of a vhost's parameter whose name is a client id, with `[NOW_MS, CHANGE]`.
const SESSION: &str = "internal_session";

/// Whether a global parameter has a name that is reserved for the broker's own values.
pub fn is_reserved_parameter(name: &str) -> bool {
    name.starts_with("internal_")
}

/// Whether listings leave a global parameter out.
fn is_hidden(name: &str) -> bool {
    [SHOVEL_POSITION, PAUSED_LINK, TASK, STANDALONE_VERSION]
        .iter()
        .any(|prefix| name.starts_with(prefix))
}

/// Whether only a command of its own may set a global parameter.
fn has_own_command(name: &str) -> bool {
    matches!(name, RESTORE_MARKER | CLUSTER_NAME | IMPORTED_HASH) || is_hidden(name)
}

/// Identifies the shovel that a position belongs to.
#[derive(Debug, Clone, PartialEq)]
pub struct ShovelId {
    vhost: Name,
    parameter: Name,
}

impl ShovelId {
    /// The id of the shovel `name`. A static shovel has the empty `vhost`.
    pub fn new(vhost: &str, name: &str) -> ShovelId {
        let parameter = format!("{SHOVEL_POSITION}{}", json!([vhost, name]));
        ShovelId {
            vhost: vhost.into(),
            parameter: parameter.into(),
        }
    }

    /// The shovel's vhost.
    pub fn vhost(&self) -> &Name {
        &self.vhost
    }

    fn read(parameter: &Name) -> Option<ShovelId> {
        let names = parameter.strip_prefix(SHOVEL_POSITION)?;
        let [vhost, _]: [String; 2] = serde_json::from_str(names).ok()?;
        Some(ShovelId {
            vhost: vhost.into(),
            parameter: parameter.clone(),
        })
    }
}

/// The change of a parameter that stands for `command`, if it is written as one.
pub(super) fn write(command: &Command) -> Option<Command> {
    let set = |name: &str, value| {
        Command::SetGlobalParameter(SetGlobalParameter {
            name: name.into(),
            value,
        })
    };
    let clear =
        |name: &str| Command::ClearGlobalParameter(ClearGlobalParameter { name: name.into() });
    Some(match command {
        Command::SetClusterVersion(version) => set(CLUSTER_VERSION, json!(version)),
        Command::SetStandaloneVersion(version) => set(STANDALONE_VERSION, json!(version)),
        Command::ChangePlacement(change) => set(PLACEMENT, json!(change)),
        Command::PauseQueue(queue) => set(QUEUE_PAUSE, json!([queue.0, true])),
        Command::ResumeQueue(queue) => set(QUEUE_PAUSE, json!([queue.0, false])),
        Command::SetShovelPosition(shovel, position) => set(&shovel.parameter, position.clone()),
        Command::ClearShovelPosition(shovel) => clear(&shovel.parameter),
        Command::KeepClusterName(name) => set(CLUSTER_NAME, json!(name)),
        Command::SetImportedHash(hash) => set(IMPORTED_HASH, json!(hash)),
        Command::SetRestoreMarker(marker) => set(RESTORE_MARKER, marker.clone()),
        Command::ClearRestoreMarker => clear(RESTORE_MARKER),
        Command::ChangeSession(session) => Command::SetParameter(SetParameter {
            vhost: session.vhost.clone(),
            component: SESSION.into(),
            name: session.client_id.clone(),
            value: json!([session.now_ms, session.change]),
        }),
        _ => return None,
    })
}

/// The inverse of [`write()`].
pub(super) fn read(written: &Command) -> Option<Command> {
    match written {
        Command::SetParameter(set) if set.component == SESSION => read_session(set).ok(),
        Command::SetGlobalParameter(SetGlobalParameter { name, value }) => Some(match &**name {
            CLUSTER_VERSION => Command::SetClusterVersion(read_version(value)?),
            STANDALONE_VERSION => Command::SetStandaloneVersion(read_version(value)?),
            // A cluster without placement stores the value, including its unknown fields.
            PLACEMENT => read_placement(value)
                .ok()
                .filter(|change| write(change).as_ref() == Some(written))?,
            QUEUE_PAUSE => read_pause(value).ok()?,
            CLUSTER_NAME => Command::KeepClusterName(value.as_str()?.to_owned()),
            IMPORTED_HASH => Command::SetImportedHash(value.as_str()?.to_owned()),
            RESTORE_MARKER => Command::SetRestoreMarker(value.clone()),
            _ => Command::SetShovelPosition(ShovelId::read(name)?, value.clone()),
        }),
        Command::ClearGlobalParameter(clear) => match &*clear.name {
            RESTORE_MARKER => Some(Command::ClearRestoreMarker),
            _ => ShovelId::read(&clear.name).map(Command::ClearShovelPosition),
        },
        _ => None,
    }
}

fn read_version(value: &Value) -> Option<u16> {
    value.as_u64()?.try_into().ok()
}

fn read_placement(value: &Value) -> Result<Command, Refusal> {
    PlacementChange::deserialize(value)
        .map(Command::ChangePlacement)
        .map_err(|error| Refusal::precondition(format!("not a placement change: {error}")))
}

fn read_pause(value: &Value) -> Result<Command, Refusal> {
    let (queue, is_paused) = <(QueueId, bool)>::deserialize(value)
        .map_err(|_| Refusal::precondition("a pause must name a queue"))?;
    Ok(Command::set_paused(queue, is_paused))
}

fn read_session(set: &SetParameter) -> Result<Command, Refusal> {
    let (now_ms, change) = <(u64, SessionChange)>::deserialize(&set.value)
        .map_err(|_| Refusal::precondition("malformed session change"))?;
    Ok(Command::change_session(
        &set.vhost, &set.name, now_ms, change,
    ))
}

/// The command that the entry of `command` means in `topology`. Below the cluster version that
/// introduces it, a reserved global parameter is stored like any other.
///
/// # Errors
/// 406 if a reserved parameter has a malformed value.
pub(crate) fn resolve<'c>(
    command: &'c Command,
    topology: &Topology,
) -> Result<Cow<'c, Command>, Refusal> {
    Ok(match command {
        Command::ChangePlacement(_) if !topology.has_placement() => command.written(),
        Command::PauseQueue(_) | Command::ResumeQueue(_) if !topology.keeps_given() => {
            command.written()
        }
        Command::SetParameter(set) if set.component == SESSION => Cow::Owned(read_session(set)?),
        Command::SetGlobalParameter(SetGlobalParameter { name, value }) => match &**name {
            PLACEMENT if topology.has_placement() => Cow::Owned(read_placement(value)?),
            QUEUE_PAUSE if topology.keeps_given() => Cow::Owned(read_pause(value)?),
            // Once the version is raised, a malformed one counts as a lower one.
            CLUSTER_VERSION if topology.has_raised_version() => {
                Cow::Owned(Command::SetClusterVersion(read_version(value).unwrap_or(0)))
            }
            _ => Cow::Borrowed(command),
        },
        _ => Cow::Borrowed(command),
    })
}

impl Command {
    /// The version that the command asks for, if it sets the cluster version.
    pub fn cluster_version(&self) -> Option<u16> {
        match self {
            Command::SetClusterVersion(version) => Some(*version),
            Command::SetGlobalParameter(set) if set.name == CLUSTER_VERSION => {
                read_version(&set.value)
            }
            _ => None,
        }
    }

    /// Whether the command changes the group table, or is a malformed attempt to.
    pub(crate) fn is_placement_change(&self) -> bool {
        matches!(self, Command::ChangePlacement(_))
            || matches!(self, Command::SetGlobalParameter(set) if set.name == PLACEMENT)
    }

    /// Whether the command changes a stored session, or is a malformed attempt to.
    pub fn is_session_change(&self) -> bool {
        matches!(self, Command::ChangeSession(_))
            || matches!(self, Command::SetParameter(set) if set.component == SESSION)
    }

    /// Checks that an operator's command leaves the cluster version, the group table, the pauses,
    /// the stored sessions and the broker's other own values alone.
    ///
    /// # Errors
    /// Refuses with 406, and names the reserved parameter.
    pub fn check_not_reserved(&self) -> Result<(), Refusal> {
        let is_by_name = matches!(
            self,
            Command::SetGlobalParameter(_) | Command::ClearGlobalParameter(_)
        );
        let text = match write(self).as_ref().unwrap_or(self) {
            Command::SetParameter(set) if set.component == SESSION => {
                format!("the component {SESSION} is reserved")
            }
            Command::SetGlobalParameter(SetGlobalParameter { name, .. })
            | Command::ClearGlobalParameter(ClearGlobalParameter { name }) => match &**name {
                PLACEMENT | QUEUE_PAUSE => format!("the global parameter {name} is reserved"),
                CLUSTER_VERSION => format!(
                    "the global parameter {name} is reserved. Use `leveret ctl finalize_upgrade`"
                ),
                _ if is_by_name && has_own_command(name) => {
                    format!("the global parameter {name} is reserved")
                }
                _ => return Ok(()),
            },
            _ => return Ok(()),
        };
        Err(Refusal::precondition(text))
    }
}

impl Topology {
    /// The value of [`Command::SetRestoreMarker`].
    pub fn restore_marker(&self) -> Option<&Value> {
        self.global_parameters.get(RESTORE_MARKER)
    }

    /// The value of [`Command::SetImportedHash`].
    pub fn imported_hash(&self) -> Option<&str> {
        self.global_parameters.get(IMPORTED_HASH)?.as_str()
    }

    /// The value of [`Command::KeepClusterName`].
    pub fn kept_cluster_name(&self) -> Option<&str> {
        self.global_parameters.get(CLUSTER_NAME)?.as_str()
    }

    /// The stored positions of all shovels.
    pub fn positions_by_shovel(&self) -> impl Iterator<Item = (ShovelId, &Value)> {
        let positions = self.global_parameters.iter();
        positions.filter_map(|(name, position)| Some((ShovelId::read(name)?, position)))
    }

    /// The stored position of a shovel.
    pub fn shovel_position(&self, shovel: &ShovelId) -> Option<&Value> {
        self.global_parameters.get(&shovel.parameter)
    }

    /// The committed cluster version. It is 1 until a command raises it, and on a standalone node.
    pub fn cluster_version(&self) -> u16 {
        let stored = self.global_parameters.get(CLUSTER_VERSION);
        stored.and_then(read_version).unwrap_or(1)
    }

    /// The value of [`Command::SetStandaloneVersion`].
    pub fn standalone_version(&self) -> Option<u16> {
        read_version(self.global_parameters.get(STANDALONE_VERSION)?)
    }

    /// A global parameter, such as `cluster_name`.
    pub fn global_parameter(&self, name: &str) -> Option<&Value> {
        let value = self.global_parameters.get(name);
        value.filter(|_| name != CLUSTER_VERSION && name != STANDALONE_VERSION)
    }

    /// The global parameters in the order of their names, without the positions of shovels, the
    /// pauses of links and the tasks.
    pub fn global_parameters(&self) -> impl Iterator<Item = (&str, &Value)> {
        self.global_parameters
            .iter()
            .map(|(name, value)| (name.as_str(), value))
            .filter(|(name, _)| *name != CLUSTER_VERSION)
            .filter(|(name, _)| !is_hidden(name))
    }
}
