//! Removes nodes from the cluster (`forget_cluster_node`), and detects this node's own removal.

use std::sync::atomic::Ordering;
use std::time::Duration;

use leveret_cluster::founding::driver::is_forgotten;
use leveret_cluster::name::NodeAddress;
use leveret_cluster::{METADATA_GROUP, MIRRORED_DURABLE};
use leveret_topology::{ChangeNode, Command, NodeState};

use crate::cluster::ClusterNode;
use crate::groups::member_ids::current_change;
use crate::membership::driver::RECONCILE_INTERVAL;
use crate::placement::removal_obstacle;

/// The error with which a node stops when it learns that it was removed.
pub const FORGOTTEN: &str = "this node was removed from the cluster (forget_cluster_node): it may join again with an empty data folder";

impl ClusterNode {
    /// Removes a node for good and waits until no group has it. Blocks: do not call on a runtime
    /// thread.
    ///
    /// # Errors
    /// Returns the reason for a refusal, or what the removal still waits for at the timeout.
    pub fn forget(&self, name: &str, timeout: Duration) -> Result<(), String> {
        self.forget_reporting(name, timeout, &mut Vec::new())
    }

    /// Like [`Self::forget`], and adds a sentence to `losses` for each group that loses messages.
    ///
    /// # Errors
    /// As for [`Self::forget`].
    pub fn forget_reporting(
        &self,
        name: &str,
        timeout: Duration,
        losses: &mut Vec<String>,
    ) -> Result<(), String> {
        let node = self.node().ok_or("this node is shutting down")?;
        let known = self.node_named(name);
        let known = known.ok_or_else(|| format!("{name} is no member of this cluster"))?;
        if known.id == self.id() {
            return Err(format!(
                "{name} cannot remove itself: use another member of the cluster"
            ));
        }
        self.check_removable(known.id, name)?;
        // A node that fails while its replicas move may return, so nothing is given up for it.
        let is_given_up = !self.detector().reachable_nodes().contains(&known.id);
        let forget = Command::ForgetNode(ChangeNode { node: known.id });
        node.propose_and_wait(&forget)
            .map_err(|refusal| refusal.text)?;
        let until = leveret_host::now() + timeout;
        while node.topology().node(known.id).is_some() {
            if let Some(cluster) = node.cluster().filter(|_| is_given_up) {
                cluster.rescue_groups(&node, known.id, losses);
            }
            if let Some(obstacle) = removal_obstacle(&node.topology(), known.id, is_given_up) {
                return Err(format!(
                    "{name} is being removed, but {obstacle}. Start those nodes, or run \
                     forget_cluster_node for each of them, which loses the messages that only they have"
                ));
            }
            if leveret_host::now() >= until {
                let under_way = current_change(&node.topology()).map(|n| (n.name.clone(), n.state));
                return Err(match under_way {
                    Some((other, NodeState::Joining)) => format!(
                        "{name} will be removed once {other} has joined. Start that node, or forget it too"
                    ),
                    _ => format!(
                        "{name} is being removed; some groups still have it as a member. The removal continues in the background"
                    ),
                });
            }
            leveret_host::thread::sleep(RECONCILE_INTERVAL / 5);
        }
        Ok(())
    }

    /// Checks that the remaining voters have a reachable majority without node `id`.
    ///
    /// # Errors
    /// Returns an error that names the missing nodes.
    pub(crate) fn check_removable(&self, id: u64, name: &str) -> Result<(), String> {
        if let Some(reason) = self.missing_majority() {
            return Err(reason);
        }
        // The base groups have more voters than the metadata group in a cluster of over five nodes.
        self.check_majority_without(METADATA_GROUP, id, name)?;
        self.check_majority_without(MIRRORED_DURABLE, id, name)
    }

    fn check_majority_without(&self, group: u32, id: u64, name: &str) -> Result<(), String> {
        let (up, mut stay) = (self.up_nodes(), self.voters_of(group));
        stay.remove(&id);
        if stay.intersection(&up).count() * 2 <= stay.len() {
            let missing = stay.difference(&up).map(|id| self.name_of(*id));
            let missing: Vec<String> = missing.collect();
            return Err(format!(
                "without {name} the cluster would have {} nodes and no majority of them is there: start {} first",
                stay.len(),
                missing.join(", ")
            ));
        }
        Ok(())
    }

    /// Asks the known members whether this node was removed, which would explain why none is
    /// reachable.
    pub(crate) async fn ask_whether_forgotten(&self) {
        let (Some(peers), Some(identity), Some(sources), Some(node)) = (
            self.peers(),
            self.directory.identity(),
            self.directory.sources(),
            self.node(),
        ) else {
            return;
        };
        let known = self.directory.known(&node.topology());
        let mut addresses: Vec<NodeAddress> = known.into_iter().map(|p| p.address).collect();
        addresses.extend(sources.configured.iter().cloned());
        if is_forgotten(peers, identity, &addresses).await {
            self.mark_forgotten();
        }
    }

    pub(super) fn mark_forgotten(&self) {
        // `SeqCst` pairs with `leave`, which accesses the two flags in the opposite order.
        if !self.membership.forgotten.swap(true, Ordering::SeqCst)
            && !self.membership.is_leaving.load(Ordering::SeqCst)
        {
            self.stop_as_forgotten();
        }
    }

    /// Stops this node because it was removed from its cluster.
    pub fn stop_as_forgotten(&self) {
        if let Some(node) = self.node() {
            tracing::error!("{FORGOTTEN}");
            node.stop().request(FORGOTTEN);
        }
    }

    /// Whether this node was removed from its cluster.
    pub fn was_forgotten(&self) -> bool {
        self.membership.forgotten.load(Ordering::SeqCst)
    }
}
