//! Removes nodes from the cluster (`forget_cluster_node`), and detects this node's own removal.

use std::sync::atomic::Ordering;
use std::time::Duration;

use leveret_bytes::{GroupId, NodeId};
use leveret_cluster::bootstrap::driver::is_forgotten;
use leveret_cluster::name::NodeAddress;
use leveret_cluster::{METADATA_GROUP, MIRRORED_DURABLE};
use leveret_topology::{ChangeNode, Command, NodeState};

use crate::membership::members::{Membership, MembershipError};
use crate::membership::placement::removal_obstacle;
use crate::replicas::groups::member_ids::current_change;

/// The error with which a node stops when it learns that it was removed.
pub(crate) const FORGOTTEN: &str = "this node was removed from the cluster (forget_cluster_node): it stops, and can join again only with an empty data directory";

impl Membership {
    /// Removes a node for good and waits until no group has it. Blocks: do not call on a runtime
    /// thread. Adds a sentence to `losses` for each group that loses messages. If the node's
    /// replicas would be given up, `may_give_up` is asked first, with the node's id.
    ///
    /// # Errors
    /// Returns the reason for a refusal, or what the removal still waits for at the timeout.
    pub(crate) fn forget_reporting(
        &self,
        name: &str,
        timeout: Duration,
        may_give_up: &dyn Fn(NodeId) -> Result<(), MembershipError>,
        losses: &mut Vec<String>,
    ) -> Result<(), MembershipError> {
        let (id, is_given_up) = self.prepare_forget(name)?;
        if is_given_up {
            may_give_up(id)?;
        }
        let forget = Command::ForgetNode(ChangeNode { node: id });
        self.metadata.submit_and_wait(&forget)?;
        let until = leveret_host::now() + timeout;
        while self.base.topology().node(id).is_some() {
            if is_given_up {
                self.placement.rescue_groups(id, losses);
            }
            if let Some(obstacle) = removal_obstacle(&self.base.topology(), id, is_given_up) {
                return Err(MembershipError::RemovalBlocked(name.to_string(), obstacle));
            }
            if leveret_host::now() >= until {
                let current =
                    current_change(&self.base.topology()).map(|n| (n.name.clone(), n.state));
                return Err(match current {
                    Some((other, NodeState::Joining)) => {
                        MembershipError::RemovalAwaitsJoin(name.to_string(), other.to_string())
                    }
                    _ => MembershipError::RemovalUnfinished(name.to_string()),
                });
            }
            leveret_host::thread::sleep(leveret_cluster::ticks::BEAT / 4);
        }
        self.await_address_book_without(id);
        Ok(())
    }

    /// Checks that a node can be removed. Returns its id, and whether its replicas are given up
    /// instead of moved.
    pub(crate) fn prepare_forget(&self, name: &str) -> Result<(NodeId, bool), MembershipError> {
        let known = self.rpc.node_named(name);
        let known = known.ok_or_else(|| MembershipError::NotAMember(name.to_string()))?;
        if known.id == self.groups.id() {
            return Err(MembershipError::RemovesItself(name.to_string()));
        }
        self.check_removable(known.id, name)?;
        // A node that fails while its replicas move may return, so nothing is given up for it.
        Ok((known.id, self.is_unreachable(known.id)))
    }

    /// Whether node `id` is unreachable. The status lists a node as down as soon as its connection
    /// breaks, so this waits up to 2 s for the failure detector, and returns `false` after that.
    fn is_unreachable(&self, id: NodeId) -> bool {
        let until = leveret_host::now() + Duration::from_secs(2);
        while self.detector.reachable_nodes().contains(&id) {
            if self.detector.up_nodes().contains(&id) || leveret_host::now() >= until {
                return false;
            }
            leveret_host::thread::sleep(leveret_cluster::ticks::BEAT / 4);
        }
        true
    }

    /// Checks that the remaining voters have a reachable majority without node `id`.
    ///
    /// # Errors
    /// Returns an error that names the missing nodes.
    pub(crate) fn check_removable(&self, id: NodeId, name: &str) -> Result<(), MembershipError> {
        if let Some(reason) = self.detector.missing_majority() {
            return Err(MembershipError::NoMajority(reason));
        }
        // The base groups have more voters than the metadata group in a cluster of over five nodes.
        self.check_majority_without(METADATA_GROUP, id, name)?;
        self.check_majority_without(MIRRORED_DURABLE, id, name)
    }

    fn check_majority_without(
        &self,
        group: GroupId,
        id: NodeId,
        name: &str,
    ) -> Result<(), MembershipError> {
        let (up, mut stay) = (self.detector.up_nodes(), self.holders.voters_of(group));
        stay.remove(&id);
        if stay.intersection(&up).count() * 2 <= stay.len() {
            let missing = stay.difference(&up).map(|id| self.rpc.name_of(*id));
            let missing: Vec<String> = missing.collect();
            return Err(MembershipError::NeededForMajority(
                name.to_string(),
                stay.len(),
                missing.join(", "),
            ));
        }
        Ok(())
    }

    /// Asks the known members whether this node was removed, which would explain why none is
    /// reachable.
    pub(super) async fn ask_whether_forgotten(&self) {
        let known = self.directory.known(&self.base.topology());
        let mut addresses: Vec<NodeAddress> = known.into_iter().map(|p| p.address).collect();
        addresses.extend(self.directory.sources().configured.iter().cloned());
        if is_forgotten(self.rpc.peers(), self.directory.identity(), &addresses).await {
            self.mark_forgotten();
        }
    }

    pub(super) fn mark_forgotten(&self) {
        // `SeqCst` pairs with `leave`, which accesses the two flags in the opposite order.
        if self.forgotten.swap(true, Ordering::SeqCst) || self.is_leaving.load(Ordering::SeqCst) {
            return;
        }
        if self.base.readiness().not_ready_reason().is_none() && self.expects_removal() {
            tracing::info!("{FORGOTTEN}");
            self.base.stop().request_removal();
        } else {
            self.stop_as_forgotten();
        }
    }

    /// Whether this node's own metadata show its removal, so that it was not removed in its absence.
    pub(super) fn expects_removal(&self) -> bool {
        let (topology, id) = (self.base.topology(), self.groups.id());
        topology.forgotten_node(id).is_some()
            || topology
                .node(id)
                .is_some_and(|own| own.state == NodeState::Leaving)
    }

    /// Stops this node because it was removed from its cluster.
    pub(crate) fn stop_as_forgotten(&self) {
        tracing::error!("{FORGOTTEN}");
        self.base.stop().request(FORGOTTEN);
    }

    /// Whether this node was removed from its cluster.
    pub(crate) fn was_forgotten(&self) -> bool {
        self.forgotten.load(Ordering::SeqCst)
    }
}
