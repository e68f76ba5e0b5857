//! Starts, lists and cancels jobs. A job runs on a thread of the node that got the request, and
//! that node remembers it until its process ends. `resume` continues the unfinished jobs of
//! processes that have ended.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_bytes::QueueId;
use leveret_stats::plan::{Harm, OUTDATED};
use leveret_topology::{Expectation, QueueInfo, QueueType, Refusal, Tenant};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::access::SavedCaller;
use super::job::{Job, Plan, Progress};
use super::publish::Destination;
use super::resume::INTERRUPTED;
use super::{Caller, Messages, QueueJobs, Result};
use crate::queues::search::{Filter, unavailable};

/// The limits on the jobs that run on a node, and on those that it remembers.
const RUNNING_MAX: u64 = 8;
const KEPT_MAX: usize = 200;
/// A job fails if it is interrupted again and again for this long, without progress.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Order {
    pub action: String,
    #[serde(default)]
    pub filter: Filter,
    #[serde(skip_serializing)]
    destination: Option<Target>,
    pub limit: Option<NonZeroU64>,
    /// Messages a second.
    pub rate: Option<NonZeroU64>,
    #[serde(default)]
    pub dry_run: bool,
    /// Confirms a delete without a filter or a limit.
    #[serde(default, skip_serializing)]
    all: bool,
    /// A task has this in its [`Plan`], because every release refuses unknown fields of an order.
    #[serde(default, skip_serializing)]
    allow_drops: bool,
    /// Leaves unacknowledged messages out, as a search does. A task has this in its [`Plan`] too.
    #[serde(default, skip_serializing)]
    waiting_only: bool,
    /// The `queue_id` of the search from which the filter has its `ids`.
    #[serde(default, skip_serializing)]
    queue_id: Option<QueueId>,
    /// The token of the dry run that the user has confirmed.
    #[serde(default, skip_serializing)]
    pub plan: Option<String>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Target {
    queue: Option<String>,
    exchange: Option<String>,
    routing_key: Option<String>,
}

impl Order {
    /// Refuses to delete every message merely because the request lacks a filter.
    fn check_selection(&self) -> Result<()> {
        let is_bounded = self.limit.is_some() || self.plan.is_some();
        let selects = self.all || is_bounded || self.filter != Filter::default();
        if self.action == "delete" && !self.dry_run && !selects {
            return Err(Refusal::precondition(
                "a delete needs a filter or a limit. To delete every message, set 'all' to true",
            ));
        }
        Ok(())
    }

    /// The plan that the user has confirmed, if any. Refuses a queue that has replaced the one which
    /// the user has seen, because its messages have the same ids.
    fn confirmed(&self, queue: &QueueInfo) -> Result<Option<Harm>> {
        let harm = self.plan.as_deref().map(str::parse::<Harm>).transpose();
        let harm = harm.map_err(Refusal::precondition)?;
        if self.queue_id.is_some_and(|id| id != queue.id) {
            let text = format!(
                "nothing was changed, because {} was deleted and declared again. Search it again",
                queue.resource()
            );
            return Err(Refusal::new(Expectation::UNMET, text));
        }
        if harm
            .as_ref()
            .is_some_and(|harm| harm.selection(queue.id).is_none())
        {
            return Err(Refusal::new(Expectation::UNMET, OUTDATED));
        }
        Ok(harm)
    }

