//! How a node was started, and the commands that work there.
//!
//! A node that is down cannot be asked, so the advice assumes that all nodes of a cluster are
//! started in the same way.

use crate::shell::{ctl, word};

/// The data directory of the packages, which `leveret ctl` finds without a switch.
const PACKAGE_DATA_DIR: &str = "/var/lib/leveret";

/// The program that starts the nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Launcher {
    /// An operator's shell, or an unknown program.
    #[default]
    Unknown,
    /// The same, through `rabbitmq-server`.
    RabbitmqServer,
    /// systemd.
    Systemd {
        /// The unit's name.
        unit: String,
        /// Whether the unit belongs to a user's service manager.
        is_of_user: bool,
    },
    /// Docker or Podman.
    Container {
        /// The engine's command.
        engine: &'static str,
        /// The name that the container has on every host, if there is one.
        name: Option<String>,
    },
    /// Kubernetes.
    Kubernetes,
    /// `leveret local-cluster` in this directory.
    LocalCluster(String),
}

/// Where the node that gathered the facts runs.
#[derive(Debug, Clone, Default)]
pub struct Deployment {
    /// The program that started the node.
    pub launcher: Launcher,
    /// The path that replaces `leveret` in commands.
    pub program: Option<String>,
    /// The absolute path of the data directory; `None` if the commands run on another host.
    pub data_dir: Option<String>,
}

impl Deployment {
    fn program(&self) -> String {
        let program = self.program.as_deref().and_then(word);
        program.unwrap_or_else(|| "leveret".to_owned())
    }

    /// Makes a command of `leveret ctl` or `leveret messages` reach the node from any directory.
    pub(crate) fn locate(&self, command: &str) -> String {
        let mut words = command.splitn(4, ' ');
        let (Some("leveret"), Some(tool @ ("ctl" | "messages")), Some(verb)) =
            (words.next(), words.next(), words.next())
        else {
            return command.to_owned();
        };
        let dir = self
            .data_dir
            .as_deref()
            .filter(|it| *it != PACKAGE_DATA_DIR);
        let dir = dir.and_then(word).map(|dir| format!(" --data-dir={dir}"));
        let rest = words.next().map(|rest| format!(" {rest}"));
        let (dir, rest) = (dir.unwrap_or_default(), rest.unwrap_or_default());
        format!("{} {tool} {verb}{dir}{rest}", self.program())
    }

    /// The advice and the command for starting a node that has stopped.
    pub(crate) fn start(&self, node: &str) -> (&'static str, Option<String>) {
        let host = node.rsplit_once('@').map_or(node, |(_, host)| host);
        // A pod of a StatefulSet has the host name POD.SERVICE.NAMESPACE.
        let labels: Vec<&str> = host.split('.').collect();
        let is_named = host.parse::<std::net::IpAddr>().is_err() && !host.starts_with('-');
        let short = labels.first().filter(|_| is_named).and_then(|it| word(it));
        match &self.launcher {
            Launcher::Unknown => (
                "Start it with the same command line as before. This command shows when it is \
                 back.",
                ctl("cluster_status", None, &[]),
            ),
            Launcher::RabbitmqServer => (
                "To start it, run this on its host, with the user and the environment variables \
                 that it had before.",
                Some("rabbitmq-server -detached".to_owned()),
            ),
            Launcher::Systemd { unit, is_of_user } => {
                let manager = if *is_of_user { " --user" } else { "" };
                let command = word(unit).map(|unit| format!("systemctl{manager} start {unit}"));
                ("To start it, run this on its host.", command)
            }
            Launcher::Container { engine, name } => match (name.as_deref().and_then(word), short) {
                (Some(name), _) => (
                    "To start it, run this on its host.",
                    Some(format!("{engine} start {name}")),
                ),
                (None, Some(name)) => (
                    "To start it, run this on the machine that has its container. The command \
                     assumes that the container is named after the node's host. Otherwise put in \
                     the container's name.",
                    Some(format!(
                        "{engine} start {name} || {engine} compose start {name}"
                    )),
                ),
                (None, None) => (
                    "Start its container. To find the container's name, run this on the machine \
                     that has it.",
                    Some(format!("{engine} ps --all")),
                ),
            },
            Launcher::Kubernetes => {
                let namespace = labels.get(2).and_then(|it| word(it));
                let namespace = namespace
                    .map(|it| format!(" --namespace={it}"))
                    .unwrap_or_default();
                let command = match short {
                    Some(pod) => format!("kubectl describe pod {pod}{namespace}"),
                    None => "kubectl get pods --output=wide".to_owned(),
                };
                (
                    "Kubernetes restarts its pod. If that takes long, this command shows why.",
                    Some(command),
                )
            }
            Launcher::LocalCluster(dir) => {
                let words = word(dir).zip(word(node));
                let program = self.program();
                let restart =
                    |(dir, node)| format!("{program} local-cluster restart --dir={dir} {node}");
                ("To start it, run this.", words.map(restart))
            }
        }
    }

    /// The setting that gives a node more file descriptors from its next start on.
    pub(crate) fn descriptor_setting(&self) -> &'static str {
        match self.launcher {
            Launcher::Systemd { .. } => "LimitNOFILE of the unit",
            Launcher::Container { .. } => "the container's ulimit nofile",
            Launcher::Kubernetes => "LimitNOFILE of the container runtime",
            _ => "ulimit -n before the node starts",
        }
    }

    /// Whether the node runs in a container, where not even root may raise a hard limit.
    pub(crate) fn is_in_container(&self) -> bool {
        matches!(
            self.launcher,
            Launcher::Container { .. } | Launcher::Kubernetes
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_command_fits_the_launcher() {
        let container = |name: Option<&str>| Launcher::Container {
            engine: "docker",
            name: name.map(str::to_owned),
        };
        let of_user = Launcher::Systemd {
            unit: "mq".to_owned(),
            is_of_user: true,
        };
        for (launcher, node, expected) in [
            (of_user, "a@h", "systemctl --user start mq"),
            (container(Some("rabbitmq")), "a@h", "docker start rabbitmq"),
            (
                container(None),
                "a@mq2.net",
                "docker start mq2 || docker compose start mq2",
            ),
            (container(None), "a@10.0.0.1", "docker ps --all"),
            (
                Launcher::Kubernetes,
                "a@mq-1.nodes.shop.svc",
                "kubectl describe pod mq-1 --namespace=shop",
            ),
            (Launcher::Kubernetes, "a@mq-1", "kubectl describe pod mq-1"),
            (Launcher::RabbitmqServer, "a@h", "rabbitmq-server -detached"),
        ] {
            let deployment = Deployment {
                launcher,
                ..Deployment::default()
            };
            assert_eq!(deployment.start(node).1.as_deref(), Some(expected));
        }
    }

    #[test]
    fn data_directory_is_named_unless_it_is_that_of_the_packages() {
        let locate = |dir: &str, command| {
            let data_dir = Some(dir.to_owned());
            Deployment {
                data_dir,
                ..Deployment::default()
            }
            .locate(command)
        };
        let resume = "leveret messages resume -- -q";
        assert_eq!(
            locate("/a b", resume),
            "leveret messages resume --data-dir='/a b' -- -q"
        );
        assert_eq!(locate(PACKAGE_DATA_DIR, resume), resume);
        assert_eq!(locate("/a", "vmstat 1 3"), "vmstat 1 3");
    }
}
