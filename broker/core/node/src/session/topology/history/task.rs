//! The task of a bind: a record in the metadata that all attempts to make one binding share.
//!
//! Each copy has a receipt with the task's id, so the destination drops the copies that it has from
//! an attempt that failed, or from another client's. The task ends when the binding exists. A bind
//! after an unbind therefore has a new id, and copies the history again.

use leveret_amqp_codec::ReplyCode;
use leveret_queue::Receipt;
use leveret_topology::{ChangeBinding, ChangeTask, Command, QueueInfo, Refusal};
use serde_json::{Value, json};

use super::History;
use crate::queues::dedup::digest;

const PREFIX: &str = "history ";
/// Beyond this many tasks of binds that were never repeated, the oldest end.
const ABANDONED_MAX: usize = 256;

/// The name of the task that copies `history` for `bind`.
pub(super) fn name_of(history: &QueueInfo, bind: &ChangeBinding) -> String {
    let [high, low] = digest(b'B', json!(bind.id()).to_string().as_bytes()).0;
    format!("{PREFIX}{} {high:016x}{low:016x}", history.id.0)
}

impl History {
    /// The id of the task with this name, which is created unless it exists. Returns `None` if
    /// another bind has completed it meanwhile.
    pub(super) fn join_task(&self, name: &str) -> Result<Option<u64>, Refusal> {
        self.end_abandoned_tasks();
        let id = || self.base.topology().task(name).map(|task| task.id);
        if let Some(id) = id() {
            return Ok(Some(id));
        }
        match self.change_task(name, 0, Some(json!(self.base.queue_time.now_ms()))) {
            Err(refusal) if refusal.reply_code != ReplyCode::PreconditionFailed => Err(refusal),
            // This bind or another one has created it.
            _ => Ok(id()),
        }
    }

    /// Ends a task if it exists. A failure is harmless: a later bind ends it as abandoned.
    pub(super) fn end_task(&self, name: &str) {
        let revision = self.base.topology().task(name).map(|task| task.revision);
        if let Some(revision) = revision {
            let _ = self.change_task(name, revision, None);
        }
    }

    fn end_abandoned_tasks(&self) {
        let topology = self.base.topology();
        let own = topology
            .tasks()
            .filter(|task| task.name.starts_with(PREFIX));
        let mut begun: Vec<_> = own
            .filter_map(|task| Some((task.value.as_u64()?, task.name.to_owned())))
            .collect();
        drop(topology);
        begun.sort_unstable();
        let oldest_ms = self
            .base
            .queue_time
            .now_ms()
            .saturating_sub(Receipt::HISTORY_KEPT_MS);
        let expired = begun.partition_point(|(began_ms, _)| *began_ms < oldest_ms);
        let abandoned = expired.max(begun.len().saturating_sub(ABANDONED_MAX));
        // Each bind begins one task at most, so this keeps up, and delays no bind for long.
        for (_, name) in &begun[..abandoned.min(2)] {
            self.end_task(name);
        }
    }

    fn change_task(&self, name: &str, revision: u64, value: Option<Value>) -> Result<(), Refusal> {
        let change = Command::ChangeTask(ChangeTask {
            name: name.to_owned(),
            revision,
            value,
        });
        self.metadata.submit_and_wait(&change).map(drop)
    }
}
