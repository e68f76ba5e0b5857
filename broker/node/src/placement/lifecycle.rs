//! Starts and stops this node's member of a queue group.

use std::sync::Arc;
use std::time::Duration;

use leveret_cluster::RecoveredGroup;
use leveret_cluster::raft::network::{Network, RaftService};
use leveret_cluster::raft::node::{NodeGroup, start_group_electing};
use leveret_cluster::raft::types::{MemberId, generation_of};

use crate::Node;
use crate::cluster::{ClusterNode, Mirrored};
use crate::machines::QueueMachine;

/// Timeout for the tasks of a stopped group to finish.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Poll interval while those tasks finish.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl ClusterNode {
    /// Starts this node's member of a queue group.
    pub(crate) async fn run_group(
        &self,
        node: &Arc<Node>,
        mirrored: &Mirrored,
        me: MemberId,
        recovered: RecoveredGroup,
        network: &Network,
        service: &Arc<RaftService>,
    ) -> Result<(), String> {
        let group = mirrored.group.id();
        let generation = generation_of(me);
        mirrored.group.set_generation(generation);
        let clock = Arc::downgrade(node);
        let now_ms = Box::new(move || clock.upgrade().map_or(0, |node| node.now_ms()));
        let machine = QueueMachine::new(Arc::clone(&mirrored.group), now_ms, generation);
        let whose = recovered.index.member();
        let staged = match whose == Some(me) {
            true => leveret_replication::transfer::staged_records(&recovered),
            false => Vec::new(),
        };
        let raft = start_group_electing(
            !self.guards_elections(),
            crate::cluster_config::group_config(node, group, me),
            Arc::clone(node.store()),
            recovered,
            Box::new(machine),
            network.group(group, me),
        )
        .await
        .map_err(|e| e.to_string())?;
        if !staged.is_empty() {
            // Load the staged messages before a leader can offer a snapshot.
            let state = Arc::clone(&mirrored.group);
            leveret_host::spawn_blocking(move || {
                leveret_replication::transfer::restage(&state, &staged)
            })
            .await
            .map_err(|e| e.to_string())?;
        }
        self.guard(&raft);
        service.add(raft.clone());
        mirrored.raft.set(raft);
        Ok(())
    }

    /// Stops this node's member of a queue group, and returns it once it writes nothing more.
    pub(crate) async fn stop_group(
        &self,
        mirrored: &Mirrored,
    ) -> Result<Option<Arc<NodeGroup>>, String> {
        let (_, service) = self.generations.network()?;
        let Some(old) = mirrored.raft.take() else {
            return Ok(None);
        };
        service.remove(u16::try_from(old.group()).unwrap_or(u16::MAX));
        mirrored.group.step_down();
        mirrored.not_led_by(self.id());
        mirrored.clear_leader_lease();
        old.shutdown().await;
        let until = leveret_host::now() + STOP_TIMEOUT;
        while old.may_write() {
            if leveret_host::now() >= until {
                return Err("the tasks of its replica did not stop. Restart this node".to_owned());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(Some(old))
    }
}
