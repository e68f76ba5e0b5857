//! Runs one replay, move, copy or delete.
//!
//! The first pass checks every match and changes nothing. The second reserves a batch, publishes
//! its copies, and removes the messages whose copies are committed. The job saves its
//! [`Progress`] between these two steps, so that `resume` can continue it. If it has not removed
//! every match, a third pass counts those that are still in the queue.

use std::cell::Cell;
use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_amqp_codec::ReplyCode;
use leveret_audit::{Origin, Pending};
use leveret_bytes::QueueId;
use leveret_host::Age;
use leveret_queue::{Receipt, Seq};
use leveret_stats::plan::{Harm, OUTDATED, Selection};
use leveret_topology::{QueueInfo, QueueType, Refusal};
use parking_lot::Mutex;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use super::access::SavedCaller;
use super::jobs::{Order, STALL_TIMEOUT, Status};
use super::limits::LimitCheck;
use super::publish::{Destination, Publisher, Receipts};
use super::resume::{SavedJob, task_name};
use super::{Caller, Messages, Result, record};
use crate::queues::search::{Found, Mode, Page, Removal, Scan, State, unavailable};

/// The limit on the queues that a status names.
pub(super) const DESTINATIONS_MAX: usize = 100;
/// The batches a second of a job with a rate limit.
const BATCHES_A_SECOND: u64 = 10;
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

    /// Stores the progress in the job's task, if it has one.
    fn save(&self, progress: &Progress) -> Result<()> {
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
    fn create_task(&self, progress: &Progress) -> Result<()> {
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
            let (job, reason) = (self.status.lock().id.clone(), &failure.text);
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

    /// Counts and routes the matches. Narrows `progress` to the range from the first to the last.
    fn check(&self, progress: &mut Progress) -> Result<()> {
        let limit = self.plan.order.limit.map_or(u64::MAX, u64::from);
        let mut scan = Scan::new(self.plan.order.filter.clone(), 0);
        (scan.mode, scan.limit) = (self.matching_mode(), limit);
        scan.seqs = progress.seqs.clone();
        let (mut first, mut end, mut matched) = (u64::MAX, 0, 0);
        let (mut limits, mut harm, mut unacked) =
            (LimitCheck::new(&self.tools), Harm::default(), 0);
        while !scan.is_finished() && !self.must_stop() {
            let page = self.next_page(&mut scan)?;
            // A job that resumes must leave alone the messages that arrived after its start.
            progress.seqs.end = page.rest.end;
            self.create_task(progress)?;
            for found in &page.found {
                (first, end) = (first.min(found.seq), found.seq + 1);
                matched = limit.min(matched + 1);
                unacked += u64::from(found.state == State::Unacked);
                if found.state == State::Unacked && self.removes() {
                    // A job with a limit takes a later match in its place.
                    scan.limit = scan.limit.saturating_add(1);
                    continue;
                }
                self.check_match(found, &mut limits, &mut harm)
                    .map_err(|refusal| {
                        let text = format!(
                            "cannot {} message {}: {}. Nothing was changed",
                            self.plan.order.action, found.seq, refusal.text
                        );
                        Refusal::new(refusal.reply_code, text)
                    })?;
            }
            let mut status = self.status.lock();
            status.scanned += page.scanned;
            (status.total, status.matched) = (page.total.max(status.scanned), matched);
            status.unacknowledged = NonZeroU64::new(unacked);
        }
        (progress.seqs, progress.left) = (first.min(end)..end, Some(matched));
        let selection = Selection {
            messages: matched,
            seqs: progress.seqs.clone(),
        };
        self.compare(harm, selection)
    }

    /// Gives a dry run its token, and fails a job that would do more than its user has confirmed.
    fn compare(&self, mut harm: Harm, selection: Selection) -> Result<()> {
        let (order, matched) = (&self.plan.order, selection.messages);
        harm.name((&order.action, self.plan.allows_drops));
        harm.count("matches", Some(matched));
        harm.select(self.queue.id, selection);
        let mut status = self.status.lock();
        status.plan = order.dry_run.then(|| harm.to_string());
        status.outdated =
            (self.plan.confirmed.as_ref()).is_some_and(|known| !known.covers(&harm, false));
        if status.outdated {
            return Err(Refusal::precondition(OUTDATED));
        }
        Ok(())
    }

    /// Routes a match, and counts it for its destinations.
    fn check_match(
        &self,
        found: &Found,
        limits: &mut LimitCheck<'_>,
        harm: &mut Harm,
    ) -> Result<()> {
        let Some(publisher) = self.publisher() else {
            return Ok(());
        };
        let routed = publisher.route(&found.content, found.state)?;
        if !self.plan.allows_drops {
            limits.add_copy(&routed, found.size)?;
        }
        let destinations = &mut self.status.lock().destinations;
        for queue in routed.queues {
            harm.name(&queue.name);
            if let Some(count) = destinations.get_mut(&*queue.name) {
                *count += 1;
            } else if destinations.len() < DESTINATIONS_MAX {
                destinations.insert(queue.name.to_string(), 1);
            }
        }
        Ok(())
    }

    /// Publishes copies of a batch. `stored` gets the positions of those that are committed.
    fn publish(&self, found: &[Found], cursor: Seq, stored: &mut Vec<usize>) -> Result<()> {
        let Some(publisher) = self.publisher() else {
            stored.extend(0..found.len());
            return Ok(());
        };
        let receipt = |found: &Found| {
            Some(Receipt::Job {
                task: self.task.get()?.id,
                seq: found.seq,
                cursor,
            })
        };
        let of_messages = Vec::from_iter(found.iter().filter_map(receipt));
        let receipts = Some(Receipts {
            of_messages: &of_messages,
            has_submitted: &self.has_open_batch,
        });
        let contents = Vec::from_iter(found.iter().map(|found| (&found.content, found.state)));
        Publisher {
            receipts,
            ..publisher
        }
        .publish(&contents, stored)
    }

    fn execute(&self, progress: &mut Progress) -> Result<()> {
        self.status.lock().state = "running";
        let (rate, mut left) = (
            self.plan.order.rate.map_or(u64::MAX, u64::from),
            progress.left.unwrap_or(0),
        );
        let mut scan = Scan::new(self.plan.order.filter.clone(), 0);
        scan.seqs = progress.seqs.clone();
        let removes = self.removes();
        if removes {
            scan.mode = Mode::Reserve(self.plan.number);
        } else {
            scan.mode = self.matching_mode();
        }
        if self.plan.destination.is_some() {
            scan.body.end = u32::MAX;
        }
        let mut next_batch = leveret_host::now();
        while left > 0 && !scan.seqs.is_empty() {
            let pause = next_batch.saturating_duration_since(leveret_host::now());
            if self.tools.finder.wait(pause, || self.must_stop()) {
                break;
            }
            self.check_user()?;
            let began = leveret_host::now();
            scan.limit = left.min(rate.div_ceil(BATCHES_A_SECOND));
            let found = self.next_page(&mut scan)?.found;
            if found.is_empty() {
                continue;
            }
            let mut stored = Vec::new();
            let published = self.publish(&found, progress.seqs.start, &mut stored);
            if stored.is_empty() && self.tools.base.stop().is_requested() {
                // The copies may still arrive, so the batch stays reserved for the next node.
                return published;
            }
            self.status.lock().done += stored.len() as u64;
            left = left.saturating_sub(stored.len() as u64);
            progress.left = Some(left);
            // A job that resumes examines a failed batch again.
            if published.is_ok() {
                progress.seqs = scan.seqs.clone();
            }
            if removes {
                progress.removals = stored
                    .iter()
                    .map(|at| (found[*at].seq, found[*at].size))
                    .collect();
                self.save(progress)?;
                self.remove(self.plan.number, std::mem::take(&mut progress.removals))?;
            } else if published.is_ok() {
                self.save(progress)?;
            }
            published?;
            self.has_open_batch.set(false);
            next_batch = began + Duration::from_secs_f64(found.len() as f64 / rate as f64);
        }
        Ok(())
    }

    /// Fails if matches that the job should have removed are still in the queue.
    fn check_none_left(&self, progress: &Progress) -> Result<()> {
        if !self.removes() {
            return Ok(());
        }
        // `execute` has ended its last batch, also one from before an interruption.
        self.has_open_batch.set(false);
        let mut scan = Scan::new(self.plan.order.filter.clone(), 0);
        scan.mode = self.matching_mode();
        scan.seqs.end = progress.seqs.end;
        if let Some(selection) =
            (self.plan.confirmed.as_ref()).and_then(|harm| harm.selection(self.queue.id))
        {
            scan.seqs.start = selection.seqs.start;
        }
        scan.limit = progress.left.unwrap_or(0);
        let mut left = 0;
        while !scan.is_finished() && !self.must_stop() {
            left += self.next_page(&mut scan)?.found.len() as u64;
        }
        if left == 0 || self.is_cancelled() {
            return Ok(());
        }
        self.status.lock().left = left;
        Err(Refusal::precondition(format!(
            "{left} of the matches are still in {}, because consumers had them unacknowledged. \
             Pause the queue or stop its consumers, and {} them once they are back",
            self.queue.resource(),
            self.plan.order.action
        )))
    }

    /// Removes messages from the source, and ends the other reservations of the number `job`.
    fn remove(&self, job: u64, messages: Vec<(u64, u32)>) -> Result<()> {
        let (count, is_move) = (messages.len(), self.plan.destination.is_some());
        let removed = self.tools.finder.remove(
            &self.queue,
            Removal {
                job,
                messages,
                is_move,
            },
        );
        // An ending queue disappears with its last message.
        let topology = self.tools.base.topology();
        if self.queue.is_ending() && topology.queue_by_id(self.queue.id).is_none() {
            return Ok(());
        }
        removed.map_err(|refusal| {
            let outcome = if is_move {
                "were copied, and may also be left in the queue"
            } else {
                "may have been deleted"
            };
            Refusal::new(
                refusal.reply_code,
                format!("{}. Another {count} messages {outcome}", refusal.text),
            )
        })
    }
}