    /// Checks the action, and returns where it publishes.
    pub(super) fn take_destination(
        &mut self,
        source: Option<&QueueInfo>,
    ) -> Result<Option<Destination>> {
        let refuse = |text: &str| Err(Refusal::precondition(text));
        let Target {
            queue,
            exchange,
            routing_key,
        } = self.destination.take().unwrap_or_default();
        Ok(match (&*self.action, queue, exchange, routing_key) {
            (.., Some(key)) if key.len() > 255 => {
                return refuse("the routing key is longer than 255 bytes");
            }
            ("delete" | "move", ..)
                if source.is_some_and(|source| source.kind == QueueType::Stream) =>
            {
                return refuse("messages cannot be removed from a stream; copy them instead");
            }
            ("delete", None, None, None) => None,
            ("replay", None, None, None) => Some(Destination::Origin),
            ("move" | "copy", Some(queue), None, None)
                if source.is_some_and(|source| source.name == *queue) =>
            {
                return refuse("the destination is the queue itself");
            }
            ("move" | "copy", Some(queue), None, None) => Some(Destination::Queue(queue)),
            ("move" | "copy", None, Some(exchange), key) => {
                Some(Destination::Exchange(exchange, key))
            }
            ("move" | "copy", ..) => {
                return refuse(
                    "the destination must be a queue, or an exchange with an optional routing key",
                );
            }
            ("delete" | "replay", ..) => return refuse("only move and copy have a destination"),
            _ => return refuse("the action must be replay, move, copy or delete"),
        })
    }
}

/// A job as the API shows it.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Status {
    pub id: String,
    pub node: String,
    user: String,
    vhost: String,
    queue: String,
    action: String,
    dry_run: bool,
    #[serde(skip_deserializing)]
    pub state: &'static str,
    pub error: Option<String>,
    pub total: u64,
    pub scanned: u64,
    pub matched: u64,
    pub done: u64,
    /// The matches that a finished move, replay or delete has left in the queue.
    #[serde(default)]
    pub left: u64,
    /// The matches that consumers had unacknowledged during the check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unacknowledged: Option<NonZeroU64>,
    /// The token of a finished dry run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<String>,
    /// The job has failed because its confirmed plan no longer covers it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub outdated: bool,
    /// The number of matches for each queue.
    pub destinations: BTreeMap<String, u64>,
    /// The number of matches in each queue, for a job on all queues.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sources: BTreeMap<String, u64>,
    started_at: u64,
    pub ended_at: Option<u64>,
    #[serde(skip)]
    pub is_cancelled: bool,
    /// The last request of the command that waits for the job, if there is one.
    #[serde(skip)]
    pub attended_at: Option<Instant>,
}

/// The jobs of this node.
#[derive(Default)]
pub(super) struct Jobs {
    /// Oldest first.
    all: Mutex<Vec<(QueueId, Arc<Mutex<Status>>)>>,
    stalls: Mutex<Vec<Stall>>,
}

/// The interruptions of a job that has made no progress between them.
struct Stall {
    job: u64,
    /// The job's count of processed messages.
    done: u64,
    first: Instant,
    latest: Instant,
}

impl Jobs {
    pub fn add(&self, queue: QueueId, status: &Arc<Mutex<Status>>, tenant: Tenant) -> Result<()> {
        let mut all = self.all.lock();
        let Status { id, vhost, .. } = status.lock().clone();
        if all.iter().any(|(_, other)| other.lock().id == id) {
            return Err(unavailable("the job has just resumed; try again"));
        }
        let (mut running, mut own) = (0, 0);
        let mut ended: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        for (at, (_, status)) in all.iter().enumerate() {
            let status = status.lock();
            match status.ended_at {
                Some(_) => ended.entry(status.vhost.clone()).or_default().push(at),
                None => (running, own) = (running + 1, own + u64::from(status.vhost == vhost)),
            }
        }
        if running >= tenant.ceiling(RUNNING_MAX, running, own) {
            return Err(unavailable(format!(
                "this node already runs {running} jobs; wait for one, or cancel it"
            )));
        }
        // The virtual host with the longest history loses its oldest job.
        let longest = ended.into_values().max_by_key(Vec::len);
        if let Some(positions) = longest.filter(|_| all.len() >= KEPT_MAX) {
            all.remove(positions[0]);
        }
        all.push((queue, Arc::clone(status)));
        Ok(())
    }

    pub fn forget(&self, status: &Arc<Mutex<Status>>) {
        self.all
            .lock()
            .retain(|(_, other)| !Arc::ptr_eq(other, status));
    }

