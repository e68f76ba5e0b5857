//! Runs one replay, move, copy or delete.
//!
//! The first pass checks every match and changes nothing. The second reserves a batch, publishes
//! its copies, and removes the messages whose copies are committed. The job saves its
//! [`Progress`] between these two steps, so that `resume` can continue it. If it has not removed
//! every match, a third pass counts those that are still in the queue.

mod check;
mod execute;
mod task;

use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_amqp_codec::ReplyCode;
use leveret_audit::{Origin, Pending};
use leveret_bytes::QueueId;
use leveret_host::Age;
use leveret_queue::Seq;
use leveret_stats::plan::Harm;
use leveret_topology::{QueueInfo, QueueType, Refusal};
use parking_lot::Mutex;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::access::SavedCaller;
use super::jobs::{Order, STALL_TIMEOUT, Status};
use super::publish::{Destination, Publisher};
use super::{Caller, Messages, Result, record};
use crate::queues::search::{Mode, Page, Scan, unavailable};

/// The limit on the queues that a status names.
pub(super) const DESTINATIONS_MAX: usize = 100;
/// A job is cancelled if the command that waits for it has not polled for this long.
pub(super) const CALLER_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause before an interrupted job may resume on the same node.
const RESUME_DELAY: Duration = Duration::from_secs(2);

/// The part of a job that never changes.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Plan {
    /// Identifies the job's reservations.
    pub number: u64,
    pub queue: QueueId,
    pub order: Order,
    pub destination: Option<Destination>,
    /// The destinations may drop messages for their length limits.
    #[serde(default)]
    pub allows_drops: bool,
    /// Unacknowledged messages do not match.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub takes_only_waiting: bool,
    /// What the user has confirmed. A job that resumes keeps only its range, in [`Progress`].
    #[serde(skip)]
    pub confirmed: Option<Harm>,
    pub caller: SavedCaller,
    pub origin: Option<Origin>,
    /// The queue time at which the conditions on a message's age apply.
    pub started_ms: u64,
}

/// How far a job has come.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Progress {
    /// The numbers of the messages that are left to examine.
    pub seqs: Range<Seq>,
    /// The matches that are left, or `None` until all are checked.
    left: Option<u64>,
    /// The numbers and sizes of the last batch, which is copied and may still be in the source.
    #[serde(deserialize_with = "list_or_its_text")]
    removals: Vec<(Seq, u32)>,
    /// Another node has run the job before, and may still resend a batch.
    pub has_changed_nodes: bool,
}

fn list_or_its_text<'de, D: Deserializer<'de>>(
    input: D,
) -> std::result::Result<Vec<(Seq, u32)>, D::Error> {
    let list = match Value::deserialize(input)? {
        Value::String(text) => serde_json::from_str(&text),
        list => serde_json::from_value(list),
    };
    list.map_err(serde::de::Error::custom)
}

impl Default for Progress {
    fn default() -> Self {
        Progress {
            seqs: 0..Seq::MAX,
            left: None,
            removals: Vec::new(),
            has_changed_nodes: false,
        }
    }
}

/// The task in the metadata that has a job's progress.
#[derive(Clone, Copy)]
pub(super) struct TaskVersion {
    pub id: u64,
    pub revision: u64,
}

pub(super) struct Job {
    tools: Arc<Messages>,
    caller: Caller,
    pub status: Arc<Mutex<Status>>,
    started: Instant,
    /// The age that the job had at `started`.
    earlier_ms: u64,
    /// The second of the job in which an external backend's decisions were last discarded.
    checked_s: Cell<u64>,
    pub queue: Arc<QueueInfo>,
    pub plan: Plan,
    task: Cell<Option<TaskVersion>>,
    /// Messages may be in both queues, so a temporary failure must not end the job.
    has_open_batch: Cell<bool>,
}

impl Job {
    /// A job with a `task` is one that resumes.
    pub fn new(
        tools: &Arc<Messages>,
        caller: Caller,
        queue: Arc<QueueInfo>,
        plan: Plan,
        status: Status,
        task: Option<TaskVersion>,
    ) -> Job {
        Job {
            tools: Arc::clone(tools),
            caller,
            status: Arc::new(Mutex::new(status)),
            started: leveret_host::now(),
            earlier_ms: tools
                .base
                .queue_time
                .now_ms()
                .saturating_sub(plan.started_ms),
            checked_s: Cell::new(0),
            queue,
            plan,
            task: Cell::new(task),
            has_open_batch: Cell::new(task.is_some()),
        }
    }

