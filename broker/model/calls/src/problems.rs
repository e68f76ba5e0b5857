//! Finds the services whose calls go wrong, and those among them that only wait for another.
//!
//! A service that handles a call and calls another service passes the request id on. Different
//! nodes may follow the two calls, so each node lists its calls, and the node that was asked joins
//! the lists.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::call::{Call, Context, Verdict};
use crate::observation::Client;
use crate::rates::Rates;
use crate::text::hash;

/// The most calls of one request and process that are searched for a chain.
const INNER_CALLS_MAX: usize = 64;
/// Fewer errors than this do not make a service a failing one.
const FAILURES_MIN: usize = 3;
/// A service is failing if this share of its recent calls fails.
const FAILING_PERCENT: u64 = 50;

/// What has become of a call that was not answered quickly and well.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CallOutcome {
    /// The caller has waited for a second or more, and still waits.
    Open,
    /// The reply took a second or more, and came in time.
    Slow,
    /// The reply carries an error that is not routine.
    Failed,
    /// A consumer took the call, and has not replied.
    Ignored,
    /// A consumer took the call, and replied after the timeout.
    Late,
    /// No consumer took the call before its timeout.
    Unread,
    /// The call reached no queue.
    Unrouted,
}

impl CallOutcome {
    pub(crate) fn is_harmful(self) -> bool {
        !matches!(self, CallOutcome::Open | CallOutcome::Slow)
    }
}

impl Call {
    /// The call's outcome, and when its caller stopped waiting. `None` if the call neither is a
    /// problem nor can explain one.
    pub(crate) fn problem(&self, now_us: u64) -> Option<(CallOutcome, u64)> {
        let progress = &self.progress;
        let may_explain = self.request_id.is_some() && self.is_slow(now_us);
        match (progress.verdict, &progress.reply) {
            _ if !self.is_routed => Some((CallOutcome::Unrouted, progress.sent_us)),
            (Some(Verdict::Unanswered), reply) => {
                let outcome = match (self.timely_consumer(), reply) {
                    (None, _) => CallOutcome::Unread,
                    (Some(_), None) => CallOutcome::Ignored,
                    (Some(_), Some(_)) => CallOutcome::Late,
                };
                Some((outcome, self.deadline_us()?))
            }
            (_, Some(reply)) if self.has_fault() => Some((CallOutcome::Failed, reply.at_us)),
            (_, Some(reply)) => may_explain.then_some((CallOutcome::Slow, reply.at_us)),
            (None, None) => may_explain.then_some((CallOutcome::Open, now_us)),
            (Some(_), None) => None,
        }
    }
}

/// A call that went wrong or was slow.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ProblemCall {
    queue: String,
    method: String,
    #[serde(rename = "fate")]
    outcome: CallOutcome,
    error: Option<String>,
    /// The hash of the request id.
    request: Option<u64>,
    /// The keys of the caller's connection and of its process.
    caller: (u64, u64),
    consumer: Option<Client>,
    has_consumer_closed: bool,
    /// When the request arrived, on the wall clock.
    sent_us: u64,
    /// How long the caller has waited.
    waited_us: u64,
    /// The time since the caller stopped waiting.
    age_us: u64,
}

impl ProblemCall {
    pub(crate) fn new(
        call: &Call,
        outcome: CallOutcome,
        end_us: u64,
        context: &Context,
    ) -> ProblemCall {
        let consumer = call.timely_consumer();
        let sent_us = call.progress.sent_us;
        ProblemCall {
            queue: call.name.queue.clone(),
            method: call.name.method.clone(),
            outcome,
            error: call.error().map(str::to_owned),
            request: call.request_id.as_ref().map(|id| hash(0, id.as_bytes())),
            caller: (call.caller.key(), call.caller.process_key()),
            consumer: consumer.cloned(),
            has_consumer_closed: consumer.is_some_and(|c| context.closed.contains(&c.key())),
            sent_us: sent_us.saturating_add_signed(context.stepped_ms.saturating_mul(1000)),
            waited_us: end_us.saturating_sub(sent_us),
            age_us: context.now_us.saturating_sub(end_us),
        }
    }

    /// Whether the consumer of `outer` made this call while it handled `outer`. The two calls have
    /// one request id, and this call comes from the process of that consumer.
    fn is_within(&self, outer: &ProblemCall) -> bool {
        let Some(service) = &outer.consumer else {
            return false;
        };
        let is_sibling = self.caller.0 == outer.caller.0 && self.caller.0 != service.key();
        // Only services that call each other need the clocks to tell the direction.
        let consumer = self.consumer.as_ref();
        let is_parent = self.sent_us <= outer.sent_us
            && consumer.is_some_and(|client| client.process_key() == outer.caller.1);
        self.queue != outer.queue && !is_sibling && !is_parent
    }
}

