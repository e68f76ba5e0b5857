//! `force_standalone_boot`: the last resort when a majority of the nodes is lost for good. This
//! node becomes a new one-node cluster with the data that it has.
//!
//! The command writes the new cluster's uuid to `cluster/alone` in the data directory, and the
//! process restarts. A start that finds the file makes the node the only member of every group,
//! stores the uuid in its identity, and removes the other nodes from the metadata before it accepts
//! clients. Then it deletes the file. Every step is idempotent, so recovery resumes after a crash
//! at any point.

use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use leveret_bytes::{GroupId, NodeId};
use leveret_cluster::bootstrap::Answer;
use leveret_cluster::bootstrap::message::{self, kind};
use leveret_cluster::identity::{Identity, Phase};
use leveret_cluster::raft::group::Role;
use leveret_cluster::wire::hello::random;
use leveret_cluster::{LogStore, Recovered, is_durable};
use leveret_storage::disk::{Disk, HostDisk};
use leveret_topology::{
    ChangeNode, Command, MoveChange, NodeInfo, NodeState, PlacedReplica, PlacementChange,
    ReplicaState, Topology,
};

use crate::base::data_dir::DataDirError;
use crate::base::data_dir::forced_file::{self, FILE};
use crate::membership::members::{Membership, MembershipError};
use crate::replicas::group_majorities::risk::name_queues;
use crate::replicas::rpc::{self, requests};

requests! {
    /// Announces that the sender is being forced standalone, and asks whether the receiver is too.
    struct ForcedStandalone {} -> bool = FORCED_STANDALONE, IfReachable;
}

/// Timeout for a metadata command that only this node has to commit.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the node must have lacked a majority. It also lacks one briefly after a start or a
/// broken connection.
const MINORITY_MIN: Duration = Duration::from_secs(5);
/// How long the groups may take to elect this node and to apply their logs.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(30);
/// Retry interval for a refused command.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for asking another member which cluster it belongs to.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Makes this node the only member of its groups if that was requested and is not done yet. Returns
/// whether the caller must then call [`Membership::forget_others`]. Call before any peer is
/// connected.
///
/// # Errors
/// Returns an error if a file cannot be read or written, or if the node is not a cluster member.
pub fn begin(
    disk: &dyn Disk,
    dir: &Path,
    identity: &mut Identity,
    store: &LogStore,
    recovered: &mut Recovered,
) -> Result<bool, MembershipError> {
    let failed = |e| DataDirError::io(dir, e);
    let Some(cluster) = forced_file::read(disk, dir).map_err(failed)? else {
        return Ok(false);
    };
    if identity.phase != Phase::Member {
        return Err(MembershipError::NeverJoined(dir.join(FILE)));
    }
    if identity.cluster != cluster {
        let groups = store.stand_alone(recovered).map_err(failed)?;
        identity.cluster = cluster;
        identity.write(disk, dir)?;
        tracing::warn!(
            groups,
            "force_standalone_boot made this node a new cluster; messages that were confirmed without it are lost. Add the other nodes with empty data directories"
        );
    }
    Ok(true)
}

/// The next change that leaves every placed group to node `own` alone. A group of which it has no
/// replica is recreated empty.
pub(crate) fn claim_placed_group(topology: &Topology, own: NodeId) -> Option<PlacementChange> {
    topology.placed_groups().find_map(|(group, placed)| {
        let revision = placed.revision;
        let votes = |r: &PlacedReplica| r.state == ReplicaState::Voter;
        let is_only_initial = matches!(placed.initial[..], [only] if only.node == own);
        if placed
            .replica(own)
            .is_some_and(|r| votes(r) && (r.started || is_only_initial))
        {
            let node = placed.targets().find(|node| *node != own)?;
            return Some(PlacementChange::Remove {
                group,
                revision,
                node,
            });
        }
        if placed.replica(own).is_some() {
            // The replica is being added or removed, and may be complete.
            return Some(PlacementChange::Inherit {
                group,
                revision,
                node: own,
            });
        }
        tracing::warn!(
            group = group.0,
            queues = topology.queues_in(group),
            "force_standalone_boot found no replica of a group on this node; the group's queues \
             stay declared, and their messages are lost"
        );
        let nodes = vec![own];
        Some(PlacementChange::Recreate {
            group,
            revision,
            nodes,
        })
    })
}

