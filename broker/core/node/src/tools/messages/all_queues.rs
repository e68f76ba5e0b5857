//! Runs one order on the stuck messages of all queues of a virtual host.
//!
//! The order becomes an ordinary job for each queue in turn, so each queue has its own check, and
//! an interrupted batch resumes. This job only adds up their progress, and ends with its node's
//! process. A queue whose job fails does not keep the others from their turn.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use leveret_amqp_codec::ReplyCode;
use leveret_bytes::QueueId;
use leveret_host::Age;
use leveret_topology::{QueueInfo, Refusal};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::job::{CALLER_TIMEOUT, DESTINATIONS_MAX};
use super::jobs::{Order, Status, new_job_number};
use super::{Caller, Messages, QueueJobs, Result, parse, record};
use crate::queues::reports::contents::QueueCensus;
use crate::queues::search::unavailable;

/// Stands for all queues where jobs are listed by queue. No queue has this id.
pub(super) const ALL_QUEUES: QueueId = QueueId(0);

impl Messages {
    /// Runs the operation `start`, `job` or `cancel`.
    pub(super) fn run_on_all_queues(
        self: &Arc<Self>,
        caller: &Caller,
        vhost: &str,
        operation: &str,
        request: &[u8],
    ) -> Result {
        self.check_vhost(vhost)?;
        if operation == "start" {
            return self.start_on_all_queues(caller, vhost, parse(request)?);
        }
        if !matches!(operation, "job" | "cancel") {
            return Err(Refusal::precondition("the queue's name is empty"));
        }
        let id: String = parse(request)?;
        let cancel = (operation == "cancel").then(|| id.clone());
        let is_wanted = |job: &Value| job["id"] == id && job["vhost"] == vhost;
        let find = |jobs: Vec<Value>| jobs.into_iter().find(is_wanted);
        find(self.jobs.report(ALL_QUEUES, cancel.as_deref()))
            .or_else(|| find(self.ask_all(&QueueJobs(ALL_QUEUES, cancel)).concat()))
            .ok_or_else(|| {
                let text = format!(
                    "vhost '{vhost}' has no job '{id:.32}'. A node forgets such a job when it stops"
                );
                Refusal::new(ReplyCode::NotFound, text)
            })
    }

    fn start_on_all_queues(self: &Arc<Self>, caller: &Caller, vhost: &str, order: Order) -> Result {
        if order.filter.stuck.is_none() {
            return Err(Refusal::precondition(
                "a job on all queues needs the condition 'stuck'",
            ));
        }
        if order.plan.is_some() {
            return Err(Refusal::precondition(
                "only a job on one queue takes a plan",
            ));
        }
        self.check_filter(&order.filter)?;
        order.clone().take_destination(None)?;
        let status = self.new_status(caller, (vhost, ""), &order, new_job_number());
        leveret_audit::note(&format!("job={}", status.id));
        let reply = json!(status);
        let status = Arc::new(Mutex::new(status));
        let tenant = self.base.topology().tenant(caller.is_administrator);
        self.jobs.add(ALL_QUEUES, &status, tenant)?;
        // This job notices the absence of its caller, who does not poll the job of each queue.
        let mut caller = caller.clone();
        caller.is_attending = false;
        let job = AllQueues {
            tools: Arc::clone(self),
            caller,
            origin: leveret_audit::current_origin(),
            vhost: vhost.to_owned(),
            order,
            status: Arc::clone(&status),
        };
        if let Err(error) = leveret_host::thread::spawn("message-job", move || job.run()) {
            self.jobs.forget(&status);
            return Err(unavailable(format!("cannot start a thread: {error}")));
        }
        Ok(reply)
    }
}

struct AllQueues {
    tools: Arc<Messages>,
    caller: Caller,
    origin: Option<leveret_audit::Origin>,
    vhost: String,
    order: Order,
    status: Arc<Mutex<Status>>,
}

