//! Resumes interrupted jobs from their tasks in the metadata.
//!
//! A job stays with its node unless that is marked down or has left the cluster. Such a node may
//! still run, but its next save fails, and the destinations drop its last batch by its receipts.

use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::NodeId;
use leveret_queue::Receipt;
use leveret_topology::{ChangeTask, Command, QueueInfo, Task};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::job::{Job, Plan, Progress, TaskVersion};
use super::jobs::Status;
use super::{Messages, Result};
use crate::queues::search::unavailable;
use crate::replicas::leadership::assignment::{Assignment, serves_jobs};

/// The state of an unfinished job that no reachable node runs.
pub(super) const INTERRUPTED: &str = "interrupted";
/// The start of the name of a job's task. The job's id follows.
const TASK_PREFIX: &str = "job ";
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The value of a job's task.
#[derive(Serialize, Deserialize)]
pub(super) struct SavedJob {
    /// The id of the node that runs the job, or 0 for a standalone node.
    pub node: NodeId,
    pub plan: Plan,
    pub status: Status,
    pub progress: Progress,
}

/// The value of a task that only keeps the receipts of a finished job.
#[derive(Serialize, Deserialize)]
struct Ended {
    /// A queue time.
    ended_ms: u64,
}

fn is_unfinished_job(task: &Task<'_>) -> bool {
    task.name.starts_with(TASK_PREFIX) && Ended::deserialize(task.value).is_err()
}

pub(super) fn task_name(number: u64) -> String {
    format!("{TASK_PREFIX}{number:012x}")
}

impl Messages {
    /// Resumes the interrupted jobs that fall to this node. Never returns, and sleeps while there
    /// are no jobs.
    pub async fn resume_jobs(self: Arc<Self>) {
        loop {
            let index = self.base.metadata_index();
            let has_jobs = self
                .base
                .topology()
                .tasks()
                .any(|task| is_unfinished_job(&task));
            if has_jobs {
                let tools = Arc::clone(&self);
                let _ = leveret_host::spawn_blocking(move || tools.resume_due()).await;
            } else {
                self.base.metadata_changed(index).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) fn own_id(&self) -> NodeId {
        self.queues
            .cluster()
            .map_or(NodeId(0), |cluster| cluster.groups.id())
    }

    /// Replaces or deletes the task of a job, and waits until that is durable or committed.
    pub(super) fn change_task(
        &self,
        name: String,
        revision: u64,
        value: Option<Value>,
    ) -> Result<()> {
        let command = Command::ChangeTask(ChangeTask {
            name,
            revision,
            value,
        });
        if self.metadata.submit_and_wait(&command)?.1.is_some() {
            let journal = self.base.store.journal();
            journal
                .wait_durable(journal.end())
                .map_err(|error| unavailable(error.to_string()))?;
        }
        Ok(())
    }

    /// Ends a job's task, and deletes the tasks that have kept their receipts long enough.
    pub(super) fn end_task(&self, number: u64, revision: u64, keeps_receipts: bool) -> Result<()> {
        let now_ms = self.base.queue_time.now_ms();
        let ended = keeps_receipts.then(|| json!(Ended { ended_ms: now_ms }));
        self.change_task(task_name(number), revision, ended)?;
        let expired = Vec::from_iter(self.base.topology().tasks().filter_map(|task| {
            let age_ms = now_ms.saturating_sub(Ended::deserialize(task.value).ok()?.ended_ms);
            (age_ms > Receipt::KEPT_MS).then(|| (task.name.to_owned(), task.revision))
        }));
        expired
            .into_iter()
            .try_for_each(|(name, revision)| self.change_task(name, revision, None))
    }

    fn saved_jobs(&self) -> Vec<(TaskVersion, SavedJob)> {
        let topology = self.base.topology();
        let of_jobs = topology.tasks().filter(is_unfinished_job);
        let saved = of_jobs.filter_map(|task| {
            let version = TaskVersion {
                id: task.id,
                revision: task.revision,
            };
            Some((version, SavedJob::deserialize(task.value).ok()?))
        });
        saved.collect()
    }

    fn source_of(&self, saved: &SavedJob) -> Option<Arc<QueueInfo>> {
        self.base.topology().queue_by_id(saved.plan.queue).cloned()
    }

    /// The statuses that a queue's unfinished jobs have if no node runs them.
    pub(super) fn saved_statuses(&self, queue: &QueueInfo) -> Vec<Status> {
        let all = self.saved_jobs().into_iter();
        let of_queue = all.filter(|(_, saved)| saved.plan.queue == queue.id);
        let statuses = of_queue.map(|(_, mut saved)| {
            saved.status.state = INTERRUPTED;
            saved.status
        });
        statuses.collect()
    }

    /// Keeps new messages from getting numbers that interrupted jobs will move or delete. A
    /// standalone node must call this before it enqueues anything.
    pub(crate) fn protect_job_numbers(&self) {
        for (_, saved) in self.saved_jobs() {
            if let Some(queue) = self.source_of(&saved)
                && let Some(group) = self.queues.group(queue.group)
            {
                group.with_machine(|machine| {
                    machine.skip_numbers(queue.id, saved.progress.seqs.end)
                });
            }
        }
    }

    fn resume_due(self: &Arc<Self>) {
        let (base, cluster) = (&self.base, self.queues.cluster());
        let leadership = cluster.map(|cluster| &*cluster.leadership);
        let is_current = self.metadata.metadata_is_current(base.now_ms());
        if base.stop().is_requested() || !is_current || !serves_jobs(base, leadership) {
            return;
        }
        for (version, saved) in self.saved_jobs() {
            let is_up = base.topology().node(saved.node).is_some_and(|node| node.up);
            let is_mine = cluster.is_none()
                || saved.node == self.own_id()
                || !is_up && Assignment::current(base, leadership).is_mine(&[&saved.status.id]);
            let has_ended = self.jobs.has_ended(&saved.status.id);
            if !is_mine || has_ended == Some(false) {
                continue;
            }
            // The next poll tries again after a failure.
            let _ = match self.source_of(&saved).filter(|_| has_ended.is_none()) {
                Some(queue) => self.resume(version, saved, queue).map(drop),
                None => self.end_task(
                    saved.plan.number,
                    version.revision,
                    saved.progress.has_changed_nodes,
                ),
            };
        }
    }

    fn resume(
        self: &Arc<Self>,
        version: TaskVersion,
        saved: SavedJob,
        queue: Arc<QueueInfo>,
    ) -> Result {
        let SavedJob {
            node,
            plan,
            mut status,
            mut progress,
        } = saved;
        progress.has_changed_nodes |= node != self.own_id();
        (status.node, status.state) = (self.base.name().to_owned(), "checking");
        let caller = plan.caller.restored();
        let is_administrator = caller.is_administrator;
        let job = Job::new(self, caller, queue, plan, status, Some(version));
        self.spawn_job(job, progress, is_administrator)
    }

    /// Takes a job over, only to remove the messages that it has copied and to end it.
    pub(super) fn cancel_interrupted(self: &Arc<Self>, id: &str) -> Result {
        let ended = || unavailable("the job has just ended");
        let found = self
            .saved_jobs()
            .into_iter()
            .find(|(_, saved)| saved.status.id == id);
        let (version, mut saved) = found.ok_or_else(ended)?;
        let queue = self.source_of(&saved).ok_or_else(ended)?;
        saved.status.is_cancelled = true;
        self.resume(version, saved, queue)
    }
}
