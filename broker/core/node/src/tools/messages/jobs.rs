//! Starts, lists and cancels jobs. A job runs on a thread of the node that got the request, and
//! that node remembers it until its process ends.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;

use leveret_topology::{QueueId, QueueInfo, QueueType, Refusal, Tenant};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::job::Job;
use super::publish::Destination;
use super::{Caller, Messages, PeerQuery, Result};
use crate::queues::search::{Filter, unavailable};

/// The limits on the jobs that run on a node, and on those that it remembers.
const RUNNING_MAX: u64 = 8;
const KEPT_MAX: usize = 200;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Order {
    pub action: String,
    #[serde(default)]
    pub filter: Filter,
    destination: Option<Target>,
    pub limit: Option<NonZeroU64>,
    /// Messages a second.
    pub rate: Option<NonZeroU64>,
    #[serde(default)]
    pub dry_run: bool,
}

#[derive(Default, Deserialize)]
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
#[derive(Default, Serialize)]
pub(super) struct Status {
    pub id: String,
    node: String,
    user: String,
    vhost: String,
    queue: String,
    action: String,
    dry_run: bool,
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
        let vhost = status.lock().vhost.clone();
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
        let status = Arc::new(Mutex::new(Status {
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
        }));
        let job = Job {
            tools: Arc::clone(self),
            caller: caller.clone(),
            status: Arc::clone(&status),
            started: leveret_host::now(),
            checked_s: Default::default(),
            number,
            queue,
            order,
            destination,
        };
        job.publisher()
            .map_or(Ok(()), |it| it.check_destination())?;
        let tenant = self.base.topology().tenant(caller.is_administrator);
        self.jobs.add(job.queue.id, &status, tenant)?;
        let reply = json!(*status.lock());
        let audit = (!job.order.dry_run)
            .then(|| self.audit(&job.order.action, &job.queue.vhost, &job.queue.name));
        if let Err(error) = leveret_host::thread::spawn("message-job", move || job.run(audit)) {
            self.jobs
                .0
                .lock()
                .retain(|(_, it)| !Arc::ptr_eq(it, &status));
            return Err(unavailable(format!("cannot start a thread: {error}")));
        }
        Ok(reply)
    }

    /// The jobs of a queue on all reachable nodes, newest first.
    pub(super) fn list_jobs(&self, queue: &QueueInfo, cancel: Option<&str>) -> Vec<Value> {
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
        jobs.sort_by_key(|job| std::cmp::Reverse(job["started_at"].as_u64()));
        jobs
    }

    pub(super) fn find_job(&self, queue: &QueueInfo, id: &str, cancels: bool) -> Result {
        let cancel = cancels.then_some(id);
        cancel.inspect(|id| leveret_audit::note(&format!("job={id:.32}")));
        let find = |jobs: Vec<Value>| jobs.into_iter().find(|job| job["id"] == id);
        let job = find(self.jobs.report(queue.id, cancel))
            .or_else(|| find(self.list_jobs(queue, cancel)));
        job.ok_or_else(|| {
            let text = format!(
                "{} has no job '{id:.32}'. A job ends when its node stops",
                queue.resource()
            );
            Refusal::new(leveret_protocol::ReplyCode::NotFound, text)
        })
    }
}