impl AllQueues {
    fn run(self) {
        let (queues, leaderless) = self.find_queues();
        let mut failures = leaderless.len();
        let mut first_failure = (leaderless.first())
            .map(|queue| format!("queue '{}': it has no leader that answers", queue.name));
        self.status.lock().state = "running";
        for queue in queues {
            let matched = self.status.lock().matched;
            let left = (self.order.limit).map(|limit| limit.get().saturating_sub(matched));
            if left == Some(0) || self.must_stop() {
                break;
            }
            let mut order = self.order.clone();
            order.limit = left.and_then(NonZeroU64::new);
            // An ending queue disappears with its last message.
            if let Err(failure) = self.run_on(&queue, order)
                && self.tools.base.topology().queue_by_id(queue.id).is_some()
            {
                failures += 1;
                first_failure.get_or_insert(format!("queue '{}': {}", queue.name, failure.text));
            }
        }
        let mut status = self.status.lock();
        status.state = match first_failure {
            Some(_) => "failed",
            None if status.is_cancelled => "cancelled",
            None => "done",
        };
        status.error = first_failure.map(|first| match failures - 1 {
            0 => first,
            further => format!("{first}. Further queues that have failed: {further}"),
        });
        status.ended_at = Some(self.tools.wall_ms());
    }

    /// The queues that have stuck messages, and those that may have some but did not answer.
    fn find_queues(&self) -> (Vec<Arc<QueueInfo>>, Vec<Arc<QueueInfo>>) {
        let census = QueueCensus::take(&self.tools.reports);
        let vhost = self
            .tools
            .base
            .topology()
            .vhost(&self.vhost)
            .map(|vhost| vhost.queues());
        let (mut queues, mut leaderless): (Vec<_>, Vec<_>) =
            (vhost.into_iter().flatten()).partition(|queue| census.of(queue).is_some());
        queues.retain(|queue| census.of(queue).is_some_and(|counts| counts.stuck > 0));
        leaderless.retain(|queue| {
            queue.passes_messages_on() && self.tools.base.topology().queue_by_id(queue.id).is_some()
        });
        (queues, leaderless)
    }

    /// Runs the job of one queue to its end, and adds its progress to the status.
    fn run_on(&self, queue: &Arc<QueueInfo>, order: Order) -> Result<()> {
        let tools = &self.tools;
        let mut pending = tools.audit(self.origin.clone(), "start", &self.vhost, &queue.name);
        let started = pending.run(|| {
            tools.check_read(&self.caller, &self.vhost, &queue.name)?;
            tools.start_job(&self.caller, Arc::clone(queue), order)
        });
        record(pending, &started);
        let started = started?;
        let id = started["id"].as_str().unwrap_or_default();
        let before = self.status.lock().clone();
        let mut latest = None;
        let has_ended = tools.finder.wait(Duration::MAX, || {
            latest = tools.jobs.status(id, self.must_stop());
            let Some(part) = &latest else { return true };
            let mut sum = self.status.lock();
            sum.total = before.total + part.total;
            sum.scanned = before.scanned + part.scanned;
            sum.matched = before.matched + part.matched;
            sum.done = before.done + part.done;
            sum.left = before.left + part.left;
            part.ended_at.is_some()
        });
        let part = latest.filter(|_| has_ended).ok_or_else(|| {
            unavailable(format!(
                "its job {id} is interrupted, and resumes by itself"
            ))
        })?;
        let mut sum = self.status.lock();
        for (name, count) in part.destinations {
            if sum.destinations.len() < DESTINATIONS_MAX || sum.destinations.contains_key(&name) {
                *sum.destinations.entry(name).or_default() += count;
            }
        }
        if part.matched > 0 && sum.sources.len() < DESTINATIONS_MAX {
            sum.sources.insert(queue.name.to_string(), part.matched);
        }
        part.error
            .map_or(Ok(()), |text| Err(Refusal::precondition(text)))
    }

    /// Whether the job is cancelled, or its caller has left.
    fn must_stop(&self) -> bool {
        let mut status = self.status.lock();
        let has_left = (status.attended_at).is_some_and(|at| at.age() >= CALLER_TIMEOUT);
        status.is_cancelled |= has_left;
        status.is_cancelled
    }
}
