//! `leveret local-cluster`: runs several nodes on loopback, for evaluation and tests.
//!
//! Each node is a separate `leveret server` process with its own data directory, so it can be
//! killed or paused like a real node. The nodes stop when this process exits for any reason.

#![allow(clippy::disallowed_methods, reason = "a command-line tool")]

mod control;
mod nodes;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, value_parser};
use leveret_ctl::local_cluster::{
    DEFAULT_DIR, DIR_VARIABLE, NODES_MAX, node_dir, node_name, node_number,
};
use tokio::signal::unix::{SignalKind, signal};

use crate::server::ENDS_WITH_VARIABLE;
use control::Control;
use nodes::Nodes;

/// The definition of `leveret local-cluster`.
pub(crate) fn command() -> clap::Command {
    let option = |name: &'static str| Arg::new(name).long(name);
    let node = Arg::new("node")
        .value_name("NODE")
        .required(true)
        .value_parser(|word: &str| {
            let number = word.parse().ok().or_else(|| node_number(word));
            number.ok_or("expected a number such as 2, or a name such as leveret2")
        })
        .help("The node's number or name");
    clap::Command::new("local-cluster")
        .about("Runs a cluster of several nodes on loopback, for evaluation and tests")
        .args([
            option("nodes")
                .value_name("N")
                .default_value("3")
                .value_parser(value_parser!(u16))
                .help("Number of nodes, 1 to 9"),
            option("dir")
                .global(true)
                .value_name("DIR")
                .default_value(DEFAULT_DIR)
                .value_parser(value_parser!(PathBuf))
                .help("Directory of the nodes' data"),
            option("base-port")
                .value_name("PORT")
                .default_value("5672")
                .value_parser(value_parser!(u16))
                .help("AMQP port of the first node; the others count up from it"),
            option("set")
                .value_name("KEY=VALUE")
                .action(ArgAction::Append)
                .help("A setting for all nodes; may be repeated"),
        ])
        .subcommands([
            clap::Command::new("kill")
                .about("Kills a node of the running cluster with SIGKILL")
                .arg(node.clone()),
            clap::Command::new("restart")
                .about("Starts a node of the running cluster again, after stopping it if necessary")
                .arg(node),
        ])
        .after_help(
            "Examples:
  leveret local-cluster --nodes 5 --base-port 6000
  leveret local-cluster kill 2
  leveret local-cluster restart 2",
        )
}

/// Runs `leveret local-cluster` or one of its subcommands.
pub(crate) fn main(matches: &ArgMatches) -> Result<ExitCode, String> {
    let dir = matches.get_one::<PathBuf>("dir").cloned();
    let dir = dir.unwrap_or_else(|| DEFAULT_DIR.into());
    if let Some((action, matches)) = matches.subcommand() {
        let number = matches.get_one("node").copied().unwrap_or(1);
        say(&control::send(&dir, action, number)?);
        return Ok(ExitCode::SUCCESS);
    }
    let settings = matches.get_many::<String>("set").unwrap_or_default();
    let cluster = LocalCluster {
        nodes: matches.get_one("nodes").copied().unwrap_or(3),
        dir,
        base_port: matches.get_one("base-port").copied().unwrap_or(5672),
        settings: settings.cloned().collect(),
    };
    cluster.run()
}

/// Prints a line. The cluster keeps running if standard output is closed.
fn say(text: &str) {
    let _ = writeln!(std::io::stdout(), "{text}");
}

/// The options of `leveret local-cluster`.
#[derive(Debug)]
pub(crate) struct LocalCluster {
    /// The number of nodes, 1 to 9.
    pub nodes: u16,
    /// The directory that holds the nodes' data directories.
    pub dir: PathBuf,
    /// The first node's AMQP port; the others count up. Each inter-node port is 20000 higher.
    pub base_port: u16,
    /// `KEY=VALUE` settings for all nodes.
    pub settings: Vec<String>,
}

