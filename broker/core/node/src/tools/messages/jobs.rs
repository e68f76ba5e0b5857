//! Starts, lists and cancels jobs. A job runs on a thread of the node that got the request, and
//! that node remembers it until its process ends. `resume` continues the unfinished jobs of
//! processes that have ended.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;

use leveret_topology::{QueueId, QueueInfo, QueueType, Refusal, Tenant};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::access::SavedCaller;
use super::job::{Job, Plan, Progress};
use super::publish::Destination;
use super::resume::INTERRUPTED;
use super::{Caller, Messages, PeerQuery, Result};
use crate::queues::search::{Filter, unavailable};

/// The limits on the jobs that run on a node, and on those that it remembers.
const RUNNING_MAX: u64 = 8;
const KEPT_MAX: usize = 200;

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
}

#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Target {
    queue: Option<String>,
    exchange: Option<String>,
    routing_key: Option<String>,
}

impl Order {
    /// Checks the action, and returns where it publishes.
    fn take_destination(&mut self, source: &QueueInfo) -> Result<Option<Destination>> {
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
            ("delete" | "move", ..) if source.kind == QueueType::Stream => {
                return refuse("messages cannot be removed from a stream; copy them instead");
            }
            ("delete", None, None, None) => None,
            ("replay", None, None, None) => Some(Destination::Origin),
            ("move" | "copy", Some(queue), None, None) if source.name == *queue => {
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
    /// The number of matches for each queue.
    pub destinations: BTreeMap<String, u64>,
    started_at: u64,
    pub ended_at: Option<u64>,
    #[serde(skip)]
    pub is_cancelled: bool,
}

/// The jobs of this node, oldest first.
#[derive(Default)]
pub(super) struct Jobs(Mutex<Vec<(QueueId, Arc<Mutex<Status>>)>>);

impl Jobs {
    fn add(&self, queue: QueueId, status: &Arc<Mutex<Status>>, tenant: Tenant) -> Result<()> {
        let mut all = self.0.lock();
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
        self.0
            .lock()
            .retain(|(_, other)| !Arc::ptr_eq(other, status));
    }

    /// Whether a job has ended, or `None` if this node does not know it.
    pub fn has_ended(&self, id: &str) -> Option<bool> {
        self.0.lock().iter().find_map(|(_, status)| {
            let status = status.lock();
            (status.id == id).then_some(status.ended_at.is_some())
        })
    }

    /// Lists the jobs of a queue, and cancels the one with the id `cancel`.
    pub fn report(&self, queue: QueueId, cancel: Option<&str>) -> Vec<Value> {
        let all = self.0.lock();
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

impl Messages {
    pub(super) fn wall_ms(&self) -> u64 {
        self.base.queue_time.steady_to_wall(self.base.now_ms())
    }

    pub(super) fn start_job(
        self: &Arc<Self>,
        caller: &Caller,
        queue: Arc<QueueInfo>,
        mut order: Order,
    ) -> Result {
        let destination = order.take_destination(&queue)?;
        order.filter.compile()?;
        caller.check_not_exclusive(&queue)?;
        let number = leveret_host::random::fast() >> 16;
        let id = format!("{number:012x}");
        let to = match &destination {
            Some(Destination::Queue(name)) => format!(" to={name}"),
            Some(Destination::Exchange(name, key)) => format!(
                " to_exchange={name} key={}",
                key.as_deref().unwrap_or("(own)")
            ),
            _ => String::new(),
        };
        leveret_audit::note(&format!(
            "job={id} action={}{to} dry_run={} {}",
            order.action,
            order.dry_run,
            order.filter.audit_text()
        ));
        let status = Status {
            id,
            node: self.base.name().to_owned(),
            user: leveret_audit::current_origin()
                .map(|it| it.user)
                .unwrap_or_default(),
            vhost: queue.vhost.to_string(),
            queue: queue.name.to_string(),
            action: order.action.clone(),
            dry_run: order.dry_run,
            state: "checking",
            started_at: self.wall_ms(),
            ..Status::default()
        };
        let plan = Plan {
            number,
            queue: queue.id.0,
            order,
            destination,
            caller: SavedCaller::of(caller),
            origin: leveret_audit::current_origin(),
            started_ms: self.base.queue_time.now_ms(),
        };
        let job = Job::new(self, caller.clone(), queue, plan, status, None);
        job.publisher()
            .map_or(Ok(()), |publisher| publisher.check_destination())?;
        self.spawn_job(job, Progress::default(), caller.is_administrator)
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
        let answers = self.ask_everywhere(
            queue,
            &PeerQuery::Jobs {
                cancel: cancel.map(str::to_owned),
            },
        );
        let mut jobs: Vec<Value> = answers
            .iter()
            .filter_map(Value::as_array)
            .flatten()
            .cloned()
            .collect();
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
            Refusal::new(leveret_protocol::ReplyCode::NotFound, text)
        })
    }
}