/// One node's part of the problems of a virtual host.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct NodeProblems {
    pub(crate) calls: Vec<ProblemCall>,
    /// The rates of each row of the queues that these calls went to, with the queue's name.
    pub(crate) rates: Vec<(String, Rates)>,
}

/// What has gone wrong with the calls to one queue, on all nodes.
#[derive(Clone, Debug, Default)]
pub struct ServiceProblem {
    /// The queue, or the routing key of calls that reached none.
    pub queue: String,
    /// The method of the latest call.
    pub method: String,
    /// The calls that a consumer took and that timed out.
    pub unanswered: u64,
    /// Those of them that got a reply after their timeout.
    pub late_replies: u64,
    /// The calls that no consumer took before their timeout.
    pub unread: u64,
    /// The calls that reached no queue.
    pub unrouted: u64,
    /// The calls that got an error that is not routine.
    pub failed: u64,
    /// The share of the queue's recent calls that got such an error.
    pub failed_percent: u64,
    /// The class of the latest of these errors.
    pub error: Option<String>,
    /// The slow calls that have not timed out, and that made another service miss its timeout.
    pub slow: u64,
    /// The connections that took the calls, the latest first. If only some of them wait for another
    /// service, these are the others.
    pub consumers: Vec<Client>,
    /// Whether all of these connections have closed.
    pub have_consumers_closed: bool,
    /// The queue of the service for which all of these connections wait.
    pub waits_for: Option<String>,
}

impl ServiceProblem {
    /// Joins the nodes' lists into one problem for each queue whose calls went wrong within
    /// `window_us`, or that such a queue waits for.
    pub fn of(parts: Vec<NodeProblems>, window_us: u64) -> Vec<ServiceProblem> {
        let mut calls = Vec::new();
        let mut rates = BTreeMap::<String, Rates>::new();
        for part in parts {
            calls.extend(part.calls);
            for (queue, of_row) in part.rates {
                rates.entry(queue).or_default().add(&of_row);
            }
        }
        calls.sort_by_key(|call| call.age_us);
        let failed_percent = |queue: &str| {
            let rates = rates.get(queue).copied().unwrap_or_default();
            (100.0 * rates.failed / rates.ended).round() as u64
        };
        let recent = || {
            calls
                .iter()
                .enumerate()
                .filter(|(_, call)| call.age_us <= window_us)
        };
        let mut failures = BTreeMap::<&str, usize>::new();
        for (_, call) in recent().filter(|(_, call)| call.outcome == CallOutcome::Failed) {
            *failures.entry(&call.queue).or_default() += 1;
        }
        failures.retain(|queue, count| {
            *count >= FAILURES_MIN && failed_percent(queue) >= FAILING_PERCENT
        });
        let harmful = recent().filter(|(_, call)| match call.outcome {
            CallOutcome::Failed => failures.contains_key(call.queue.as_str()),
            outcome => outcome.is_harmful(),
        });
        let chains = Chains::follow(&calls, harmful.map(|(at, _)| at).collect());
        let mut queues = BTreeMap::<&str, Vec<usize>>::new();
        for at in chains.waits_for.keys() {
            queues.entry(&calls[*at].queue).or_default().push(*at);
        }
        let mut problems = Vec::from_iter(queues.iter().map(|(queue, own)| ServiceProblem {
            failed_percent: failed_percent(queue),
            ..chains.sum(own)
        }));
        // If services wait for each other, the cause is the one at which a request has stopped.
        let targets: BTreeMap<String, String> = problems
            .iter()
            .filter_map(|problem| Some((problem.queue.clone(), problem.waits_for.clone()?)))
            .collect();
        for (problem, own) in problems.iter_mut().zip(queues.values()) {
            let first = targets.get(&problem.queue);
            let path = std::iter::successors(first, |queue| targets.get(*queue));
            let is_in_cycle = path
                .take(targets.len())
                .any(|queue| *queue == problem.queue);
            if is_in_cycle && own.iter().any(|at| chains.is_end(*at)) {
                problem.waits_for = None;
            }
        }
        problems
    }
}

