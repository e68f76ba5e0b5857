//! Restarts the process in place, after commands such as `join_cluster` and `reset`.

#![allow(clippy::disallowed_methods, reason = "only in a real process")]

use leveret_node::Presence;

use crate::logging;

/// Set across the restart after `reset`, so that the node serves no clients until `start_app`. A
/// process started from outside does not have it, and serves.
const STOPPED_VARIABLE: &str = "LEVERET_BEGINS_STOPPED";

/// The serving state in which this process starts.
pub(super) fn initial_presence() -> Presence {
    match std::env::var_os(STOPPED_VARIABLE) {
        Some(_) => Presence::Stopped,
        None => Presence::Here,
    }
}

/// Restarts the process into `presence`, with `variable` added to its environment. Returns only on
/// failure, with the error text.
pub(super) fn restart(presence: Presence, variable: Option<(&str, String)>) -> String {
    format!(
        "cannot restart the process: {}. Its data are intact; start it again",
        exec(presence, variable)
    )
}

/// Replaces this process with the same program and arguments (`exec`). Returns only on failure.
fn exec(presence: Presence, variable: Option<(&str, String)>) -> std::io::Error {
    use std::os::unix::process::CommandExt;
    // The peers know this build, so it keeps running until an operator restarts the node.
    let program = match leveret_host::running_program() {
        Ok(program) => program,
        Err(error) => return error,
    };
    let mut command = std::process::Command::new(program);
    let mut words = std::env::args_os();
    // Keep `argv[0]`, which selects the binary's mode.
    if let Some(name) = words.next() {
        command.arg0(name);
    }
    command.args(words).envs(variable);
    match presence {
        Presence::Stopped => command.env(STOPPED_VARIABLE, "1"),
        _ => command.env_remove(STOPPED_VARIABLE),
    };
    logging::thread::finish();
    command.exec()
}
