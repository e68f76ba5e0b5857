//! One run of a node, from its data directory to its shutdown. The binary, the library and the
//! simulation all call [`run`], which uses the machine only through `leveret_host`.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use leveret_client::link::check_import;
use leveret_config::Config;
use leveret_host::machine::machine_memory_bytes;
use leveret_host::{Age, block_on};
use leveret_node::data_dir::{is_member_dir, reset};
use leveret_node::members::rejoin;
use leveret_node::{
    Node, Presence, StartReport, Stop, apply_join_file, discovers_as_member, finish_conversion,
    may_be_member, start_standalone, wait_as_first_pod, wait_before_first_start,
};
use leveret_storage::disk::{Disk, HostDisk};
use tokio::runtime::Handle;

use super::cluster_start::{self, Begun};
use super::serve::{serve, serve_control_only};
use super::{Signals, discovery};
use crate::admin::CtlServer;
use crate::management::Management;

/// Start-up error for a node that has a cluster's data but no node list, and so would run
/// standalone.
const MEMBER_NEEDS_NODE_LIST: &str = "cluster_formation.classic_config.nodes: the data directory \
    belongs to a member of a cluster, but no nodes are listed. List the cluster's nodes, identically \
    on each node, or use an empty data directory to run standalone";

/// A node's interfaces to operators and to its supervisor.
pub trait Frontend: Sync {
    /// Starts to accept control commands.
    ///
    /// # Errors
    /// The control socket cannot be created.
    fn control(&self, node: &Arc<Node>) -> Result<CtlServer, String>;

    /// Starts the HTTP API and the metrics endpoint, if this process has them.
    ///
    /// # Errors
    /// Their runtime cannot be started.
    fn http(&self, _node: &Arc<Node>) -> Result<Option<Management>, String> {
        Ok(None)
    }

    /// The disk of a standalone node's data.
    fn disk(&self) -> Arc<dyn Disk> {
        Arc::new(HostDisk)
    }

    /// Reports the node once all of its listeners are bound, just before [`Self::ready`].
    fn listening(&self, _node: &Node) {}

    /// Reports that the start is complete.
    fn ready(&self) {}

    /// Reports that the node begins to shut down, and whether it will ask for a restart.
    fn stopping(&self, _restarts: bool) {}
}

/// The next step of a process whose node has shut down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The process exits.
    Stopped,
    /// The process restarts in this serving state.
    Restart(Presence),
}

impl Exit {
    fn after(stop: &Stop) -> Exit {
        stop.restart_state().map_or(Exit::Stopped, Exit::Restart)
    }
}

/// Runs a node, with its tasks on `runtime`, until a signal or a command stops it. Blocks. When
/// this returns, no thread blocks on `runtime`, so the caller can shut it down.
///
/// # Errors
/// Returns the reason why the node did not start or had to stop.
pub fn run_node(
    mut config: Config,
    presence: Presence,
    mut signals: Signals,
    runtime: &Handle,
    frontend: &dyn Frontend,
) -> Result<Exit, Box<dyn Error + Send + Sync>> {
    let started = leveret_host::now();
    let memory_bytes = config
        .resources
        .total_memory_bytes
        .unwrap_or_else(machine_memory_bytes);
    leveret_storage::release_start_reserve(&HostDisk, &config.node.data_dir);
    reset::apply(&config.node.data_dir)?;
    finish_conversion(&config)?;
    rejoin::set_aside(&config.node.data_dir)?;
    let mut join_via = apply_join_file(&config)?;
    discovery::resolve(&mut config, !join_via.is_empty())?;
    let is_listed =
        !config.cluster.nodes.is_empty() || !join_via.is_empty() || discovers_as_member(&config)?;
    if !is_listed && is_member_dir(&config.node.data_dir)? {
        return Err(MEMBER_NEEDS_NODE_LIST.into());
    }
    if !is_listed {
        let probed = block_on(runtime, async {
            tokio::select! {
                biased;
                probed = wait_for_earlier_cluster(&config) => probed.map(|()| true),
                signal = &mut signals => Ok(signal.map(|_| false)?),
            }
        });
        if !probed? {
            return Ok(Exit::Stopped);
        }
        join_via = apply_join_file(&config)?;
    }
    let (node, report, ctl, signals) = if !is_listed && join_via.is_empty() {
        let (node, report) = start_standalone(config, memory_bytes, frontend.disk(), check_import)?;
        crate::admin::register(&node);
        node.serving_state().set(presence);
        let node = Arc::new(node);
        if !report.fresh {
            block_on(runtime, node.formation().wait_before_serving())?;
        }
        if let Some(presence) = node.stop().restart_state() {
            node.storage().checkpoint_and_close_store();
            return Ok(Exit::Restart(presence));
        }
        if let Some(why) = node.formation().refusal()? {
            let served = block_on(runtime, serve_control_only(&node, why, signals, frontend));
            block_on(runtime, node.stop().cancel_blocked_threads());
            served?;
            return Ok(Exit::after(node.stop()));
        }
        (node, report, None, signals)
    } else {
        let member =
            cluster_start::start(config, memory_bytes, join_via, presence, signals, frontend);
        match block_on(runtime, member)? {
            Begun::Serves(node, report, ctl, signals) => (node, report, Some(ctl), signals),
            Begun::Ended => return Ok(Exit::Stopped),
            Begun::Anew(presence) => {
                return Ok(Exit::Restart(presence));
            }
        }
    };
    log_recovery(&node, &report, started.age());
    let stop = Arc::clone(node.stop());
    let served = block_on(runtime, serve(node, ctl, signals, frontend));
    block_on(runtime, stop.cancel_blocked_threads());
    served?;
    Ok(Exit::after(&stop))
}

/// Before a node starts standalone without data, finds out whether it has been a member. If so, the
/// join file then names its cluster.
async fn wait_for_earlier_cluster(config: &Config) -> Result<(), Box<dyn Error + Send + Sync>> {
    if config.discovers_peers() {
        wait_as_first_pod(config).await?;
    } else if may_be_member(config)? {
        wait_before_first_start(config).await?;
    }
    Ok(())
}

fn log_recovery(node: &Node, report: &StartReport, took: Duration) {
    // After a clean shutdown, bytes past the journal's end are only old content of a recycled
    // segment.
    if let Some(cut) = report
        .recovery
        .cut
        .as_ref()
        .filter(|_| !report.recovery.clean)
    {
        tracing::warn!(
            file = %cut.path.display(),
            offset = cut.location.offset(),
            bytes = cut.bytes,
            "torn end of the journal was cut: {}; nothing shows that this write was confirmed. A \
             crash or power cut causes this, and needs no action",
            cut.reason
        );
    }
    tracing::info!(
        node = node.name(),
        data_dir = %node.config().node.data_dir.display(),
        queues = report.queues,
        messages = report.messages,
        records = report.recovery.records,
        clean = report.recovery.clean,
        ms = took.as_millis() as u64,
        "store is open"
    );
}
