//! Workers that move amounts between queues in transactions.
//!
//! Each message in an account is a job with an amount. A worker takes one or two jobs, divides their
//! sum among new jobs in any accounts, and writes a result. One account is often full, and all of
//! them move between groups. The sum must stay constant, and each job must have at most one result.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use leveret_amqp_codec::method::{
    BasicAck, BasicConsume, BasicGet, BasicQos, BasicReject, QueueDeclare, TxCommit, TxSelect,
};
use leveret_amqp_codec::{BasicProperties, ReplyCode};
use leveret_client::amqp::{Closed, Content, Event, Incoming};
use serde::{Deserialize, Serialize};

use super::Context;
use super::connection::{Connection, Result};
use super::features::Feature;
use super::methods::short;
use super::topology::{Address, VHOST};
use crate::checks::{Check, Faults};
use crate::operator::ctl;
use crate::world::Stored;

const ACCOUNTS: [&str; 4] = ["savings", "checking", "cash", "escrow"];
/// The account that is not durable in some runs.
const CASH: &str = ACCOUNTS[2];
/// The account that refuses a job while it has [`ESCROW_LENGTH`] of them.
const ESCROW: &str = ACCOUNTS[3];
const ESCROW_LENGTH: i64 = 1;
const RESULTS: &str = "transfers";
const FIRST_JOBS: usize = 8;
const FIRST_AMOUNT: u64 = 1000;
const WORKERS: usize = 3;
/// The most transactions of a run, which bounds its cost.
const ATTEMPTS_MAX: usize = 300;

type JobId = usize;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Job {
    id: JobId,
    amount: u64,
}

/// One transaction. Its result is its index.
#[derive(Debug)]
struct Attempt {
    inputs: Vec<JobId>,
    outputs: Vec<JobId>,
    /// The broker's answer to the commit, if the worker has got one.
    is_committed: Option<bool>,
}

#[derive(Default)]
struct Books {
    is_open: bool,
    has_transient_cash: bool,
    jobs: usize,
    attempts: Vec<Attempt>,
}

#[derive(Default)]
pub(super) struct Transfers(RefCell<Books>);

fn content(value: &impl Serialize) -> Content {
    let properties = BasicProperties {
        delivery_mode: Some(2),
        ..Default::default()
    };
    Content {
        properties: properties.to_bytes(),
        body: serde_json::to_vec(value).expect("plain data"),
    }
}

fn any_account(cx: &Context) -> &'static str {
    ACCOUNTS[cx.between(0, ACCOUNTS.len() as u64 - 1) as usize]
}

/// Reads a queue's messages. They return to it at the end of the connection.
async fn read<T: for<'a> Deserialize<'a>>(
    connection: &mut Connection,
    name: &str,
) -> Result<Vec<T>> {
    let mut values = Vec::new();
    let get = || BasicGet {
        queue: short(name),
        ..Default::default()
    };
    while let Some(got) = connection.call(get()).await?.content {
        values.push(serde_json::from_slice(&got.body).expect("a worker's message"));
    }
    Ok(values)
}

impl Transfers {
    fn new_job(&self, amount: u64) -> Job {
        let mut books = self.0.borrow_mut();
        books.jobs += 1;
        let id = books.jobs - 1;
        Job { id, amount }
    }

    fn may_have_lost(&self, cx: &Context) -> bool {
        let stored = Stored {
            durable: !self.0.borrow().has_transient_cash,
            replicas: (cx.topology().default_replicas.filter(|count| *count < 3)).or(Some(3)),
        };
        cx.world.may_have_lost(stored, 0)
    }

    async fn connect(&self, cx: &Context) -> Result<Connection> {
        let mut connection = Connection::open(cx, cx.any_node(), VHOST).await?;
        for name in ACCOUNTS.into_iter().chain([RESULTS]) {
            let mut declare = QueueDeclare {
                queue: short(name),
                durable: name != CASH || !self.0.borrow().has_transient_cash,
                ..Default::default()
            };
            if name == ESCROW {
                declare.arguments.insert("x-max-length", ESCROW_LENGTH);
                declare.arguments.insert("x-overflow", "reject-publish");
            }
            connection.call(declare).await?;
        }
        Ok(connection)
    }

    /// Stores the first jobs, before any fault.
    pub(super) async fn prepare(&self, cx: &Context) -> Result<()> {
        let plan = cx.world.plan();
        if !cx.uses(Feature::Transfers, 1) {
            return Ok(());
        }
        let allows_transient = plan.get("leveret.compatibility") != Some("rabbitmq-4.3");
        self.0.borrow_mut().has_transient_cash =
            allows_transient && cx.uses(Feature::NonDurableQueues, 4);
        let mut connection = self.connect(cx).await?;
        for name in ACCOUNTS[..3].iter().cycle().take(FIRST_JOBS) {
            let job = content(&self.new_job(FIRST_AMOUNT));
            let to = Address::queue((*name).to_owned());
            let outcome = connection.confirm(&to, &job).await?;
            assert_eq!(outcome, Some(true), "a first job was not stored");
        }
        self.0.borrow_mut().is_open = true;
        connection.close().await
    }

