//! `leveret local-cluster`: runs several nodes on loopback, for evaluation and tests.
//!
//! Each node is a separate `leveret server` process with its own data directory, so it can be
//! killed or paused like a real node. The nodes stop when this process exits for any reason.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};

use crate::server::ENDS_WITH_VARIABLE;

/// The options of `leveret local-cluster`.
#[derive(Debug)]
pub struct LocalCluster {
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
/// How long nodes may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

impl LocalCluster {
    fn name(index: u16) -> String {
        format!("leveret{}@127.0.0.1", index + 1)
    }

    /// The command line of one node.
    fn arguments(&self, index: u16) -> Vec<String> {
        let port = |index: u16| self.base_port + index;
        let mut arguments = vec![
            "server".to_owned(),
            "--node-name".to_owned(),
            Self::name(index),
            "--data-dir".to_owned(),
            self.dir
                .join(format!("node{}", index + 1))
                .display()
                .to_string(),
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
            .stdin(Stdio::null());
        for name in leveret_config::setting_variables() {
            command.env_remove(name);
        }
        command
    }

    /// Runs the nodes until this process gets a termination signal or all nodes have exited.
    ///
    /// # Errors
    /// Fails if the options are invalid, a node cannot be started or all nodes exit.
    pub fn run(&self) -> Result<ExitCode, String> {
        if !(1..=9).contains(&self.nodes) {
            return Err("--nodes: 1 to 9".to_owned());
        }
        let highest =
            u32::from(self.base_port) + u32::from(self.nodes) + u32::from(CLUSTER_PORT_OFFSET);
        if highest > u32::from(u16::MAX) {
            return Err(format!(
                "--base-port: at most {}",
                u16::MAX - CLUSTER_PORT_OFFSET - self.nodes
            ));
        }
        std::fs::create_dir_all(&self.dir).map_err(|e| format!("{}: {e}", self.dir.display()))?;
        write_cookie(&self.dir.join("cookie"))?;
        let program = std::env::current_exe().map_err(|e| format!("this program: {e}"))?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|e| format!("cannot start the runtime: {e}"))?;
        runtime.block_on(async {
            let mut signals = signals()?;
            let mut children = Vec::new();
            for index in 0..self.nodes {
                let child = self
                    .command(&program, index)
                    .spawn()
                    .map_err(|e| format!("cannot start node {}: {e}", index + 1))?;
                println!(
                    "{}: amqp://guest:guest@127.0.0.1:{}/ (process {}, data in {})",
                    Self::name(index),
                    self.base_port + index,
                    child.id(),
                    self.dir.join(format!("node{}", index + 1)).display()
                );
                children.push(child);
            }
            let mut ended = vec![false; children.len()];
            loop {
                tokio::select! {
                    _ = signals.recv() => break,
                    () = tokio::time::sleep(Duration::from_millis(200)) => {}
                }
                for (index, child) in children.iter_mut().enumerate() {
                    if !ended[index]
                        && let Ok(Some(status)) = child.try_wait()
                    {
                        ended[index] = true;
                        println!("{} has ended: {status}", Self::name(index as u16));
                    }
                }
                if ended.iter().all(|e| *e) {
                    return Err("no node runs any more".to_owned());
                }
            }
            stop(&mut children).await;
            Ok(ExitCode::SUCCESS)
        })
    }
}

/// Writes a random cookie, unless the file exists.
fn write_cookie(path: &Path) -> Result<(), String> {
    use std::os::unix::fs::OpenOptionsExt;
    let mut secret = [0; 32];
    getrandom::fill(&mut secret).map_err(|e| format!("cannot generate a cookie: {e}"))?;
    let cookie = secret.map(|byte| format!("{byte:02x}")).concat();
    let mut options = std::fs::OpenOptions::new();
    let file = options.write(true).create_new(true).mode(0o600).open(path);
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

/// Sends SIGTERM to all nodes, and kills those still running after the timeout.
async fn stop(children: &mut [Child]) {
    for child in children.iter_mut() {
        if matches!(child.try_wait(), Ok(None)) {
            let pid = child.id().to_string();
            let _ = Command::new("kill").args(["-TERM", &pid]).status();
        }
    }
    let until = tokio::time::Instant::now() + STOP_TIMEOUT;
    for child in children {
        while matches!(child.try_wait(), Ok(None)) {
            if tokio::time::Instant::now() >= until {
                let _ = child.kill();
                let _ = child.wait();
                break;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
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
