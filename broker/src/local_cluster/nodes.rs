//! The processes of a local cluster: starts, stops and watches them, and relays their logs.

use std::io::{BufRead, BufReader, Read, Write};
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep};

use super::{LocalCluster, say};

/// How long a node may take to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// A longer log line is relayed in parts.
const LINE_BYTES_MAX: u64 = 1 << 20;

/// A node's process, which has not been waited for yet.
struct Process {
    child: Child,
    /// The threads that relay its standard output and standard error.
    relays: Vec<JoinHandle<()>>,
}

impl Process {
    /// Sends SIGTERM. The process id cannot belong to another process before the wait.
    fn terminate(&self) {
        let _ = kill_process(Pid::from_child(&self.child), Signal::TERM);
    }

    /// Waits until `deadline` for the process to exit, kills it otherwise, and prints how it ended
    /// after its last log line.
    async fn finish(mut self, index: u16, deadline: Instant) {
        while matches!(self.child.try_wait(), Ok(None)) && Instant::now() < deadline {
            sleep(Duration::from_millis(20)).await;
        }
        // This does nothing if the process has exited.
        let _ = self.child.kill();
        self.report_exit(index);
    }

    fn report_exit(mut self, index: u16) {
        let status = self.child.wait();
        for relay in self.relays {
            let _ = relay.join();
        }
        let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
        say(&format!(
            "{} has ended: {status}",
            LocalCluster::name(index)
        ));
    }
}

enum State {
    Running(Process),
    Exited,
    /// Ended by `local-cluster kill`. The cluster keeps running for its restart, even if no other
    /// node is left.
    Killed,
}

/// The nodes of a running local cluster.
pub(super) struct Nodes<'a> {
    cluster: &'a LocalCluster,
    program: PathBuf,
    states: Vec<State>,
}

impl<'a> Nodes<'a> {
    /// Starts all nodes, and prints `hints` before their first log lines.
    pub(super) fn start(
        cluster: &'a LocalCluster,
        program: PathBuf,
        hints: &str,
    ) -> Result<Self, String> {
        let mut nodes = Nodes {
            cluster,
            program,
            states: Vec::new(),
        };
        // The lock is reentrant, so it holds back only the relay threads.
        let _stdout = std::io::stdout().lock();
        for index in 0..cluster.nodes {
            let process = nodes.spawn(index)?;
            nodes.states.push(State::Running(process));
        }
        say(hints);
        Ok(nodes)
    }

    fn spawn(&self, index: u16) -> Result<Process, String> {
        let name = LocalCluster::name(index);
        let mut command = self.cluster.command(&self.program, index);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = command.spawn();
        let mut child = child.map_err(|e| format!("cannot start {name}: {e}"))?;
        say(&self.cluster.started(index, child.id()));
        let (out, err) = (child.stdout.take(), child.stderr.take());
        let out = out.map(|pipe| relay(name.clone(), pipe, std::io::stdout()));
        let err = err.map(|pipe| relay(name, pipe, std::io::stderr()));
        let relays = out.into_iter().chain(err).collect();
        Ok(Process { child, relays })
    }

    /// Reports the nodes that have exited. Returns `false` once all have, other than by
    /// [`Self::kill`].
    pub(super) fn poll(&mut self) -> bool {
        for (index, state) in (0..).zip(&mut self.states) {
            if let State::Running(process) = state
                && matches!(process.child.try_wait(), Ok(Some(_)))
                && let State::Running(process) = std::mem::replace(state, State::Exited)
            {
                process.report_exit(index);
            }
        }
        !self
            .states
            .iter()
            .all(|state| matches!(state, State::Exited))
    }

    /// The index of a node, and its process if it is running. The node's state becomes `Killed`.
    fn take(&mut self, number: u16) -> Result<(u16, Option<Process>), String> {
        self.poll();
        let count = self.cluster.nodes;
        if !(1..=count).contains(&number) {
            return Err(format!(
                "there is no node {number}; the cluster has nodes 1 to {count}"
            ));
        }
        let index = number - 1;
        match std::mem::replace(&mut self.states[usize::from(index)], State::Killed) {
            State::Running(process) => Ok((index, Some(process))),
            State::Exited | State::Killed => Ok((index, None)),
        }
    }

    /// Kills a node with SIGKILL, and returns a line for the user.
    pub(super) async fn kill(&mut self, number: u16) -> Result<String, String> {
        let (index, process) = self.take(number)?;
        let name = LocalCluster::name(index);
        let process = process.ok_or_else(|| format!("{name} is not running"))?;
        process.finish(index, Instant::now()).await;
        Ok(format!("Killed {name}."))
    }

    /// Starts a node again, after a clean shutdown if it is running. Returns a line for the user.
    pub(super) async fn restart(&mut self, number: u16) -> Result<String, String> {
        let (index, process) = self.take(number)?;
        if let Some(process) = process {
            process.terminate();
            process.finish(index, Instant::now() + STOP_TIMEOUT).await;
        }
        let process = self.spawn(index)?;
        let (name, pid) = (LocalCluster::name(index), process.child.id());
        self.states[usize::from(index)] = State::Running(process);
        Ok(format!("Started {name} as process {pid}."))
    }

    /// Stops all nodes at once.
    pub(super) async fn stop(self) {
        let mut running = Vec::new();
        for (index, state) in (0..).zip(self.states) {
            if let State::Running(process) = state {
                process.terminate();
                running.push((index, process));
            }
        }
        let deadline = Instant::now() + STOP_TIMEOUT;
        for (index, process) in running {
            process.finish(index, deadline).await;
        }
    }
}

/// Copies a node's output line by line until the node exits.
fn relay(
    name: String,
    pipe: impl Read + Send + 'static,
    mut out: impl Write + Send + 'static,
) -> JoinHandle<()> {
    std::thread::spawn(move || {
        let mut pipe = BufReader::new(pipe);
        loop {
            let mut line = Vec::new();
            let read = (&mut pipe)
                .take(LINE_BYTES_MAX)
                .read_until(b'\n', &mut line);
            if !read.is_ok_and(|bytes| bytes > 0) {
                return;
            }
            // Keep reading after a failed write, so that the node does not block on a full pipe.
            let _ = out.write_all(labelled(&name, &String::from_utf8_lossy(&line)).as_bytes());
        }
    })
}

/// Adds the node's name to a log line. A JSON line gets a field, so that it stays JSON.
fn labelled(name: &str, line: &str) -> String {
    let line = line.trim_end_matches('\n');
    match line.strip_prefix("{\"") {
        Some(rest) => format!("{{\"local_node\":\"{name}\",\"{rest}\n"),
        None => format!("{name} | {line}\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_lines_get_the_node_name() {
        assert_eq!(labelled("n@h", "INFO ready\n"), "n@h | INFO ready\n");
        let line = labelled("n@h", "{\"msg\":\"ready\"}\n");
        assert_eq!(line, "{\"local_node\":\"n@h\",\"msg\":\"ready\"}\n");
    }
}
