//! Saves a job's progress in its task in the metadata, from which another node can resume it.

use serde_json::json;

use super::{Job, Plan, Progress, TaskVersion};
use crate::queues::search::unavailable;
use crate::tools::messages::Result;
use crate::tools::messages::access::SavedCaller;
use crate::tools::messages::resume::{SavedJob, task_name};

impl Job {
    /// Stores the progress in the job's task, if it has one.
    pub(super) fn save(&self, progress: &Progress) -> Result<()> {
        let Some(mut version) = self.task.get() else {
            return Ok(());
        };
        let saved = self.write_task(version.revision, progress);
        self.has_open_batch
            .set(self.has_open_batch.get() || saved.is_err());
        // After any failure the stored task decides which node continues.
        saved.map_err(|refusal| unavailable(refusal.text))?;
        version.revision += 1;
        self.task.set(Some(version));
        Ok(())
    }

    fn write_task(&self, revision: u64, progress: &Progress) -> Result<()> {
        let status = self.status.lock().clone();
        let saved = SavedJob {
            node: self.tools.own_id(),
            plan: Plan {
                caller: SavedCaller::of(&self.caller),
                ..self.plan.clone()
            },
            status,
            progress: progress.clone(),
        };
        let mut saved = json!(saved);
        // Each node parses, checks and copies the task. A list would be 3,000 values.
        saved["progress"]["removals"] = saved["progress"]["removals"].to_string().into();
        self.tools
            .change_task(task_name(self.plan.number), revision, Some(saved))
    }

    /// Gives the job a task, unless it has one or needs none.
    pub(super) fn create_task(&self, progress: &Progress) -> Result<()> {
        let base = &self.tools.base;
        // A delete must be able to free a full disk.
        let frees_disk = self.plan.destination.is_none() && base.alarms().disk();
        let needs_none = self.task.get().is_some() || self.plan.order.dry_run || frees_disk;
        if needs_none {
            return Ok(());
        }
        self.write_task(0, progress)?;
        let created = base
            .topology()
            .task(&task_name(self.plan.number))
            .map(|task| task.id);
        let id = created.ok_or_else(|| unavailable("another node has ended the job"))?;
        self.task.set(Some(TaskVersion { id, revision: 1 }));
        Ok(())
    }
}