    /// Notes an interruption of a job that has processed `done` messages. Returns whether the job
    /// has made no progress for [`STALL_TIMEOUT`].
    pub fn has_stalled(&self, job: u64, done: u64, now: Instant) -> bool {
        let mut stalls = self.stalls.lock();
        stalls.retain(|stall| {
            now - stall.latest < STALL_TIMEOUT && (stall.job != job || stall.done == done)
        });
        let Some(stall) = stalls.iter_mut().find(|stall| stall.job == job) else {
            stalls.push(Stall {
                job,
                done,
                first: now,
                latest: now,
            });
            return false;
        };
        stall.latest = now;
        now - stall.first >= STALL_TIMEOUT
    }

    /// Notes that a command still waits for a job of this node, and returns the job's status.
    /// No permission is checked, so a user finds only its own jobs.
    pub fn attend(&self, caller: &Caller, id: &str) -> Option<Value> {
        let all = self.all.lock();
        let mut statuses = all.iter().map(|(_, status)| status.lock());
        let is_own = |status: &Status| caller.is_operator() || status.user == caller.name;
        let mut status = statuses.find(|status| status.id == id && is_own(status))?;
        status.attended_at = Some(leveret_host::now());
        Some(json!(*status))
    }

    /// The status of a job of this node, which is cancelled first if `cancels`.
    pub fn status(&self, id: &str, cancels: bool) -> Option<Status> {
        let all = self.all.lock();
        let mut statuses = all.iter().map(|(_, status)| status.lock());
        let mut status = statuses.find(|status| status.id == id)?;
        status.is_cancelled |= cancels;
        Some(status.clone())
    }

    /// Whether a job has ended, or `None` if this node does not know it.
    pub fn has_ended(&self, id: &str) -> Option<bool> {
        self.all.lock().iter().find_map(|(_, status)| {
            let status = status.lock();
            (status.id == id).then_some(status.ended_at.is_some())
        })
    }

    /// Lists the jobs of a queue, and cancels the one with the id `cancel`.
    pub fn report(&self, queue: QueueId, cancel: Option<&str>) -> Vec<Value> {
        let all = self.all.lock();
        let of_queue = all
            .iter()
            .rev()
            .filter(|(id, _)| *id == queue)
            .map(|(_, status)| {
                let mut status = status.lock();
                status.is_cancelled |= cancel == Some(&status.id);
                json!(*status)
            });
        of_queue.collect()
    }
}

pub(super) fn new_job_number() -> u64 {
    leveret_host::random::fast() >> 16
}

impl Messages {
    pub(super) fn wall_ms(&self) -> u64 {
        self.base.queue_time.steady_to_wall(self.base.now_ms())
    }

    /// The status of a job that starts now.
    pub(super) fn new_status(
        &self,
        caller: &Caller,
        (vhost, queue): (&str, &str),
        order: &Order,
        number: u64,
    ) -> Status {
        Status {
            id: format!("{number:012x}"),
            node: self.base.name().to_owned(),
            user: leveret_audit::current_origin()
                .map(|origin| origin.user)
                .unwrap_or_default(),
            vhost: vhost.to_owned(),
            queue: queue.to_owned(),
            action: order.action.clone(),
            dry_run: order.dry_run,
            state: "checking",
            started_at: self.wall_ms(),
            attended_at: caller.is_attending.then(leveret_host::now),
            ..Status::default()
        }
    }