impl Membership {
    /// Records that this node is to restart as a one-node cluster. Blocks: do not call on a runtime
    /// thread.
    ///
    /// # Errors
    /// Returns the reason why that is unsafe or could not be recorded.
    pub(crate) fn force_standalone(&self) -> Result<(), MembershipError> {
        if self.detector.missing_majority().is_none() {
            return Err(MembershipError::HasMajority);
        }
        if let Some(name) = self.already_standalone() {
            return Err(MembershipError::PeerIsStandalone(name));
        }
        if self.detector.without_majority() < MINORITY_MIN {
            return Err(MembershipError::TooEarly(MINORITY_MIN.as_secs()));
        }
        let dir = self.base.config.node.data_dir.join("cluster");
        let identity = Identity::read(&HostDisk, &dir)?;
        if identity.is_none_or(|identity| identity.phase != Phase::Member)
            || !self.has_all_durable_logs()
        {
            return Err(MembershipError::IncompleteData);
        }
        // Some groups may have moved on without a leaving node. A node that started without its
        // peers may not know that it is leaving, because its metadata is not applied.
        if self.is_listed_as_leaving() && self.detector.up_nodes().len() > 1 {
            return Err(MembershipError::WasLeaving);
        }
        let cluster = random()?;
        if let Some(name) = self.announce_to_peers() {
            return Err(MembershipError::PeerIsForced(name));
        }
        forced_file::write(&HostDisk, &dir, &cluster).map_err(|e| {
            self.forced_standalone.lock().remove(&self.groups.id());
            DataDirError::io(&dir, e).into()
        })
    }

    /// Records that peer `from` is being forced standalone. Returns whether this node is too.
    pub(crate) fn answer_forced_standalone(&self, from: NodeId) -> bool {
        let mut forced = self.forced_standalone.lock();
        forced.insert(from);
        forced.contains(&self.groups.id())
    }

    /// Tells the peers that this node is being forced standalone, since they cannot ask it while it
    /// restarts. Returns the name of a peer that got the same command, in which case this node
    /// backs off. Of two simultaneous attempts, at least one sees the other.
    fn announce_to_peers(&self) -> Option<String> {
        let own = self.groups.id();
        self.forced_standalone.lock().insert(own);
        let answers = self.rpc.ask_all(&ForcedStandalone {}, rpc::REQUEST_TIMEOUT);
        let mut forced = self.forced_standalone.lock();
        for (node, is_forced) in answers {
            // A peer that does not respond keeps its earlier state.
            if is_forced {
                forced.insert(node);
            } else {
                forced.remove(&node);
            }
        }
        let other = forced.iter().copied().find(|node| *node != own);
        if other.is_some() {
            forced.remove(&own);
        }
        drop(forced);
        other.map(|node| self.rpc.name_of(node))
    }

    /// The name of a member that has already formed a new cluster, if one says so. Clients must not
    /// be served by two clusters.
    fn already_standalone(&self) -> Option<String> {
        let connections = self.rpc.peers();
        let own = connections.me().cluster;
        let members = self.directory.peers(&self.base.topology());
        let others = members.iter().filter(|peer| peer.node != self.groups.id());
        let asked = others.map(|peer| async move {
            let asked = connections.ask(&peer.address, kind::ASK, Vec::new(), REQUEST_TIMEOUT);
            match message::decode_answer(&asked.await.ok()?.1) {
                Ok(Answer::Member { cluster, .. }) if cluster != own => {
                    Some(peer.address.name.to_string())
                }
                _ => None,
            }
        });
        let recovered = self.rpc.block_on(join_all(asked))?;
        recovered.into_iter().flatten().next()
    }

    /// Whether this node has the log of the metadata group and of every durable group. Missing
    /// transient groups are recreated.
    fn has_all_durable_logs(&self) -> bool {
        let durable = |group: &GroupId| is_durable(*group);
        let wanted = 1 + self
            .groups
            .base_groups()
            .iter()
            .map(|m| m.group.id())
            .filter(durable)
            .count();
        let logs = self.groups.rafts().filter(|raft| {
            is_durable(raft.group())
                && !leveret_cluster::is_placed(raft.group())
                && raft.log().with_index(|index| index.last().is_some())
        });
        logs.count() == wanted
    }

