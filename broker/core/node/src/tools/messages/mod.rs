//! The message tools of the CLI and the HTTP API: search, replay, move, copy, delete, export, import
//! and pause.
//!
//! Both interfaces pass the same JSON to [`Messages::run`], which checks the permissions and writes
//! the audit trail. Everything here blocks, so runtime threads must not call it. See
//! `docs/internals/message-tools.md`.

mod access;
mod all_queues;
mod external;
mod import;
mod job;
mod jobs;
mod keys;
mod limits;
mod publish;
mod read;
mod resume;
mod show;
mod unacked;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use leveret_amqp_codec::ReplyCode;
use leveret_audit::{Action, Origin, Pending, Verdict, Via};
use leveret_bytes::{ClusterFeature, QueueId};
use leveret_topology::{Command, QueueInfo, Refusal};
use serde::de::DeserializeOwned;
use serde_json::Value;

pub use self::access::Caller;
use crate::clients::pending_reply::{PendingReply, Question};
use crate::queues::reports::message_keys::Holder;
use crate::queues::search::{Filter, Finder, unavailable};
use crate::replicas::rpc::REQUEST_TIMEOUT;
use crate::replicas::rpc::query::{Answers, Query};
use crate::{Base, MetadataLog, QueueReports, Queues, Rules};

type Result<T = Value> = std::result::Result<T, Refusal>;

/// The limit on the JSON of a request other than an import.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// The time for which a request waits for a metadata lease.
const METADATA_TIMEOUT: Duration = Duration::from_secs(10);

crate::queries! {
    /// The node's jobs on a queue. It first cancels the job with this id, if there is one.
    pub(crate) struct QueueJobs(QueueId, Option<String>);
    fn answer(&self, tools: &Messages) -> Option<Vec<Value>> {
        Some(tools.jobs.report(self.0, self.1.as_deref()))
    }

    /// The number of the node's unacknowledged deliveries from a queue, and this many of the oldest.
    pub(crate) struct Unacked(QueueId, usize);
    fn answer(&self, tools: &Messages) -> Option<Value> {
        let queue = tools.base.topology().queue_by_id(self.0).cloned()?;
        Some(tools.unacked_here(&queue, self.1))
    }

    /// Describes those holders of a queue's message keys that are the node's clients.
    pub(crate) struct KeyHolders(QueueId, BTreeSet<Holder>);
    fn answer(&self, tools: &Messages) -> Option<Vec<(Holder, Value)>> {
        let queue = tools.base.topology().queue_by_id(self.0).cloned()?;
        Some(tools.holders_here(&queue, &self.1))
    }
}

/// The message tools of a node.
pub struct Messages {
    base: Arc<Base>,
    rules: Arc<Rules>,
    queues: Arc<Queues>,
    metadata: Arc<MetadataLog>,
    reports: Arc<QueueReports>,
    pub(crate) finder: Finder,
    jobs: jobs::Jobs,
}

impl Messages {
    pub(crate) fn new(
        base: &Arc<Base>,
        rules: &Arc<Rules>,
        queues: &Arc<Queues>,
        metadata: &Arc<MetadataLog>,
        reports: &Arc<QueueReports>,
    ) -> Messages {
        Messages {
            base: Arc::clone(base),
            rules: Arc::clone(rules),
            queues: Arc::clone(queues),
            metadata: Arc::clone(metadata),
            reports: Arc::clone(reports),
            finder: Finder::new(base, queues),
            jobs: jobs::Jobs::default(),
        }
    }

    /// Whether an operation is left out of the audit trail. None of these changes anything.
    pub fn is_query(operation: &str) -> bool {
        matches!(
            operation,
            "search" | "summary" | "unacked" | "keys" | "jobs" | "job"
        )
    }

