//! Starts and stops this node's member of a queue group.

use std::sync::Arc;
use std::time::Duration;

use leveret_cluster::RecoveredGroup;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::{MemberId, generation_of};
use leveret_raft_engine::start_group;

use crate::membership::placement::{LifecycleError, Replicas};
use crate::replicas::groups::Mirrored;
use crate::replicas::state_machines::QueueMachine;

/// Timeout for the tasks of a stopped group to finish.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Poll interval while those tasks finish.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Replicas {
    /// Starts this node's member of a queue group.
    pub(crate) async fn run_group(
        &self,
        mirrored: &Mirrored,
        me: MemberId,
        recovered: RecoveredGroup,
    ) -> Result<(), LifecycleError> {
        let generations = self.groups.generations();
        let group = mirrored.group.id();
        let generation = generation_of(me);
        mirrored.group.set_generation(generation);
        let clock = self.base.clock.clone();
        let now_ms = Box::new(move || clock.now_ms());
        let machine = QueueMachine::new(Arc::clone(&mirrored.group), now_ms, generation);
        let logged = recovered.index.member();
        let staged = match logged == Some(me) {
            true => leveret_replication::transfer::staged_records(&recovered),
            false => Vec::new(),
        };
        let raft = start_group(
            crate::base::cluster_config::group_config(&self.base, group, me),
            Arc::clone(self.base.store()),
            recovered,
            Box::new(machine),
            generations.network.group(group, me),
        )
        .await?;
        if !staged.is_empty() {
            // Load the staged messages before a leader can offer a snapshot.
            let state = Arc::clone(&mirrored.group);
            leveret_host::spawn_blocking(move || {
                leveret_replication::transfer::restage(&state, &staged)
            })
            .await?;
        }
        self.repair.guard(&raft);
        generations.service.add(raft.clone());
        mirrored.raft.set(raft);
        Ok(())
    }

    /// Stops this node's member of a queue group, and returns it once it writes nothing more.
    pub(super) async fn stop_group(
        &self,
        mirrored: &Mirrored,
    ) -> Result<Option<Arc<NodeGroup>>, LifecycleError> {
        let Some(old) = mirrored.raft.take() else {
            return Ok(None);
        };
        let service = &self.groups.generations().service;
        service.remove(u16::try_from(old.group()).unwrap_or(u16::MAX));
        mirrored.group.step_down();
        mirrored.not_led_by(self.groups.id());
        mirrored.clear_leader_lease();
        old.shutdown().await;
        let until = leveret_host::now() + STOP_TIMEOUT;
        while old.may_write() {
            if leveret_host::now() >= until {
                return Err(LifecycleError::StillRunning);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(Some(old))
    }
}