    /// Runs the workers and the moves until the faults end.
    pub(super) async fn run(cx: Context) {
        let transfers = &cx.workload.transfers;
        if !transfers.0.borrow().is_open {
            return;
        }
        let work = async || {
            while transfers.is_active(&cx) {
                // The next connection takes up the jobs of one that has failed.
                let _ = transfers.work(&cx).await;
                cx.world.sleep(cx.skewed(10, 500)).await;
            }
        };
        let workers = futures_util::future::join_all((0..WORKERS).map(|_| work()));
        tokio::join!(biased; workers, transfers.move_queues(&cx));
    }

    fn is_active(&self, cx: &Context) -> bool {
        !cx.world.has_faults_ended() && self.0.borrow().attempts.len() < ATTEMPTS_MAX
    }

    async fn move_queues(&self, cx: &Context) {
        let longest_ms = cx.longest_pause_ms();
        while self.is_active(cx) && cx.uses(Feature::QueueMoves, 1) {
            let name = if cx.one_in(5) {
                RESULTS
            } else {
                any_account(cx)
            };
            let count = ["3", "5", "all"][cx.between(0, 2) as usize];
            let words = ["set_replicas", "-p", VHOST, name, count, "--timeout", "2"];
            let _ = ctl(&cx.world, cx.any_node(), &words).await;
            cx.world.sleep(cx.between(1, longest_ms)).await;
        }
    }

    async fn work(&self, cx: &Context) -> Result<()> {
        let mut connection = self.connect(cx).await?;
        connection.call(TxSelect {}).await?;
        let qos = BasicQos {
            prefetch_count: 1,
            ..Default::default()
        };
        connection.call(qos).await?;
        for name in BTreeSet::from([any_account(cx), any_account(cx), any_account(cx)]) {
            let consume = BasicConsume {
                queue: short(name),
                ..Default::default()
            };
            connection.call(consume).await?;
        }
        let until_ms = cx.now() + cx.skewed(500, 10_000);
        let longest_ms = cx.longest_pause_ms();
        let mut held = Vec::new();
        while self.is_active(cx) && cx.now() < until_ms {
            while let Some((_, incoming)) = connection.deferred.pop_front() {
                held.push(self.accept(cx, incoming)?);
            }
            let next_ms = cx.now() + cx.between(1, longest_ms);
            while let Some(incoming) = connection.receive(next_ms).await? {
                held.push(self.accept(cx, incoming)?);
            }
            if !held.is_empty() {
                self.transfer(cx, &mut connection, &mut held).await?;
            }
        }
        connection.close().await
    }

    /// Returns a delivery's tag and job.
    fn accept(&self, cx: &Context, incoming: Incoming) -> Result<(u64, Job)> {
        let Event::Delivery(delivery) = Event::from(incoming) else {
            return Err(Closed::Lost("the broker cancelled a worker".to_owned()));
        };
        let job: Job = serde_json::from_slice(&delivery.content.body).expect("a job");
        cx.world.note(format_args!("a worker gets {job:?}"));
        let books = self.0.borrow();
        let has_acked =
            |it: &&Attempt| it.is_committed == Some(true) && it.inputs.contains(&job.id);
        let acked = books.attempts.iter().find(has_acked);
        // A worker can read a delivery long after its node has sent it, and lost it to another.
        let is_fresh = Faults::of(&cx.world).is_calm(0, cx.now());
        if is_fresh && !self.may_have_lost(cx) {
            Check::JobAckedOnce.enforce(acked.is_none(), || format!("{job:?} after {acked:?}"));
        }
        Ok((delivery.tag, job))
    }