    /// Runs an operation on a queue, or a job on all queues if the name is empty. `request` and the
    /// result are the JSON of the HTTP API.
    ///
    /// # Errors
    /// Refuses with 403 or 404 as AMQP does, with 406 for invalid input, and with 541 if a later
    /// attempt may succeed.
    pub fn run(
        self: &Arc<Self>,
        caller: &Caller,
        (vhost, name): (&str, &str),
        operation: &str,
        request: &[u8],
    ) -> Result {
        // This needs no metadata, so an election does not make a waiting caller look absent.
        if caller.is_attending
            && operation == "job"
            && let Some(status) = self.jobs.attend(caller, &parse::<String>(request)?)
        {
            return Ok(status);
        }
        let run = || {
            if name.is_empty() && request.len() <= REQUEST_BYTES_MAX {
                return self.run_on_all_queues(caller, vhost, operation, request);
            }
            let queue = self.find_queue(caller, vhost, name, operation)?;
            match operation {
                "import" => self.import(caller, &queue, &parse(request)?),
                _ if request.len() > REQUEST_BYTES_MAX => {
                    Err(Refusal::precondition("the request is longer than 1 MiB"))
                }
                "search" => self.search(&queue, &parse(request)?),
                "summary" => self.summarize(&queue, &parse(request)?),
                "export" => self.export(&queue, &parse(request)?),
                "unacked" => self.list_unacked(&queue, &parse(request)?),
                "keys" => self.list_keys(&queue, &parse(request)?),
                "start" => self.start_job(caller, queue, parse(request)?),
                "jobs" => Ok(self.list_jobs(&queue, None).into()),
                "job" | "cancel" => {
                    self.find_job(&queue, &parse::<String>(request)?, operation == "cancel")
                }
                "pause" | "resume" => self.set_paused(caller, &queue, operation == "pause"),
                _ => Err(Refusal::precondition(format!(
                    "unknown operation '{operation}'"
                ))),
            }
        };
        if Self::is_query(operation) {
            return run();
        }
        let mut pending = self.audit(leveret_audit::current_origin(), operation, vhost, name);
        let result = pending.run(run);
        record(pending, &result);
        result
    }

    /// Starts an entry of the audit trail.
    fn audit(&self, origin: Option<Origin>, operation: &str, vhost: &str, queue: &str) -> Pending {
        let origin = origin.unwrap_or_else(|| Origin::new(Via::Cli, "", ""));
        Pending::new(
            self.base.audit(),
            origin,
            Action::on_queue(&format!("messages.{operation}"), vhost, queue),
        )
    }

