//! Node startup: opens the store, migrates the data of an earlier release, restores the metadata
//! and the queues, and drops everything transient unless the node grows into a cluster.
//!
//! This folder may use every other.

pub(crate) mod config_check;
pub(crate) mod listed;
pub(crate) mod markers;
pub(crate) mod member;
mod open;
mod overflowed;
pub(crate) mod unused;

use std::collections::BTreeSet;
use std::sync::Arc;

use leveret_cluster::version::OLDEST_SERVED;
use leveret_cluster::{OpenError, Recovered};
use leveret_config::Config;
use leveret_storage::disk::{Disk, HostDisk};
use leveret_topology::{CloseConnection, Command};

use crate::membership::upgrade::migration;
use crate::{Node, StartError, StartReport};

/// Opens the data directory and recovers a standalone node from it. Starts no task.
///
/// # Errors
/// The store cannot be opened or is inconsistent, or the definitions cannot be imported.
pub fn start_standalone(
    config: Config,
    memory_bytes: u64,
    disk: Arc<dyn Disk>,
    validator: crate::tools::definitions::ParameterValidator,
) -> Result<(Node, StartReport), StartError> {
    let (node, report, _) = Node::open_on(config, memory_bytes, disk, false)?;
    node.definitions().set_validator(validator);
    if let Err(error) = node.finish_standalone_start(report.keeps_transient) {
        // Close cleanly, or the next start would treat this as a crash.
        node.storage.checkpoint_and_close_store();
        return Err(error);
    }
    if !report.recovery.clean {
        node.storage.save_stream_offsets();
    }
    Ok((node, report))
}

/// Starts a standalone node on `disk`, with 1 GiB of memory.
#[cfg(test)]
pub(crate) fn start_test_node(
    config: Config,
    disk: Arc<dyn Disk>,
) -> Result<(Node, StartReport), StartError> {
    start_standalone(config, 1 << 30, disk, leveret_client::link::check_import)
}

impl Node {
    /// Opens the store of a cluster member. The caller starts the replicated groups.
    pub(crate) fn open_member_store(
        config: Config,
        memory_bytes: u64,
    ) -> Result<(Node, StartReport, Recovered), StartError> {
        Self::open_on(config, memory_bytes, Arc::new(HostDisk), true)
    }

    pub(crate) fn open_on(
        config: Config,
        memory_bytes: u64,
        disk: Arc<dyn Disk>,
        clustered: bool,
    ) -> Result<(Node, StartReport, Recovered), StartError> {
        let rules = crate::metadata::restrictions::Rules::new(&config)
            .map_err(crate::base::start_error::refused)?;
        migration::check_space(&config, &*disk)?;
        let opened = open::open(config, memory_bytes, &disk, clustered)?;
        let node = Node::new(opened.base, opened.mode, rules, opened.groups, disk);
        if let Some(version) = opened.report.migrates_from {
            // A failure must not be followed by a checkpoint, which would have the new form.
            let migrated = node.upgrade().migrate_store(version);
            migrated.map_err(|error| StartError::Migration(error.to_string()))?;
        } else if clustered {
            // An empty member learns only from its cluster whether it may have a later version.
            let raised = node.store().raise_data_version(OLDEST_SERVED);
            raised.map_err(OpenError::from)?;
        }
        if !clustered {
            node.messages().protect_job_numbers();
        }
        if opened.report.keeps_transient {
            // The journal's later records refer to the kept messages.
            let checkpointed = node.storage.checkpoint();
            checkpointed.map_err(|error| OpenError::Restore {
                group: leveret_cluster::METADATA_GROUP,
                source: error.into(),
            })?;
        }
        overflowed::enqueue_again(&node, opened.overflowed)?;
        Ok((node, opened.report, opened.recovered))
    }

    /// Finishes a standalone start: journals the restart marker, creates the default content of an
    /// empty store, and imports the configured definitions.
    fn finish_standalone_start(&self, keeps_transient: bool) -> Result<(), StartError> {
        self.metadata.set_version(&self.base.topology.read());
        if keeps_transient {
            self.close_earlier_connections()?;
        } else {
            let logged = self.base.topology.lock_metadata().log_restart();
            logged.map_err(StartError::Metadata)?;
        }
        // No command was ever applied, so this is a new node.
        let is_new = self.base.topology.metadata_index() == 1;
        if is_new {
            let raised = self
                .base
                .store
                .raise_data_version(leveret_cluster::version::initial());
            raised.map_err(OpenError::from)?;
        }
        // Any other node that lacks the default content has had it deleted, so no command may
        // precede it.
        if is_new && self.definitions.needs_default_content() {
            let commands = self.definitions.default_content()?;
            self.metadata
                .submit_default_content(&commands)
                .map_err(StartError::Metadata)?;
        }
        self.metadata
            .record_standalone_version()
            .map_err(StartError::Metadata)?;
        for group in self.queues.groups() {
            // Drop what expired while the node was down.
            let follow_up = group.tick(self.now_ms());
            self.queues.run_follow_up(follow_up, self.now_ms());
        }
        self.event_exchange.enable_at_start();
        self.definitions.load_definitions()
    }

    /// Ends the exclusive queues of the connections that did not close before the last stop.
    fn close_earlier_connections(&self) -> Result<(), StartError> {
        let owners = BTreeSet::from_iter(
            self.base
                .topology()
                .queues()
                .filter_map(|queue| queue.exclusive_owner),
        );
        for connection in owners {
            let close = Command::CloseConnection(CloseConnection { connection });
            self.metadata
                .submit_and_wait(&close)
                .map_err(StartError::Metadata)?;
        }
        Ok(())
    }

    /// Finishes a cluster member's start: creates the default content if `first` is set and it is
    /// missing, then imports the configured definitions. Blocks until a majority commits.
    ///
    /// # Errors
    /// Returns an error if there is no majority or the definitions cannot be imported.
    pub(crate) fn finish_cluster_start(&self, first: bool) -> Result<(), StartError> {
        if first && self.definitions.needs_default_content() {
            for command in self.definitions.default_content()? {
                self.metadata
                    .submit_and_wait(&command)
                    .map_err(StartError::Metadata)?;
            }
        }
        self.event_exchange.enable_at_start();
        self.definitions.load_definitions()?;
        self.metadata.set_started();
        Ok(())
    }
}