    /// Whether the local metadata lists this node as leaving.
    fn is_listed_as_leaving(&self) -> bool {
        let topology = self.base.topology();
        let own = topology.node(self.groups.id());
        own.is_some_and(|info| info.state == NodeState::Leaving)
    }

    /// Gives each durable queue to the group that has its messages. This must precede the first
    /// eras, which remove the queues that the metadata place in other groups.
    async fn find_moved_queues(&self) -> Result<(), MembershipError> {
        let (mut stored, until) = (Vec::new(), leveret_host::now() + REPLAY_TIMEOUT);
        for hosted in Vec::from_iter(self.groups.all_groups()) {
            let group = hosted.group.id();
            // The other replicas are about to be deleted or recreated.
            let is_kept = is_durable(group)
                && self
                    .base
                    .topology()
                    .holders_of(group)
                    .contains(&self.groups.id());
            let Some(raft) = hosted.raft.get().filter(|_| is_kept) else {
                continue;
            };
            let has_log = raft.log().with_index(|index| index.last().is_some());
            while has_log && !matches!(raft.role(), Role::Leading { .. }) {
                if leveret_host::now() >= until {
                    // A replica that has not applied its log must not lose its queues to a stale copy.
                    let topology = self.base.topology();
                    let own = topology.queues().filter(|queue| queue.group == group);
                    stored.extend(own.map(|queue| (group, queue.id, u64::MAX)));
                    break;
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            let queues = hosted.group.stored_queues().into_iter();
            stored.extend(queues.map(|(id, next_seq)| (group, id, next_seq)));
        }
        let changes = self.base.topology().recoveries(&stored);
        for change in changes {
            if let MoveChange::Recover { queues, .. } = &change {
                let queues = name_queues(&self.base.topology(), |queue| {
                    queues.binary_search(&queue.id).is_ok()
                });
                tracing::warn!(
                    queues,
                    "force_standalone_boot found moving queues in another group; they continue from that copy, and any messages that it lacks are lost. Check their contents"
                );
            }
            self.groups
                .submit(&Command::ChangeMoves(change), COMMAND_TIMEOUT)
                .await?;
        }
        Ok(())
    }

    /// Removes all other nodes from the metadata, then deletes the marker file.
    ///
    /// # Errors
    /// Returns the reason for the failure. The next start tries again.
    pub(crate) async fn forget_others(
        &self,
        disk: &dyn Disk,
        dir: &Path,
    ) -> Result<(), MembershipError> {
        if self.is_listed_as_leaving() {
            // The last node stays even if its removal was requested.
            let keep = Command::KeepNode(ChangeNode {
                node: self.groups.id(),
            });
            self.groups.submit(&keep, COMMAND_TIMEOUT).await?;
        }
        let next = || {
            let topology = self.base.topology();
            let stays =
                |info: &&NodeInfo| info.id != self.groups.id() && info.state != NodeState::Leaving;
            // Remove joining nodes first: changes run one at a time, and their join would never
            // finish.
            let first = topology
                .nodes()
                .filter(stays)
                .min_by_key(|info| info.state != NodeState::Joining);
            first.map(|info| info.id)
        };
        let until = leveret_host::now() + COMMAND_TIMEOUT;
        while let Some(other) = next() {
            let forget = Command::ForgetNode(ChangeNode { node: other });
            // Retry: if this node was still joining, it becomes a member shortly, now that all
            // groups have it.
            if let Err(refusal) = self.groups.submit(&forget, COMMAND_TIMEOUT).await {
                if leveret_host::now() >= until {
                    return Err(refusal.into());
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
        self.find_moved_queues().await?;
        let next = || claim_placed_group(&self.base.topology(), self.groups.id());
        let mut until = leveret_host::now() + COMMAND_TIMEOUT;
        while let Some(change) = next() {
            match self.groups.submit(&change.into(), COMMAND_TIMEOUT).await {
                Ok(_) => until = leveret_host::now() + COMMAND_TIMEOUT,
                Err(refusal) if leveret_host::now() >= until => return Err(refusal.into()),
                Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
        disk.remove(&dir.join(FILE))
            .and_then(|()| disk.sync_dir(dir))
            .map_err(|e| DataDirError::io(dir, e).into())
    }
}