    pub(super) fn start_job(
        self: &Arc<Self>,
        caller: &Caller,
        queue: Arc<QueueInfo>,
        mut order: Order,
    ) -> Result {
        let destination = order.take_destination(Some(&queue))?;
        self.check_filter(&order.filter)?;
        // The CLI has made this check.
        if !caller.is_operator() {
            order.check_selection()?;
        }
        caller.check_not_exclusive(&queue)?;
        let confirmed = order.confirmed(&queue)?;
        let mut progress = Progress::default();
        if let Some(selection) = confirmed.as_ref().and_then(|harm| harm.selection(queue.id)) {
            progress.seqs = selection.seqs.clone();
        }
        let number = new_job_number();
        let status = self.new_status(caller, (&queue.vhost, &queue.name), &order, number);
        let id = &status.id;
        let to = match &destination {
            Some(Destination::Queue(name)) => format!(" to={name}"),
            Some(Destination::Exchange(name, key)) => format!(
                " to_exchange={name} key={}",
                key.as_deref().unwrap_or("(own)")
            ),
            _ => String::new(),
        };
        leveret_audit::note(&format!(
            "job={id} action={}{to} dry_run={} {}{}",
            order.action,
            order.dry_run,
            if order.allow_drops {
                "allow_drops=true "
            } else {
                ""
            },
            order.filter.audit_text()
        ));
        let plan = Plan {
            number,
            queue: queue.id,
            allows_drops: order.allow_drops,
            takes_only_waiting: order.waiting_only,
            confirmed,
            order,
            destination,
            caller: SavedCaller::of(caller),
            origin: leveret_audit::current_origin(),
            started_ms: self.base.queue_time.now_ms(),
        };
        let job = Job::new(self, caller.clone(), queue, plan, status, None);
        job.publisher()
            .map_or(Ok(()), |publisher| publisher.check_destination())?;
        self.spawn_job(job, progress, caller.is_administrator)
    }

    /// Runs a job on a thread of its own, and returns its status.
    pub(super) fn spawn_job(&self, job: Job, progress: Progress, is_administrator: bool) -> Result {
        let tenant = self.base.topology().tenant(is_administrator);
        let (status, queue, order) = (Arc::clone(&job.status), &job.queue, &job.plan.order);
        self.jobs.add(queue.id, &status, tenant)?;
        let reply = json!(*status.lock());
        let audit = (!order.dry_run).then(|| {
            self.audit(
                job.plan.origin.clone(),
                &order.action,
                &queue.vhost,
                &queue.name,
            )
        });
        if let Err(error) =
            leveret_host::thread::spawn("message-job", move || job.run(progress, audit))
        {
            self.jobs.forget(&status);
            return Err(unavailable(format!("cannot start a thread: {error}")));
        }
        Ok(reply)
    }

    /// The jobs of a queue on all reachable nodes and the interrupted ones, newest first.
    pub(super) fn list_jobs(&self, queue: &QueueInfo, cancel: Option<&str>) -> Vec<Value> {
        // A job that resumes and ends meanwhile is then in one of the two lists.
        let mut saved = self.saved_statuses(queue);
        let query = QueueJobs(queue.id, cancel.map(str::to_owned));
        let mut jobs = self.ask_all(&query).concat();
        saved.retain(|status| jobs.iter().all(|job| job["id"] != status.id));
        jobs.extend(saved.iter().map(|status| json!(status)));
        jobs.sort_by_key(|job| std::cmp::Reverse(job["started_at"].as_u64()));
        jobs
    }

    pub(super) fn find_job(self: &Arc<Self>, queue: &QueueInfo, id: &str, cancels: bool) -> Result {
        let cancel = cancels.then_some(id);
        cancel.inspect(|id| leveret_audit::note(&format!("job={id:.32}")));
        let find = |jobs: Vec<Value>| jobs.into_iter().find(|job| job["id"] == id);
        let job = find(self.jobs.report(queue.id, cancel))
            .or_else(|| find(self.list_jobs(queue, cancel)));
        if cancels && job.as_ref().is_some_and(|job| job["state"] == INTERRUPTED) {
            return self.cancel_interrupted(id);
        }
        job.ok_or_else(|| {
            let text = format!(
                "{} has no job '{id:.32}'. A node forgets its finished jobs when it stops",
                queue.resource()
            );
            Refusal::new(leveret_amqp_codec::ReplyCode::NotFound, text)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_stalls_after_five_minutes_of_interruptions_without_progress() {
        let (jobs, start) = (Jobs::default(), leveret_host::now());
        let stalls = |job, done, s| jobs.has_stalled(job, done, start + Duration::from_secs(s));
        for s in [0, 100, 200] {
            assert!(!stalls(1, 5, s) && !stalls(2, s, s));
        }
        assert!(stalls(1, 5, 300) && !stalls(2, 300, 300));
        assert!(!stalls(2, 300, 600), "another node may have run the job");
    }
}
