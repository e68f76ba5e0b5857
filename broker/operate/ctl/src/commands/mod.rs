//! The command table. One entry describes a command to the client and to the node.
//!
//! To add a command, add its entry here, and bind its name to a handler in
//! `broker/src/admin/handlers/bindings.rs`.

mod access;
mod cluster;
mod definitions;
mod description;
mod diagnostics;
mod other;
mod queues;
mod status;
mod streams;
#[cfg(test)]
mod tests;

use description::command;
pub use description::{Command, Property};

/// The commands under the headings of the help, in its order.
pub(crate) const SECTIONS: &[(&str, &[Command])] = &[
    ("Status", status::STATUS),
    ("Queues, exchanges and bindings", queues::QUEUES),
    ("Connections", queues::CONNECTIONS),
    ("Stream protocol", streams::STREAMS),
    ("Users", access::USERS),
    ("Permissions", access::PERMISSIONS),
    ("Virtual hosts", access::VHOSTS),
    ("Policies", definitions::POLICIES),
    (
        "Definitions, parameters, shovels and federation",
        definitions::PARAMETERS,
    ),
    ("Node", cluster::NODE),
    ("Cluster", cluster::CLUSTER),
    ("Maintenance and upgrade", cluster::MAINTENANCE),
    ("Health checks", status::CHECKS),
    ("Logs and tracing", diagnostics::LOGS),
    ("TLS and environment", diagnostics::ENVIRONMENT),
    ("Plugins", other::PLUGINS),
    ("Other", other::OTHER),
];

/// The requests of `leveret backup`, `restore`, `migrate`, `messages`, `eval`, `--dry-run` and
/// `LEVERET_URL`. No tool lists them.
const INTERNAL: &[Command] = &[
    command("backup"),
    command("backup_read").step_of("backup"),
    command("restore"),
    command("restore_write").step_of("restore"),
    command("import_stream"),
    command("import_stream_position").properties(&[Property::ReadOnly]),
    command("import_stream_update").step_of("import_stream"),
    command("import_stream_write").step_of("import_stream"),
    command(crate::dry_run::COMMAND).properties(&[Property::ReadOnly, Property::WhileStarting]),
    command(crate::dry_run::PLAN_PROBE).properties(&[Property::ReadOnly]),
    command("messages_read").properties(&[Property::ReadOnly]),
    command("messages_write").step_of("messages"),
    command("ports").properties(&[Property::ReadOnly]),
    command("reached_target_cluster_size").properties(&[Property::ReadOnly]),
];

/// The commands of `leveret ctl`, in help order.
pub(crate) fn listed() -> impl Iterator<Item = &'static Command> {
    SECTIONS.iter().flat_map(|(_, commands)| *commands)
}

/// Whether a command is a health check.
pub(crate) fn is_check(name: &str) -> bool {
    status::CHECKS.iter().any(|check| check.name() == name)
}

/// All commands, including those that no tool lists.
pub fn all() -> impl Iterator<Item = &'static Command> {
    listed().chain(INTERNAL)
}

/// The description of the command `name`. An unknown name has no properties, so a node records the
/// attempt and accepts it only from an administrator.
pub fn describe(name: &str) -> &'static Command {
    const UNKNOWN: &Command = &command("");
    all().find(|it| it.name() == name).unwrap_or(UNKNOWN)
}
