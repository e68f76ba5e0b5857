//! The entry points that take a program's [`Config`]. Each converts it once.

use std::process::ExitCode;

use leveret_cluster::name::NodeAddress;
use leveret_config::Config;
use leveret_config::internal::Configuration;
use leveret_node::Presence;
use tokio::runtime::Handle;

use super::cluster_start::{Begun, start};
use super::{Exit, Frontend, Process, Signals, lifecycle, run_as};

/// Runs a node until it is told to stop.
///
/// # Errors
/// Returns the reason why the node did not start or had to stop.
pub fn run(config: Config) -> Result<ExitCode, String> {
    run_as(Configuration::from_released(&config), None)
}

/// Runs a node, with its tasks on `runtime`, until a signal or a command stops it. Blocks.
///
/// # Errors
/// Returns the reason why the node did not start or had to stop.
pub fn run_node(
    config: Config,
    presence: Presence,
    signals: Signals,
    runtime: &Handle,
    frontend: &dyn Frontend,
) -> Result<Exit, String> {
    let config = Configuration::from_released(&config);
    lifecycle::run(config, presence, signals, runtime, frontend)
}

/// Starts a cluster member with its control socket, as released in 0.1.0.
#[doc(hidden)]
pub async fn start_member(
    config: Config,
    memory_bytes: u64,
    join_targets: Vec<NodeAddress>,
    presence: Presence,
    signals: Signals,
) -> Result<Begun, String> {
    let process = &Process::default();
    start(
        Configuration::from_released(&config),
        memory_bytes,
        join_targets,
        presence,
        signals,
        process,
    )
    .await
}
