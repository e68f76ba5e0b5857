//! Recreates the transient groups whose log a majority has lost. `groups::generations` has the
//! protocol.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::{GroupId, MemberId, NodeId};
use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::{generation_of, node_of};
use leveret_cluster::{RecoveredGroup, is_durable, is_placed};
use leveret_host::Age;
use leveret_topology::{FormGroup, NodeState, Topology};

use crate::membership::placement::{LifecycleError, Replicas};
use crate::replicas::groups::HostedGroup;
use crate::replicas::groups::electable::can_elect;
use crate::replicas::groups::log_reports::LogReport;
use crate::replicas::groups::member_ids::{generation, lacks_log};

/// Retry interval for proposing a generation.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

impl Replicas {
    /// Reports the transient groups whose log this node lacks and those that it leads. On the
    /// metadata leader, also recreates the groups that a majority has lost.
    pub(crate) fn report_transient_logs(self: &Arc<Self>) {
        if !self.groups.is_ready() {
            // The local metadata may be stale.
            return;
        }
        for hosted in self.transient() {
            let group = hosted.group.id();
            let Some(raft) = hosted.raft.get() else {
                if is_placed(group) {
                    self.recreate_if_due(group);
                }
                continue;
            };
            let leads = matches!(raft.role(), Role::Leading { .. } | Role::Elected { .. });
            let report = if lacks_log(&raft) {
                Some(LogReport::Nothing)
            } else {
                let is_needed = self.groups.generations().reports().needs_leader_report(
                    &self.base.topology(),
                    group,
                    leveret_host::now(),
                );
                (leads && is_needed && self.groups.has_leader_lease(hosted))
                    .then_some(LogReport::Led)
            };
            if let Some(report) = report {
                let generation = generation_of(raft.member());
                self.groups.generations().record_report(
                    group,
                    self.groups.id(),
                    generation,
                    report,
                );
                self.rpc.broadcast_log_report(group, generation, report);
            }
            self.recreate_if_due(group);
        }
    }

    fn due_recreation(&self, group: GroupId) -> Option<FormGroup> {
        let leads = self.groups.metadata_leader().is_some();
        let mut losses = self.groups.generations().reports();
        let silence = crate::base::cluster_config::silence(&self.base.config);
        let topology = self.base.topology();
        losses.recreation_due(&topology, group, leads, silence, leveret_host::now())
    }

    fn recreate_if_due(self: &Arc<Self>, group: GroupId) {
        let Some(due) = self.due_recreation(group) else {
            return;
        };
        let mut proposed = self.proposed.lock();
        if proposed
            .get(&group)
            .is_some_and(|at| at.age() < RETRY_INTERVAL)
        {
            return;
        }
        proposed.insert(group, leveret_host::now());
        drop(proposed);
        let this = Arc::clone(self);
        leveret_host::spawn_blocking_on(self.rpc.runtime(), move || this.recreate_if_lost(due));
    }

    /// Proposes a recreation, unless the group's logs show that it can elect a leader. Blocks.
    fn recreate_if_lost(self: &Arc<Self>, due: FormGroup) {
        let (group, generation) = (due.group, due.generation);
        let logs = self.repair.log_ends(group);
        if self.due_recreation(group).as_ref() != Some(&due) {
            return;
        }
        let topology = self.base.topology();
        if can_elect(&topology, group, &logs) {
            return tracing::info!(
                group = group.0,
                "a group of non-durable queues has no leader, but a majority may still have its log; waiting for an election"
            );
        }
        let form = crate::membership::placement::recreating_command(&topology, due);
        drop(topology);
        tracing::warn!(
            group = group.0,
            generation,
            "a majority of the nodes lost the log of a group in a power cut; recreating the group, whose non-durable queues have lost their messages"
        );
        // Never resend it: a late command would empty a group that has recovered.
        self.groups
            .proposals()
            .propose_once(&form, Box::new(|_| ()));
    }

    /// Starts the new generation of each group that the metadata has recreated.
    pub(crate) fn follow_generations(self: &Arc<Self>) {
        for (at, hosted) in self.groups.base_groups().iter().enumerate() {
            let group = hosted.group.id();
            let formed = self.base.topology().formed(group).cloned();
            let (Some(formed), Some(raft)) = (formed, hosted.raft.get()) else {
                continue;
            };
            let now = generation_of(raft.member());
            let begins = formed.members.contains(&raft.member())
                && raft.log().with_index(|index| index.is_empty());
            if (formed.generation > now || (formed.generation == now && begins))
                && self.switching.lock().insert(group)
            {
                let this = Arc::clone(self);
                leveret_host::spawn(async move {
                    if formed.generation > now {
                        let _no_reclaim = this.groups.generations().hold_reclaim();
                        let switched = this.switch_generation(at, formed.generation).await;
                        if let Err(reason) = switched {
                            this.halt(group, reason).await;
                        }
                    }
                    this.initialise(at, formed.members.into_iter().collect())
                        .await;
                    this.switching.lock().remove(&group);
                });
            }
        }
    }