/// The harmful calls, and the calls that those have waited for. A call is its index in `calls`.
struct Chains<'a> {
    calls: &'a [ProblemCall],
    /// Each of these calls, with the queue that its consumer has waited for.
    waits_for: BTreeMap<usize, Option<&'a str>>,
    /// The calls that another one has waited for.
    awaited: BTreeSet<usize>,
}

impl<'a> Chains<'a> {
    fn follow(calls: &'a [ProblemCall], mut pending: Vec<usize>) -> Chains<'a> {
        let mut by_origin = BTreeMap::<(u64, u64), Vec<usize>>::new();
        for (at, call) in calls.iter().enumerate() {
            if let Some(request) = call.request {
                by_origin
                    .entry((request, call.caller.1))
                    .or_default()
                    .push(at);
            }
        }
        let mut chains = Chains {
            calls,
            waits_for: BTreeMap::new(),
            awaited: BTreeSet::new(),
        };
        while let Some(at) = pending.pop() {
            if chains.waits_for.contains_key(&at) {
                continue;
            }
            let outer = &calls[at];
            let origin = outer
                .request
                .zip(outer.consumer.as_ref().map(Client::process_key));
            let candidates = origin.and_then(|origin| by_origin.get(&origin));
            let inner = chains.causes(outer, candidates.map_or(&[], Vec::as_slice));
            let queue = inner.first().map(|at| calls[*at].queue.as_str());
            chains.waits_for.insert(at, queue);
            chains.awaited.extend(&inner);
            pending.extend(inner);
        }
        chains
    }

    /// Those of `candidates` that explain the outcome of `outer`.
    fn causes(&self, outer: &ProblemCall, candidates: &[usize]) -> Vec<usize> {
        let mut inner = Vec::from_iter(candidates.iter().copied().take(INNER_CALLS_MAX));
        inner.retain(|at| self.calls[*at].is_within(outer));
        let has_failed = outer.outcome == CallOutcome::Failed;
        let explains = |at: &usize| match self.calls[*at].outcome {
            CallOutcome::Failed => has_failed,
            CallOutcome::Open => !has_failed,
            outcome => outcome != CallOutcome::Slow,
        };
        if inner.iter().any(explains) {
            inner.retain(explains);
            return inner;
        }
        // Calls that were answered in time explain a wait if they took half of it.
        let waited_us = inner.iter().map(|at| self.calls[*at].waited_us);
        if has_failed || waited_us.fold(0, u64::saturating_add) < outer.waited_us / 2 {
            inner.clear();
        }
        inner
    }

    fn is_end(&self, at: usize) -> bool {
        self.awaited.contains(&at) && self.waits_for[&at].is_none()
    }

    /// Adds up the calls of one queue, which are sorted with the latest first.
    fn sum(&self, own: &[usize]) -> ServiceProblem {
        let mut problem = ServiceProblem::default();
        // A consumer that waits with one call may have left its other calls in its prefetch.
        let mut waiting = BTreeSet::new();
        let mut takers = Vec::new();
        for at in own {
            let call = &self.calls[*at];
            if at == &own[0] {
                problem.queue.clone_from(&call.queue);
                problem.method.clone_from(&call.method);
            }
            *match call.outcome {
                CallOutcome::Open | CallOutcome::Slow => &mut problem.slow,
                CallOutcome::Failed => &mut problem.failed,
                CallOutcome::Ignored | CallOutcome::Late => &mut problem.unanswered,
                CallOutcome::Unread => &mut problem.unread,
                CallOutcome::Unrouted => &mut problem.unrouted,
            } += 1;
            problem.late_replies += u64::from(call.outcome == CallOutcome::Late);
            if call.outcome == CallOutcome::Failed && problem.error.is_none() {
                problem.error.clone_from(&call.error);
            }
            if let Some(consumer) = &call.consumer {
                takers.push((consumer, call.has_consumer_closed));
                if let Some(queue) = self.waits_for[at] {
                    waiting.insert(consumer.key());
                    problem.waits_for.get_or_insert_with(|| queue.to_owned());
                }
            }
        }
        let mut seen = BTreeSet::new();
        takers.retain(|(consumer, _)| seen.insert(consumer.key()));
        if takers.len() > waiting.len() {
            takers.retain(|(consumer, _)| !waiting.contains(&consumer.key()));
            problem.waits_for = None;
        }
        problem.have_consumers_closed =
            !takers.is_empty() && takers.iter().all(|(_, has_closed)| *has_closed);
        problem.consumers = takers
            .into_iter()
            .map(|(consumer, _)| consumer.clone())
            .collect();
        problem
    }
}
