//! The RabbitMQ tools that the binary can act as.

use std::path::Path;

use crate::commands::describe;
use crate::verbs::{self, Verb};

/// The name under which the CLI was invoked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tool {
    /// `leveret ctl`, which has every command.
    Leveret,
    /// `rabbitmqctl`.
    Ctl,
    /// `rabbitmq-diagnostics`.
    Diagnostics,
    /// `rabbitmq-queues`.
    Queues,
    /// `rabbitmq-upgrade`.
    Upgrade,
    /// `rabbitmq-plugins`.
    Plugins,
    /// `rabbitmq-streams`.
    Streams,
}

impl Tool {
    /// The tool named by a program path's file name, if any.
    pub fn of_program(path: &Path) -> Option<Tool> {
        Some(match path.file_name()?.to_str()? {
            "rabbitmqctl" => Tool::Ctl,
            "rabbitmq-diagnostics" => Tool::Diagnostics,
            "rabbitmq-queues" => Tool::Queues,
            "rabbitmq-upgrade" => Tool::Upgrade,
            "rabbitmq-plugins" => Tool::Plugins,
            "rabbitmq-streams" => Tool::Streams,
            _ => return None,
        })
    }

    /// The tool's name, as shown in usage texts.
    pub fn name(self) -> &'static str {
        match self {
            Tool::Leveret => "leveret ctl",
            Tool::Ctl => "rabbitmqctl",
            Tool::Diagnostics => "rabbitmq-diagnostics",
            Tool::Queues => "rabbitmq-queues",
            Tool::Upgrade => "rabbitmq-upgrade",
            Tool::Plugins => "rabbitmq-plugins",
            Tool::Streams => "rabbitmq-streams",
        }
    }

    /// Whether the tool has this command.
    pub fn has(self, verb: &str) -> bool {
        self == Tool::Leveret || describe(verb).tools.contains(&self)
    }

    /// The tool's commands, in help order.
    pub fn verbs(self) -> impl Iterator<Item = &'static Verb> {
        verbs::all().filter(move |verb| self.has(verb.name))
    }

    /// Looks up one of the tool's commands by name.
    pub fn find(self, name: &str) -> Option<&'static Verb> {
        verbs::find(name).filter(|verb| self.has(verb.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tool_is_selected_by_file_name() {
        let of = |path: &str| Tool::of_program(Path::new(path));
        assert_eq!(of("/usr/sbin/rabbitmqctl"), Some(Tool::Ctl));
        assert_eq!(of("rabbitmq-plugins"), Some(Tool::Plugins));
        assert_eq!(of("/opt/rabbitmqctl/leveret"), None);
        assert_eq!(of(""), None);
    }

    #[test]
    fn each_tool_has_only_its_own_commands() {
        for (tool, has, lacks) in [
            (Tool::Ctl, "add_user", "drain"),
            (Tool::Ctl, "list_queues", "check_running"),
            (Tool::Ctl, "stop_app", "enable"),
            (Tool::Diagnostics, "check_running", "add_user"),
            (Tool::Queues, "quorum_status", "list_queues"),
            (Tool::Upgrade, "drain", "version"),
            (Tool::Plugins, "list", "list_queues"),
            (Tool::Streams, "stream_status", "quorum_status"),
        ] {
            assert!(tool.find(has).is_some(), "{tool:?} {has}");
            assert!(tool.find(lacks).is_none(), "{tool:?} {lacks}");
            assert!(Tool::Leveret.find(lacks).is_some(), "{lacks}");
        }
    }
}