    /// Restarts the `x-expires` timers of a job's source or destinations. It waits for a deletion
    /// that has already been decided.
    fn keep_in_use<'a>(&self, queues: impl IntoIterator<Item = &'a Arc<QueueInfo>>) -> Result<()> {
        let mut replies = BTreeMap::new();
        // A policy may have changed since the job found the queue.
        let topology = self.base.topology();
        let current = (queues.into_iter()).filter_map(|queue| topology.queue_by_id(queue.id));
        let expiring = current.filter(|queue| queue.settings.expires_ms.is_some());
        let expiring: Vec<_> = expiring.cloned().collect();
        drop(topology);
        for queue in &expiring {
            replies.entry(queue.id).or_insert_with(|| {
                let reply = PendingReply::new(Question::Counts, Arc::default());
                let answer = self
                    .queues
                    .counts_for(queue, true, self.base.now_ms(), &reply);
                answer.is_none().then_some(reply)
            });
        }
        let is_done = || replies.values().flatten().all(|reply| reply.is_answered());
        if self.finder.wait(METADATA_TIMEOUT, is_done) {
            Ok(())
        } else {
            Err(unavailable("an expiring queue of the job has no leader"))
        }
    }

    /// Checks that a virtual host exists, and that no restore holds it.
    fn check_vhost(&self, vhost: &str) -> Result<()> {
        self.await_metadata()?;
        let topology = self.base.topology();
        if topology.vhost(vhost).is_none() {
            return Err(Refusal::new(
                ReplyCode::NotFound,
                format!("no vhost '{vhost}'"),
            ));
        }
        crate::tools::backup::check_not_held(&topology, vhost)
            .map_err(|refusal| unavailable(refusal.text))
    }

    /// Validates a filter. A leader of an earlier release does not know the condition `stuck`.
    fn check_filter(&self, filter: &Filter) -> Result<()> {
        let is_known = ClusterFeature::StuckTools.is_on(&self.base);
        if filter.stuck.is_some() && self.queues.is_replicated() && !is_known {
            return Err(Refusal::precondition(
                "the condition 'stuck' needs cluster version 11; run `leveret ctl finalize_upgrade`",
            ));
        }
        filter.compile().map(drop)
    }

    fn find_queue(
        &self,
        caller: &Caller,
        vhost: &str,
        name: &str,
        operation: &str,
    ) -> Result<Arc<QueueInfo>> {
        self.check_vhost(vhost)?;
        match operation {
            "import" => self.check_publish(caller, vhost, "", name.as_bytes())?,
            _ => self.check_read(caller, vhost, name)?,
        }
        let topology = self.base.topology();
        let queue = topology.expect_queue(vhost, name)?;
        let reads = matches!(
            operation,
            "search" | "summary" | "export" | "unacked" | "keys"
        );
        if reads && !caller.is_administrator {
            caller.check_not_exclusive(queue)?;
        }
        Ok(Arc::clone(queue))
    }

    /// The offset after a stream's last committed message, or 0 if it is empty. Blocks.
    ///
    /// # Errors
    /// The stream was deleted, or no leader answers.
    pub fn stream_end(&self, stream: &QueueInfo) -> Result<i64> {
        let end = self.finder.end(stream)?;
        Ok(i64::try_from(end.saturating_sub(1)).unwrap_or(i64::MAX))
    }

    fn await_metadata(&self) -> Result<()> {
        let is_current = || self.metadata.metadata_is_current(self.base.now_ms());
        let is_cut_off = || {
            self.queues
                .cluster()
                .is_some_and(|cluster| cluster.detector.is_cut_off())
        };
        if self
            .finder
            .wait(METADATA_TIMEOUT, || is_current() || is_cut_off())
            && !is_cut_off()
        {
            Ok(())
        } else {
            Err(unavailable(
                "this node cannot reach a majority of the cluster",
            ))
        }
    }

    fn set_paused(&self, caller: &Caller, queue: &QueueInfo, is_paused: bool) -> Result {
        caller.check_not_exclusive(queue)?;
        if queue.delayed_exchange().is_some() {
            return Err(Refusal::precondition(
                "a delay queue has no deliveries to pause",
            ));
        }
        for proposed in self
            .metadata
            .submit_chain(&[&Command::set_paused(queue.id, is_paused)])
        {
            if proposed?.1.is_some() {
                let journal = self.base.store.journal();
                journal
                    .wait_durable(journal.end())
                    .map_err(|error| unavailable(error.to_string()))?;
            }
        }
        self.metadata.wait_for_propagation().map(|()| Value::Null)
    }

    fn ask_all<Q: Query<Part = Self>>(&self, query: &Q) -> Answers<Q::Answer> {
        self.queues.nodes().ask_all(self, query, REQUEST_TIMEOUT)
    }
}

fn parse<T: DeserializeOwned>(request: &[u8]) -> Result<T> {
    let json = if request.is_empty() { b"{}" } else { request };
    leveret_topology::json_input::parse_as(json)
        .map_err(|error| Refusal::precondition(format!("the request is invalid: {error}")))
}

/// Ends an entry of the audit trail. The part of an error after a colon may quote a message.
fn record<T>(pending: Pending, result: &Result<T>) {
    let (verdict, reason) = match result {
        Ok(_) => (Verdict::Ok, ""),
        Err(refusal) if refusal.reply_code == ReplyCode::AccessRefused => {
            (Verdict::Refused, &*refusal.text)
        }
        Err(refusal) => (
            Verdict::Failed,
            refusal.text.split(": ").next().unwrap_or_default(),
        ),
    };
    pending.finish_and_wait(verdict, reason);
}