/// Offset of a node's inter-node port from its AMQP port.
const CLUSTER_PORT_OFFSET: u16 = 20_000;
/// Offsets of a node's HTTP API and metrics ports from its AMQP port.
const HTTP_PORT_OFFSET: u16 = 10_000;
const METRICS_PORT_OFFSET: u16 = 10_020;
/// How far a node's port for the stream protocol is below its AMQP port, as 5552 is below 5672.
const STREAM_PORT_DISTANCE: u16 = 120;
/// How often the supervisor checks whether a node has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl LocalCluster {
    fn name(index: u16) -> String {
        node_name(index + 1)
    }

    /// The command line of one node.
    fn arguments(&self, index: u16) -> Vec<String> {
        let port = |index: u16| self.base_port + index;
        let mut arguments = vec![
            "server".to_owned(),
            "--node-name".to_owned(),
            Self::name(index),
            "--data-dir".to_owned(),
            node_dir(&self.dir, index + 1).display().to_string(),
        ];
        let mut set = |key: &str, value: String| {
            arguments.push("--set".to_owned());
            arguments.push(format!("{key}={value}"));
        };
        set("listeners.tcp.local", format!("127.0.0.1:{}", port(index)));
        let (http, metrics) = (
            port(index) + HTTP_PORT_OFFSET,
            port(index) + METRICS_PORT_OFFSET,
        );
        set("management.tcp.port", http.to_string());
        set("prometheus.tcp.port", metrics.to_string());
        set(
            "cluster.listen",
            format!("127.0.0.1:{}", port(index) + CLUSTER_PORT_OFFSET),
        );
        set(
            "cluster.cookie_file",
            self.dir.join("cookie").display().to_string(),
        );
        // The plugin's default port would be the same for all nodes.
        if self
            .settings
            .iter()
            .any(|setting| setting.replace(' ', "") == "leveret.plugins.stream=true")
        {
            let stream = port(index).saturating_sub(STREAM_PORT_DISTANCE);
            set("stream.listeners.tcp.local", format!("127.0.0.1:{stream}"));
        }
        for other in 0..self.nodes {
            set(
                &format!("cluster_formation.classic_config.nodes.{}", other + 1),
                format!(
                    "{}:{}",
                    Self::name(other),
                    port(other) + CLUSTER_PORT_OFFSET
                ),
            );
        }
        for setting in &self.settings {
            arguments.push("--set".to_owned());
            arguments.push(setting.clone());
        }
        arguments
    }

    /// The command that starts one node. The node inherits no variable that holds settings, because
    /// those could replace the login that [`Self::run`] prints.
    fn command(&self, program: &Path, index: u16) -> Command {
        let mut command = Command::new(program);
        command
            .args(self.arguments(index))
            .env(ENDS_WITH_VARIABLE, std::process::id().to_string())
            .env(
                DIR_VARIABLE,
                std::path::absolute(&self.dir).unwrap_or_default(),
            )
            .stdin(Stdio::null());
        for name in leveret_config::setting_variables() {
            command.env_remove(name);
        }
        command
    }

    /// The table of the nodes' ports.
    fn table(&self) -> String {
        let mut table =
            "NODE                AMQP   INTER-NODE  METRICS  WEB PAGE (guest / guest)\n".to_owned();
        for index in 0..self.nodes {
            let amqp = self.base_port + index;
            table.push_str(&format!(
                "{}  {amqp:<5}  {:<10}  {:<7}  http://127.0.0.1:{}/\n",
                Self::name(index),
                amqp + CLUSTER_PORT_OFFSET,
                amqp + METRICS_PORT_OFFSET,
                amqp + HTTP_PORT_OFFSET,
            ));
        }
        table
    }

    /// The line that announces a node's process. Scripts parse it.
    fn started(&self, index: u16, pid: u32) -> String {
        format!(
            "{}: amqp://guest:guest@127.0.0.1:{}/ (process {pid}, data in {})",
            Self::name(index),
            self.base_port + index,
            node_dir(&self.dir, index + 1).display()
        )
    }

    /// The commands to try next, ready to paste into a shell.
    fn hints(&self) -> String {
        let program = std::env::args_os().next().map(PathBuf::from);
        let program = quoted(&program.unwrap_or_else(|| "leveret".into()));
        let option = |name: &str| {
            if self.dir == Path::new(DEFAULT_DIR) {
                String::new()
            } else {
                format!(" --{name} {}", quoted(&self.dir))
            }
        };
        let (dir, data_dir, number) = (option("dir"), option("data-dir"), self.nodes.min(2));
        format!(
            "\nIn another terminal, in this directory:\n  \
             {program} ctl{data_dir} cluster_status\n  \
             {program} local-cluster{dir} kill {number}      # or kill -9 its process\n  \
             {program} local-cluster{dir} restart {number}\n\
             Ctrl-C stops all nodes. They keep their data.\n"
        )
    }

    /// Fails if another program has a node's AMQP port. Otherwise only that node would exit, and
    /// clients of the printed URL would reach the other program.
    fn check_ports(&self) -> Result<(), String> {
        if self.settings.iter().any(|s| s.starts_with("listeners.tcp")) {
            return Ok(());
        }
        for port in self.base_port..self.base_port + self.nodes {
            let bound = std::net::TcpListener::bind(("127.0.0.1", port));
            if bound.is_err_and(|error| error.kind() == std::io::ErrorKind::AddrInUse) {
                return Err(format!(
                    "port {port} is in use. Stop the broker that has it, or choose another --base-port"
                ));
            }
        }
        Ok(())
    }

    /// Runs the nodes until this process gets a termination signal or all nodes have exited.
    ///
    /// # Errors
    /// Fails if the options are invalid, a node cannot be started or all nodes exit.
    pub fn run(&self) -> Result<ExitCode, String> {
        if !(1..=NODES_MAX).contains(&self.nodes) {
            return Err(format!("--nodes must be from 1 to {NODES_MAX}"));
        }
        let highest =
            u32::from(self.base_port) + u32::from(self.nodes) + u32::from(CLUSTER_PORT_OFFSET);
        if highest > u32::from(u16::MAX) {
            return Err(format!(
                "--base-port must be at most {}",
                u16::MAX - CLUSTER_PORT_OFFSET - self.nodes
            ));
        }
        leveret_host::private::create_dir_all(&self.dir)
            .map_err(|e| format!("{}: {e}", self.dir.display()))?;
        write_cookie(&self.dir.join("cookie"))?;
        let program =
            std::env::current_exe().map_err(|e| format!("cannot find this program's path: {e}"))?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|e| format!("cannot start the runtime: {e}"))?;
        runtime.block_on(async {
            let mut signals = signals()?;
            let control = Control::bind(&self.dir)?;
            self.check_ports()?;
            say(&self.table());
            let mut nodes = Nodes::start(self, program, &self.hints())?;
            let outcome = loop {
                tokio::select! {
                    _ = signals.recv() => break Ok(ExitCode::SUCCESS),
                    Some(client) = control.accept() => control::serve(client, &mut nodes).await,
                    () = tokio::time::sleep(POLL_INTERVAL) => {}
                }
                if !nodes.poll() {
                    break Err(
                        "all nodes have exited; their log lines above give the reason".to_owned(),
                    );
                }
            };
            nodes.stop().await;
            outcome
        })
    }
}

