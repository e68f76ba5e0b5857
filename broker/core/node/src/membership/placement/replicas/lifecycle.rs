//! Starts and stops this node's member of a queue group.

use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::MemberId;
use leveret_cluster::RecoveredGroup;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::generation_of;
use leveret_raft_engine::start_group;

use crate::membership::placement::{LifecycleError, Replicas};
use crate::replicas::groups::HostedGroup;
use crate::replicas::state_machines::QueueMachine;

/// Timeout for the tasks of a stopped group to finish.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Poll interval while those tasks finish.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Replicas {
    /// Starts this node's member of a queue group.
    pub(crate) async fn run_group(
        &self,
        hosted: &HostedGroup,
        me: MemberId,
        recovered: RecoveredGroup,
    ) -> Result<(), LifecycleError> {
        let generations = self.groups.generations();
        let group = hosted.group.id();
        let generation = generation_of(me);
        hosted.group.set_generation(generation);
        let clock = self.base.clock.clone();
        let now_ms = Box::new(move || clock.now_ms());
        let machine = QueueMachine::new(Arc::clone(&hosted.group), now_ms, generation);
        let logged = recovered.index.member();
        let staged = if logged == Some(me) {
            leveret_replication::transfer::staged_records(&recovered)
        } else {
            Vec::new()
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
            let state = Arc::clone(&hosted.group);
            leveret_host::spawn_blocking(move || {
                leveret_replication::transfer::restage(&state, &staged)
            })
            .await?;
        }
        self.repair.guard(&raft);
        generations.service.add(raft.clone());
        hosted.raft.set(raft);
        Ok(())
    }

    /// Stops this node's member of a queue group, and returns it once it writes nothing more.
    pub(super) async fn stop_group(
        &self,
        hosted: &HostedGroup,
    ) -> Result<Option<Arc<NodeGroup>>, LifecycleError> {
        let Some(old) = hosted.raft.take() else {
            return Ok(None);
        };
        let service = &self.groups.generations().service;
        service.remove(u16::try_from(old.group().0).unwrap_or(u16::MAX));
        hosted.group.step_down();
        hosted.not_led_by(self.groups.id());
        hosted.clear_leader_lease();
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