    /// Commits one transaction with some of the held jobs.
    async fn transfer(
        &self,
        cx: &Context,
        connection: &mut Connection,
        held: &mut Vec<(u64, Job)>,
    ) -> Result<()> {
        let inputs = held.split_off(held.len().saturating_sub(cx.between(1, 2) as usize));
        let sum: u64 = inputs.iter().map(|(_, job)| job.amount).sum();
        let mut amounts = vec![sum];
        if inputs.len() == 2 || cx.one_in(4) {
            let first = cx.between(0, sum);
            amounts = vec![first, sum - first];
        }
        let number = self.0.borrow().attempts.len();
        let mut outputs = Vec::new();
        let mut may_be_refused = false;
        for amount in amounts {
            let job = self.new_job(amount);
            let name = any_account(cx);
            may_be_refused |= name == ESCROW;
            connection.publish(&Address::queue(name.to_owned()), &content(&job), false);
            outputs.push(job.id);
        }
        let results = Address::queue(RESULTS.to_owned());
        connection.publish(&results, &content(&number), false);
        for &(delivery_tag, _) in &inputs {
            if cx.one_in(5) {
                let requeue = false;
                connection.send(BasicReject {
                    delivery_tag,
                    requeue,
                });
            } else {
                let multiple = false;
                connection.send(BasicAck {
                    delivery_tag,
                    multiple,
                });
            }
        }
        if let Some((delivery_tag, _)) = held.pop_if(|_| cx.one_in(3)) {
            let requeue = true;
            connection.send(BasicReject {
                delivery_tag,
                requeue,
            });
        }
        let attempt = Attempt {
            inputs: inputs.iter().map(|(_, job)| job.id).collect(),
            outputs,
            is_committed: None,
        };
        let id = connection.id;
        (cx.world).note(format_args!(
            "connection {id} commits {number}: {attempt:?}"
        ));
        self.0.borrow_mut().attempts.push(attempt);
        if cx.uses(Feature::Disconnects, 20) {
            connection.send(TxCommit {});
            connection.receive(cx.now() + 1).await?;
            return Err(Closed::Lost("the worker leaves".to_owned()));
        }
        let from_ms = cx.now();
        let result = connection.call(TxCommit {}).await.map(drop);
        let is_refused =
            (result.as_ref()).is_err_and(|error| error.is(ReplyCode::PreconditionFailed));
        if is_refused {
            let opened_ms = cx.history().connections[id].opened_ms.min(from_ms);
            let is_calm = Faults::of(&cx.world).is_calm(opened_ms, cx.now());
            Check::RefusalCause.enforce(may_be_refused || !is_calm, || format!("{result:?}"));
        }
        if is_refused || result.is_ok() {
            self.0.borrow_mut().attempts[number].is_committed = Some(!is_refused);
        }
        result
    }

    /// Checks the queues against the attempts. It retries while an outbox may still have parts.
    pub(super) async fn verify(&self, cx: &Context) {
        if !self.0.borrow().is_open || self.may_have_lost(cx) {
            return;
        }
        let deadline = cx.deadline();
        loop {
            let obstacle = match self.audit(cx).await {
                Ok(Ok(())) => return,
                Ok(Err((check, detail))) => {
                    check.enforce(!deadline.is_over(), || &detail);
                    detail
                }
                Err(error) => error.to_string(),
            };
            deadline.pause(obstacle).await;
        }
    }

    async fn audit(&self, cx: &Context) -> Result<std::result::Result<(), (Check, String)>> {
        let mut connection = self.connect(cx).await?;
        let mut jobs = Vec::new();
        for name in ACCOUNTS {
            jobs.extend(read::<Job>(&mut connection, name).await?);
        }
        let results = read(&mut connection, RESULTS).await?;
        connection.close().await?;
        Ok(self.0.borrow().judge(&jobs, &results))
    }
}

impl Books {
    /// Judges the jobs that are left, and the results of all transactions.
    fn judge(&self, jobs: &[Job], results: &[usize]) -> std::result::Result<(), (Check, String)> {
        let judge = |check: Check, holds, detail: &dyn Fn() -> String| {
            check.judge(holds).map_err(|check| (check, detail()))
        };
        let sum: u64 = jobs.iter().map(|job| job.amount).sum();
        let is_constant = sum == FIRST_JOBS as u64 * FIRST_AMOUNT;
        judge(Check::SumConstant, is_constant, &|| {
            format!("{sum} in {jobs:?}")
        })?;
        for (number, attempt) in self.attempts.iter().enumerate() {
            let has_result = results.contains(&number);
            let agrees = attempt
                .is_committed
                .is_none_or(|answer| answer == has_result);
            judge(Check::CommitAnswer, agrees, &|| {
                format!("{number}: {attempt:?}")
            })?;
        }
        // Each job that was made is either used once, or still there.
        let mut balances = BTreeMap::from_iter((0..FIRST_JOBS).map(|id| (id, 1)));
        let committed = || results.iter().map(|number| &self.attempts[*number]);
        for &id in committed().flat_map(|attempt| &attempt.outputs) {
            *balances.entry(id).or_default() += 1;
        }
        let used = committed().flat_map(|attempt| attempt.inputs.iter().copied());
        for id in used.chain(jobs.iter().map(|job| job.id)) {
            *balances.entry(id).or_default() -= 1;
        }
        balances.retain(|_, balance| *balance != 0);
        judge(Check::OneResult, balances.is_empty(), &|| {
            format!("jobs made, less those used and left: {balances:?}")
        })
    }
}
