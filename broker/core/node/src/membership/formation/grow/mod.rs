//! Converts a standalone node, with its data, into the first member of a new cluster.
//!
//! - `accept` answers a node that runs `join_cluster` against this one, and `listed` handles a
//!   start with a list of nodes.
//! - `convert` builds the Raft groups' first checkpoints from the running node.
//! - `files` switches the data directory over to them, atomically.
//!
//! See `docs/internals/bootstrap.md`.

mod convert;
mod files;
pub(super) mod listed;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use leveret_cluster::bootstrap::standalone::Convert;
use leveret_cluster::ids::DiskId;
use leveret_cluster::name::NodeName;
use leveret_config::Config;
use leveret_storage::disk::HostDisk;

use crate::base::data_dir::DataDirError;
use crate::membership::formation::{ConversionError, Formation};
use crate::metadata::restore_hold::is_held;
use crate::{Base, Presence};

/// The disk id that a standalone node gets as the first member of a cluster. It follows from the
/// journal's random UUID, so that a copy from before the conversion finds itself in a roster.
pub(super) fn disk_id(base: &Base) -> DiskId {
    let uuid = u128::from_le_bytes(base.store().journal().uuid());
    DiskId(((uuid >> 64) as u64 ^ uuid as u64).max(1))
}

/// Completes a conversion that was committed, or discards one that was not. Call at every start,
/// before the store is opened.
///
/// # Errors
/// Returns an error if a file cannot be changed. The next start tries again.
pub fn finish_conversion(config: &Config) -> Result<(), DataDirError> {
    files::finish(config, &(Arc::new(HostDisk) as _))
}

impl Formation {
    /// Handles the requests of joining nodes, one at a time.
    pub(super) fn conversion_handler(self: &Arc<Self>) -> Convert {
        let stop = Arc::clone(self.base.stop());
        let this = Arc::new(parking_lot::Mutex::new(Arc::downgrade(self)));
        Box::new(move |joiner| {
            if stop.is_converting() {
                // The listener outlives the node until the process restarts.
                return Box::pin(async { Ok(()) });
            }
            let this = Arc::clone(&this);
            let accepted = leveret_host::spawn_blocking(move || {
                let serialized = this.lock();
                let this = serialized.upgrade().ok_or("it is shutting down")?;
                this.accept(&joiner).map_err(|e| e.to_string())
            });
            Box::pin(async move { accepted.await.map_err(|e| e.to_string())? })
        })
    }

    /// Agrees to become the first member of a cluster that `joiner` will join, and makes the server
    /// shut down for that. Blocks. Calls must not overlap.
    ///
    /// # Errors
    /// Returns the reason for a refusal. The node then continues to serve.
    fn accept(&self, joiner: &NodeName) -> Result<(), ConversionError> {
        if self.base.stop().is_converting() {
            return Ok(());
        }
        let guard = self
            .admin_lock
            .try_acquire("join_cluster")
            .map_err(ConversionError::Busy)?;
        if self.base.serving_state().presence() != Presence::Here || self.base.stop().is_exiting() {
            return Err(ConversionError::NotServing);
        }
        // A node that has just learned that it has a cluster member's name must not form another
        // one.
        if self.base.stop().restart_state().is_some() {
            return Err(ConversionError::Restarting);
        }
        // A cluster might refuse the backup's largest message, and the conversion cannot be undone.
        if let Some(vhost) = self.base.topology().vhosts().find(|vhost| is_held(vhost)) {
            return Err(ConversionError::UnfinishedRestore(
                vhost.name().as_str().to_string(),
            ));
        }
        for group in self.queues.groups() {
            // The group's lock must be released before the topology's is taken.
            let checked = convert::check_sizes(&self.base, &group.lock_machine());
            checked.map_err(|error| error.describe(&self.base.topology()))?;
        }
        let groups = self.queues.groups().iter();
        convert::check_space(
            &self.base,
            groups.map(|g| g.lock_machine().unjournaled_bytes()).sum(),
        )?;
        tracing::info!(
            %joiner,
            "another node joins this standalone node; disconnecting the clients and restarting as the first member of a cluster"
        );
        if let Some(guard) = guard {
            guard.hold_until_exit();
        }
        self.base.stop().request_conversion();
        Ok(())
    }

    /// Closes the store of a node that has shut down in order, and first converts its data if
    /// another node is joining it. Call after the clients are disconnected and the maintenance
    /// thread has stopped. Blocks.
    pub fn close_store(&self) {
        if !self.base.stop().is_converting() {
            return self.storage.checkpoint_and_close_store();
        }
        if let Err(error) = self.convert_on(&HostDisk) {
            tracing::error!(
                %error,
                "cannot become the first member of a cluster; restarting standalone, which loses non-durable queues and transient messages. Correct the cause and run join_cluster again"
            );
        }
    }
}
