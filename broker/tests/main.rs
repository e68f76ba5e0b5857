//! The integration tests of this crate, in one binary because each binary costs build time.

mod acks;
mod connection;
mod ctl;
mod embedded;
mod lapin;
mod leader;
mod node;
mod power_cut;
mod reclaim;
mod session;
mod task;
mod wire;

use std::sync::Arc;

use leveret_client::link::check_import;
use leveret_config::Config;
use leveret_node::{Node, StartError, StartReport, start_standalone};
use leveret_storage::disk::{Disk, HostDisk};

/// Starts a standalone node on the real disk.
fn start_node(config: Config, memory_bytes: u64) -> Result<(Node, StartReport), StartError> {
    start_standalone(config, memory_bytes, Arc::new(HostDisk), check_import)
}

/// Starts a standalone node on `disk`, with 1 GiB of memory.
fn start_node_on(config: Config, disk: Arc<dyn Disk>) -> Result<(Node, StartReport), StartError> {
    start_standalone(config, 1 << 30, disk, check_import)
}