    /// Initialises a recreated group. All named members do so with the same set, and Raft refuses
    /// if the member already has a log.
    async fn initialise(&self, at: usize, members: BTreeSet<MemberId>) {
        let is_current = self.groups.is_ready();
        if !may_initialise(&self.base.topology(), is_current, &members) {
            return;
        }
        let raft = self.groups.base_groups().get(at).and_then(|m| m.raft.get());
        if let Some(raft) = raft.filter(|raft| members.contains(&raft.member())) {
            let _ = raft.initialize(members).await;
        }
    }

    /// Stops the group's current generation on this node and starts a later one.
    async fn switch_generation(&self, at: usize, generation: u32) -> Result<(), LifecycleError> {
        let hosted = self
            .groups
            .base_groups()
            .get(at)
            .ok_or(LifecycleError::NoSuchGroup)?;
        let group = hosted.group.id();
        tracing::warn!(
            group = group.0,
            generation,
            "the group is recreated empty; the messages in its non-durable queues are lost. The queues stay declared, and durable queues are not affected"
        );
        hosted.session.set_leader(None);
        let Some(old) = self.stop_group(hosted).await? else {
            return Ok(());
        };
        self.count_lost_messages(hosted, &old);
        // Drop the log only now: nothing may be applied or appended after the drop.
        old.log().drop_log()?;
        drop(old);
        hosted.group.recreate(generation);
        let me = self.groups.own_member(group, generation);
        self.run_group(hosted, me, RecoveredGroup::default()).await
    }

    /// Counts the messages of the stopped replica `old` as damaged if its group was recreated after
    /// a power cut. Of the running voters that still have the log, only the first one counts.
    pub(super) fn count_lost_messages(&self, hosted: &HostedGroup, old: &NodeGroup) {
        let group = old.group();
        let ended = generation_of(old.member());
        let losses = self.groups.generations().reports();
        let lost_by = losses.lost_by(group, ended, leveret_host::now());
        drop(losses);
        let voters = Vec::from_iter(old.membership().voter_ids().map(node_of));
        let topology = self.base.topology();
        let has_log =
            |id: NodeId| !lost_by.contains(&id) && topology.node(id).is_some_and(|n| n.up);
        let counts = !lost_by.is_empty()
            && !lacks_log(old)
            && generation(&topology, group) > ended
            && !voters
                .into_iter()
                .any(|id| id < self.groups.id() && has_log(id));
        drop(topology);
        if counts {
            hosted.group.count_lost();
        }
    }

    fn transient(&self) -> impl Iterator<Item = &HostedGroup> {
        let groups = self.groups.all_groups();
        groups.filter(|hosted| !is_durable(hosted.group.id()))
    }
}

/// Whether the initial `members` of a generation may start its log. An only member elects itself.
/// If the cluster has grown since, its empty log is that of an older copy, and it would write other
/// entries under the terms and indexes that its peers have. Only current metadata show that.
fn may_initialise(topology: &Topology, is_current: bool, members: &BTreeSet<MemberId>) -> bool {
    let is_initial = |node| members.iter().any(|member| node_of(*member) == node);
    let mut nodes = topology.nodes();
    let has_grown = nodes.any(|n| n.state == NodeState::Member && !is_initial(n.id));
    members.len() > 1 || is_current && !has_grown
}

#[cfg(test)]
mod tests {
    use leveret_cluster::raft::types::member_of;

    use super::*;
    use crate::replicas::groups::node_up;

    #[test]
    fn only_member_does_not_start_its_generation_again_after_growth() {
        let members =
            |count| BTreeSet::from_iter((1..=count).map(|node| member_of(1, NodeId(node), 1)));
        let mut topology = Topology::new();
        node_up(NodeId(1), 1).apply(&mut topology, 1).unwrap();
        assert!(may_initialise(&topology, true, &members(1)));
        assert!(!may_initialise(&topology, false, &members(1)));
        node_up(NodeId(2), 1).apply(&mut topology, 2).unwrap();
        assert!(!may_initialise(&topology, true, &members(1)));
        assert!(may_initialise(&topology, false, &members(2)));
    }
}
