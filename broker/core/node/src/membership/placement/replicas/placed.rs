//! Starts and stops this node's replicas of placed groups as the group table changes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use leveret_bytes::{GroupId, MemberId};
use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::{Term, admission_of, generation_of, with_admission};
use leveret_cluster::{Recovered, RecoveredGroup};

use crate::membership::placement::steps::{ReplicaStep, Running, replica_step};
use crate::membership::placement::{LifecycleError, Replicas};
use crate::replicas::groups::HostedGroup;
use crate::replicas::state_machines::QueueMachine;

/// Pause after a replica failed to start.
const START_RETRY_INTERVAL: Duration = Duration::from_secs(5);

impl Replicas {
    /// Starts the placed replicas that recovery found. The metadata may be older than they are.
    pub(crate) async fn resume_placed_groups(
        self: &Arc<Self>,
        recovered: &mut Recovered,
    ) -> Result<(), LifecycleError> {
        let starts = recovered.placed_groups().into_iter().map(|group| {
            let found = recovered.take_raft(group);
            let logged = found.index.member().unwrap_or_default();
            let own = self.groups.own_member(group, generation_of(logged));
            let member = with_admission(own, admission_of(logged));
            self.run_replica(group, member, found)
        });
        try_join_all(starts.collect::<Vec<_>>()).await.map(drop)
    }

    /// Takes the next step for each of this node's placed replicas.
    pub(crate) fn follow_placement(self: &Arc<Self>) {
        // Read before the metadata, which have caught up once it is set.
        let is_ready = self.groups.is_ready();
        // Held throughout, so that no step ends between the look at a replica and the next step.
        let mut busy = self.busy.lock();
        let topology = self.base.topology();
        for (group, _) in topology.placed_groups() {
            // This also gives the node a session with each group that it is not in.
            let Some(hosted) = self.groups.hosted(group).filter(|_| !busy.contains(&group)) else {
                continue;
            };
            let running = hosted.raft.get().map(|raft| Running {
                member: raft.member(),
                is_new: matches!(raft.role(), Role::NoLeader { term: Term(0) }),
            });
            let epoch = self.groups.generations().epoch();
            let step = replica_step(&topology, group, self.groups.id(), epoch, running);
            let Some(step) = step.filter(|_| is_ready && !self.groups.is_stopping()) else {
                continue;
            };
            if matches!(step, ReplicaStep::Recover(_)) && !self.repair.require_recovery() {
                continue;
            }
            busy.insert(group);
            let this = Arc::clone(self);
            leveret_host::spawn(async move {
                let is_next_due = this.take_replica_step(group, step).await;
                this.busy.lock().remove(&group);
                if is_next_due {
                    this.directory.changed();
                }
            });
        }
    }

    /// Returns whether the next step is due at once.
    async fn take_replica_step(self: &Arc<Self>, group: GroupId, step: ReplicaStep) -> bool {
        let Some(hosted) = self.groups.hosted(group) else {
            return false;
        };
        match step {
            ReplicaStep::Start { member, initial } => {
                self.start_replica(group, member, initial).await;
                true
            }
            ReplicaStep::Recover(member) => {
                self.start_replica(group, member, BTreeSet::new()).await;
                true
            }
            ReplicaStep::GiveUp(change) => {
                let damage = Arc::clone(&self.damage);
                let noted = leveret_host::spawn_blocking(move || damage.note_lost_group(group));
                // The loss must be on record before the queues are served without their messages.
                let is_noted = noted.await.is_ok_and(|noted| noted.is_ok());
                let command = change.into();
                if !is_noted
                    || self
                        .groups
                        .submit(&command, START_RETRY_INTERVAL)
                        .await
                        .is_err()
                {
                    tokio::time::sleep(START_RETRY_INTERVAL).await;
                }
                true
            }
            ReplicaStep::Stop => {
                let _no_reclaim = self.groups.generations().hold_reclaim();
                if let Err(reason) = self.delete_replica(hosted).await {
                    self.halt(group, reason).await;
                }
                true
            }
            ReplicaStep::Inherit(member) => {
                let _no_reclaim = self.groups.generations().hold_reclaim();
                if let Err(reason) = self.inherit_replica(hosted, member).await {
                    self.halt(group, reason).await;
                }
                true
            }
            ReplicaStep::Report(change) => {
                self.holders.report_placement(change);
                false
            }
            ReplicaStep::Elect => {
                if let Some(raft) = hosted.raft.get() {
                    raft.start_first_election().await;
                }
                false
            }
        }
    }