/// Quotes a path for a shell, if it needs that.
fn quoted(path: &Path) -> String {
    let text = path.to_string_lossy();
    if text
        .chars()
        .all(|c| c.is_alphanumeric() || "/._-".contains(c))
    {
        text.into_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// Writes a random cookie, unless the file exists.
fn write_cookie(path: &Path) -> Result<(), String> {
    let mut secret = [0; 32];
    getrandom::fill(&mut secret).map_err(|e| format!("cannot generate a cookie: {e}"))?;
    let cookie = secret.map(|byte| format!("{byte:02x}")).concat();
    let file = leveret_host::private::file().create_new(true).open(path);
    match file {
        Ok(mut file) => std::io::Write::write_all(&mut file, cookie.as_bytes()),
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error),
    }
    .map_err(|e| format!("{}: {e}", path.display()))
}

fn signals() -> Result<tokio::sync::mpsc::Receiver<()>, String> {
    let (sender, receiver) = tokio::sync::mpsc::channel(1);
    for kind in [SignalKind::terminate(), SignalKind::interrupt()] {
        let mut signal = signal(kind).map_err(|e| format!("cannot listen for signals: {e}"))?;
        let sender = sender.clone();
        tokio::spawn(async move {
            signal.recv().await;
            // The receiver is gone when a second signal arrives.
            let _ = sender.send(()).await;
        });
    }
    Ok(receiver)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_inherit_no_variable_that_holds_settings() {
        let cluster = LocalCluster {
            nodes: 1,
            dir: PathBuf::new(),
            base_port: 5672,
            settings: Vec::new(),
        };
        let command = cluster.command(Path::new("leveret"), 0);
        for name in ["RABBITMQ_DEFAULT_PASS", "RABBITMQ_SERVER_START_ARGS"] {
            let removed = (std::ffi::OsStr::new(name), None);
            assert!(command.get_envs().any(|pair| pair == removed), "{name}");
        }
    }
}