    pub fn publisher(&self) -> Option<Publisher<'_>> {
        let destination = self.plan.destination.as_ref()?;
        Some(Publisher {
            tools: &self.tools,
            caller: &self.caller,
            source: &self.queue,
            destination,
            is_move: self.removes(),
            allows_drops: self.plan.allows_drops,
            receipts: None,
        })
    }

    fn work(&self, mut progress: Progress) -> Result<()> {
        if self.task.get().is_some() {
            // Of the nodes that try to resume the job, only one gets past this.
            self.save(&progress)?;
            // A removal under the job's own number would release the batch that it sends again.
            if !progress.removals.is_empty() {
                self.remove(!self.plan.number, std::mem::take(&mut progress.removals))?;
            }
            if let Some(user) = self
                .caller
                .external
                .as_ref()
                .filter(|_| !self.is_cancelled())
            {
                self.caller.forget_decisions()?;
                user.log_in_again(&self.tools)?;
            }
        }
        if progress.left.is_none() {
            self.has_open_batch.set(false);
            self.check_user()?;
            self.check(&mut progress)?;
            self.save(&progress)?;
        }
        if self.plan.order.dry_run {
            return Ok(());
        }
        self.execute(&mut progress)?;
        self.check_none_left(&progress)
    }

    /// Ends a resumed job whose user cannot be confirmed. An open batch is moved first, because it
    /// would otherwise stay in both queues.
    fn check_user(&self) -> Result<()> {
        let must_finish =
            self.has_open_batch.get() && self.removes() && self.plan.destination.is_some();
        match &self.caller.external {
            Some(user) if !must_finish && !self.is_cancelled() => user.check_confirmed(&self.tools),
            _ => Ok(()),
        }
    }

    /// Whether the job is left to its task after this failure, instead of ending. If the job ends
    /// for lack of progress, `failure` gets that as its text.
    fn is_interrupted_by(&self, failure: &mut Refusal) -> bool {
        let Messages { base, metadata, .. } = &*self.tools;
        let is_node_away =
            base.stop().is_requested() || !metadata.metadata_is_current(base.now_ms());
        let may_resume = self.task.get().is_some()
            && failure.reply_code == ReplyCode::InternalError
            && !self.is_cancelled();
        if !may_resume || is_node_away || !self.has_open_batch.get() {
            return may_resume && is_node_away;
        }
        let done = self.status.lock().done;
        let has_stalled =
            (self.tools.jobs).has_stalled(self.plan.number, done, leveret_host::now());
        if has_stalled {
            failure.text = format!(
                "the job has made no progress for {} s, and its last batch may be in both \
                 queues: {}",
                STALL_TIMEOUT.as_secs(),
                failure.text
            );
        }
        !has_stalled
    }

    pub fn run(self, progress: Progress, audit: Option<Pending>) {
        let keeps_receipts = progress.has_changed_nodes;
        let mut result = self.work(progress);
        if let Err(failure) = &mut result
            && self.is_interrupted_by(failure)
        {
            let job = self.status.lock().id.clone();
            let reason = &failure.text;
            tracing::info!(%job, %reason, "a job on messages is interrupted, and will resume");
            self.tools.finder.wait(RESUME_DELAY, || self.is_cancelled());
            if !self.is_cancelled() {
                return self.tools.jobs.forget(&self.status);
            }
        }
        if let Some(version) = self.task.get() {
            // If this fails, `resume` ends the task later.
            let _ = self
                .tools
                .end_task(self.plan.number, version.revision, keeps_receipts);
        }
        let state = match result {
            Err(_) => "failed",
            Ok(()) if self.is_cancelled() => "cancelled",
            Ok(()) => "done",
        };
        if let Some(mut pending) = audit {
            let status = self.status.lock();
            pending.note(&format!(
                "job={} messages={} state={state}",
                status.id, status.done
            ));
            drop(status);
            record(pending, &result);
        }
        let mut status = self.status.lock();
        status.state = state;
        if let Err(refusal) = result {
            status.error = Some(refusal.text);
        }
        status.ended_at = Some(self.tools.wall_ms());
    }

    /// Whether the matches leave their queue. A stream keeps the messages that are replayed from it.
    fn removes(&self) -> bool {
        self.plan.order.action != "copy" && self.queue.kind != QueueType::Stream
    }

    /// The mode of a scan that finds the matches, and reserves none.
    fn matching_mode(&self) -> Mode {
        if self.plan.takes_only_waiting {
            Mode::Waiting
        } else {
            Mode::AnyState
        }
    }

    fn is_cancelled(&self) -> bool {
        self.status.lock().is_cancelled
    }

    /// Whether the job is to end before its next page. Cancels the job if its caller has left.
    fn must_stop(&self) -> bool {
        let mut status = self.status.lock();
        let has_left = (status.attended_at).is_some_and(|at| at.age() >= CALLER_TIMEOUT);
        // An open batch would stay in both queues.
        if has_left && !status.is_cancelled && !self.has_open_batch.get() {
            status.is_cancelled = true;
            status.error = Some("the command that waited for the job has ended".to_owned());
        }
        status.is_cancelled
    }

    fn next_page(&self, scan: &mut Scan) -> Result<Page> {
        if self.tools.base.stop().is_requested() {
            return Err(unavailable("the node is stopping"));
        }
        let age_s = self.started.age().as_secs();
        if self.checked_s.replace(age_s) != age_s {
            self.caller.forget_decisions()?;
        }
        self.tools
            .check_read(&self.caller, &self.queue.vhost, &self.queue.name)?;
        self.tools.keep_in_use([&self.queue])?;
        scan.elapsed_ms = self.earlier_ms + self.started.age().as_millis() as u64;
        self.tools.finder.next_page(&self.queue, scan)
    }
}