    /// Starts a replica without data, or pauses before the caller retries.
    async fn start_replica(
        self: &Arc<Self>,
        group: GroupId,
        member: MemberId,
        initial: BTreeSet<MemberId>,
    ) {
        if let Err(error) = self.create_replica(group, member, initial).await {
            tracing::warn!(
                group = group.0,
                error = error.to_string(),
                "cannot create this node's replica of a group; retrying. The group has one \
                 replica less meanwhile. Check the free disk space"
            );
            tokio::time::sleep(START_RETRY_INTERVAL).await;
        }
    }

    async fn create_replica(
        self: &Arc<Self>,
        group: GroupId,
        member: MemberId,
        initial: BTreeSet<MemberId>,
    ) -> Result<(), LifecycleError> {
        let _no_reclaim = self.groups.generations().hold_reclaim();
        let seeded = self.base.store().seed_group(group, initial)?;
        let started = self.run_replica(group, member, seeded).await;
        match &started {
            Ok(()) => tracing::info!(group = group.0, "created this node's replica of a group"),
            // Reclaim would not keep the records that a leftover checkpoint needs.
            Err(_) => self.remove_files(group).await?,
        }
        started
    }

    async fn inherit_replica(
        self: &Arc<Self>,
        hosted: &HostedGroup,
        member: MemberId,
    ) -> Result<(), LifecycleError> {
        let Some(old) = self.stop_group(hosted).await? else {
            return Ok(());
        };
        let (group, generation) = (old.group(), generation_of(old.member()));
        hosted.group.recreate(generation);
        let (store, now_ms) = (Arc::clone(self.base.store()), self.base.now_ms());
        let replica = Arc::clone(&hosted.group);
        let mut machine = QueueMachine::new(replica, Box::new(move || now_ms), generation);
        let inherit = move || store.inherit_group(old.log(), &mut machine, member);
        let inherited = leveret_host::spawn_blocking(inherit).await?;
        let inherited = inherited.map_err(LifecycleError::Inherit)?;
        self.run_replica(group, member, inherited).await
    }

    async fn run_replica(
        self: &Arc<Self>,
        group: GroupId,
        member: MemberId,
        recovered: RecoveredGroup,
    ) -> Result<(), LifecycleError> {
        let hosted = self
            .groups
            .hosted(group)
            .ok_or(LifecycleError::NoSuchGroup)?;
        self.run_group(hosted, member, recovered).await?;
        if let Some(raft) = hosted.raft.get() {
            leveret_host::spawn(Arc::clone(self).follow_placed_role(raft));
        }
        Ok(())
    }

    /// Follows this node's role for as long as a placed replica runs.
    async fn follow_placed_role(self: Arc<Self>, raft: Arc<NodeGroup>) {
        let Some(hosted) = self.groups.hosted(raft.group()) else {
            return;
        };
        while hosted.raft.is(&raft) && !self.groups.is_stopping() {
            self.roles.follow_role_of(hosted, &raft).await;
        }
    }

    async fn delete_replica(&self, hosted: &HostedGroup) -> Result<(), LifecycleError> {
        let group = hosted.group.id();
        let Some(old) = self.stop_group(hosted).await? else {
            return Ok(());
        };
        self.count_lost_messages(hosted, &old);
        drop(old);
        self.remove_files(group).await?;
        // The messages stay live until no checkpoint refers to them.
        hosted.group.recreate(0);
        hosted.not_led_by(self.groups.id());
        tracing::info!(group = group.0, "deleted this node's replica of a group");
        Ok(())
    }

    async fn remove_files(&self, group: GroupId) -> Result<(), LifecycleError> {
        let store = Arc::clone(self.base.store());
        let removed =
            leveret_host::spawn_blocking(move || store.remove_placed_group(group)).await?;
        removed.map_err(LifecycleError::Delete)?;
        self.base.bodies().index().forget(group);
        Ok(())
    }
}
