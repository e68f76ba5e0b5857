//! Findings about the services whose calls go wrong. The facts come from the view of calls.

use std::collections::{BTreeSet, HashMap};

use leveret_calls::{ServiceProblem, is_celery_control, is_oslo_fanout};

use crate::causes::{self, Suspect};
use crate::diagnosis::Severity::{Notice, Serious, Warning};
use crate::diagnosis::{Finding, Kind, Severity};
use crate::facts::{Facts, Queue, Scope};
use crate::rank::Harm;
use crate::shell::ctl;
use crate::text::{counted, duration, host_of, quoted, some_of};

/// From this many lost calls on, a service's problem is serious.
const SERIOUS_CALLS: u64 = 3;

/// Adds a finding for each service with a problem, or adds its calls to the finding that explains them.
/// The findings about queues and consumers must exist.
pub(super) fn check(facts: &Facts, scope: &Scope, findings: &mut Vec<Finding>) {
    // As in the view, only a user who may monitor the virtual host sees its calls.
    let problems = facts.service_problems.iter();
    let problems = Vec::from_iter(problems.filter(|(vhost, _)| scope.nodes && scope.has(vhost)));
    if problems.is_empty() {
        return;
    }
    let queues = facts.queues.iter();
    let queues: HashMap<_, _> = queues.map(|q| ((&*q.vhost, &*q.name), q)).collect();
    let by_queue = causes::by_queue(findings);
    let explained = problems.iter().map(|(vhost, problem)| {
        by_queue
            .get(&(vhost.as_str(), problem.queue.as_str()))
            .copied()
    });
    for ((vhost, problem), known) in problems.iter().zip(Vec::from_iter(explained)) {
        let queue = queues
            .get(&(vhost.as_str(), problem.queue.as_str()))
            .copied();
        let state = State::of(problem, queue);
        let known = known.filter(|at| state.is_explained_by(&findings[*at]));
        let at = known.unwrap_or_else(|| {
            findings.push(about(vhost, problem, state));
            findings.len() - 1
        });
        add_calls(&mut findings[at], problem, state, facts.window_s);
    }
    let unrouted = problems.iter().filter(|(_, problem)| problem.unrouted > 0);
    let mut called = HashMap::<&str, Vec<&str>>::new();
    for (vhost, problem) in unrouted {
        called
            .entry(vhost.as_str())
            .or_default()
            .push(&problem.queue);
    }
    for finding in findings
        .iter_mut()
        .filter(|f| f.is(Kind::Unroutable) && f.queue.is_none())
    {
        let vhost = finding.vhost.as_deref().unwrap_or_default();
        let Some(called) = called.get(vhost) else {
            continue;
        };
        // A missing service explains no publish with another routing key.
        let is_explained = facts.unroutable_keys(vhost).iter().all(|(exchange, keys)| {
            is_oslo_fanout(exchange)
                || is_celery_control(exchange)
                || keys.iter().all(|key| called.contains(key))
        });
        let service = called.last().filter(|_| is_explained);
        (finding.suspects).extend(service.map(|key| Suspect::Queue((*key).to_owned())));
    }
}

/// What is wrong with a service.
#[derive(Clone, Copy, PartialEq)]
enum State {
    /// No queue has its routing key.
    Unrouted,
    /// Its queue has no consumer.
    Absent,
    /// Its consumers wait for another service.
    Waiting,
    /// The process that took the calls has ended.
    Disconnected,
    /// Its consumers take calls and do not answer.
    Hung,
    /// Its replies come late.
    Slow,
    /// Its consumers leave calls in the queue.
    Backlogged,
    /// It replies with errors.
    Failing,
    /// It was absent, and takes calls again.
    Returned,
}

impl State {
    fn of(problem: &ServiceProblem, queue: Option<&Queue>) -> State {
        let consumers = queue.map_or(0, Queue::readers);
        let ready = queue.and_then(|queue| queue.now).map_or(0, |now| now.ready);
        let ignored = problem.unanswered - problem.late_replies;
        let missed = problem.unread + problem.unrouted;
        if problem.unrouted > 0 && consumers == 0 {
            State::Unrouted
        } else if problem.unread > 0 && consumers == 0 {
            State::Absent
        } else if problem.waits_for.is_some() {
            State::Waiting
        } else if ignored > 0 && problem.have_consumers_closed {
            State::Disconnected
        } else if problem.failed > problem.unanswered + problem.slow + missed {
            State::Failing
        } else if ignored > 0 {
            State::Hung
        } else if problem.late_replies + problem.slow > 0 {
            State::Slow
        } else if ready > 0 {
            State::Backlogged
        } else {
            State::Returned
        }
    }

    /// Whether a finding about the service's queue already says why its calls are not taken.
    fn is_explained_by(self, finding: &Finding) -> bool {
        let is_absent = finding.is(Kind::NoConsumer) || finding.is(Kind::AgentDeparted);
        let held_up = [Kind::ConsumerStuck, Kind::QueueStalled, Kind::QueuePaused];
        match self {
            State::Absent => is_absent,
            State::Backlogged => held_up.into_iter().any(|kind| finding.is(kind)),
            _ => false,
        }
    }

    fn severity(self, calls: u64) -> Severity {
        match self {
            State::Returned => Notice,
            // After a restart, the calls that the former process had taken time out.
            State::Disconnected => Warning,
            _ if calls >= SERIOUS_CALLS => Serious,
            _ => Warning,
        }
    }
}

fn about(vhost: &str, problem: &ServiceProblem, state: State) -> Finding {
    let awaited = quoted(problem.waits_for.as_deref().unwrap_or_default());
    let waits = format!("waits for the service of queue {awaited}");
    let (predicate, advice) = match state {
        State::Unrouted => (
            "cannot be reached, because its calls reach no queue",
            "Check the callers' routing key, and that the service has started in this virtual \
             host.",
        ),
        State::Absent => (
            "has no consumer, and calls to it time out",
            "Start the service.",
        ),
        State::Waiting => (
            &*waits,
            "Check the service that it waits for. If that one waits for this one in turn, they \
             block each other.",
        ),
        State::Disconnected => (
            "took calls, and disconnected without an answer",
            "If it was not stopped on purpose, find the reason in the service's log.",
        ),
        State::Hung => (
            "takes calls and does not answer",
            "Read the service's log, and restart it if it hangs.",
        ),
        State::Slow if problem.late_replies > 0 => (
            "answers calls after their timeout",
            "Give the service more workers, or give its callers a longer timeout.",
        ),
        State::Slow => (
            "keeps its callers waiting",
            "Read the service's log. If it does not hang, give it more workers.",
        ),
        State::Backlogged => (
            "does not take calls before their timeout",
            "Give the service more workers, or give its callers a longer timeout.",
        ),
        State::Failing => (
            "answers calls with errors",
            "Search the service's log for the error, and check what it depends on, such as its database.",
        ),
        State::Returned => ("missed calls, and takes them again", "No action is needed."),
    };
    let has_timeouts = problem.unanswered + problem.unread + problem.slow > 0;
    let kind = match state {
        State::Unrouted => Kind::Unroutable,
        State::Absent => Kind::NoConsumer,
        State::Failing => Kind::CallsFailing,
        State::Waiting if !has_timeouts => Kind::CallsFailing,
        _ => Kind::CallsUnanswered,
    };
    let queue = &problem.queue;
    let subject = format!(
        "The service of queue {} in vhost {}",
        quoted(queue),
        quoted(vhost)
    );
    let awaited = problem
        .waits_for
        .clone()
        .filter(|_| state == State::Waiting);
    // A hung node holds the replies of its clients.
    let nodes = BTreeSet::from_iter(problem.consumers.iter().map(|consumer| &consumer.node));
    let node = nodes
        .first()
        .filter(|_| nodes.len() == 1 && state != State::Failing);
    let mut finding = Finding::new(kind, Notice, subject, predicate)
        .fix(
            format!("{advice} This command lists the calls with their ids and times."),
            ctl("calls", Some(("vhost", vhost)), &[]),
        )
        .suspecting(awaited.map(Suspect::Awaited))
        .suspecting(node.map(|node| Suspect::OnNode(Kind::NodeDown, (*node).clone())));
    finding.vhost = Some(vhost.to_owned());
    finding.queue = Some(queue.clone());
    finding
}

/// Adds the figures of a problem to a finding about its queue.
fn add_calls(finding: &mut Finding, problem: &ServiceProblem, state: State, window_s: u64) {
    let error = problem
        .error
        .as_deref()
        .map_or("an error".to_owned(), quoted);
    let share = format!("which is {} % of its recent calls", problem.failed_percent);
    let figures = [
        (problem.unanswered, "timed out after delivery".to_owned()),
        (
            problem.unread,
            format!("to {} timed out unread", quoted(&problem.queue)),
        ),
        (problem.unrouted, "reached no queue".to_owned()),
        (
            problem.failed,
            format!("failed, {share}, the latest with {error},"),
        ),
        (
            problem.slow,
            "delayed other services beyond their timeout".to_owned(),
        ),
    ];
    let mut calls = 0;
    for (count, what) in figures.iter().filter(|(count, _)| *count > 0) {
        calls += count;
        let line = format!(
            "{} {what} in the last {}.",
            counted(*count, "call"),
            duration(window_s)
        );
        finding.evidence.push(line);
    }
    finding.severity = finding.severity.max(state.severity(calls));
    if state == State::Returned {
        finding.harm = Harm::Routine;
    } else {
        finding.harm = finding.harm.min(Harm::SomeClients);
        finding.calls += calls;
    }
    if let Some(latest) = problem.consumers.first() {
        let name = (!latest.name.is_empty()).then(|| format!(", named {}", quoted(&latest.name)));
        finding.evidence.push(format!(
            "The latest call went to connection {} of user {}{}.",
            quoted(&latest.connection),
            quoted(&latest.user),
            name.unwrap_or_default()
        ));
        let hosts = problem
            .consumers
            .iter()
            .map(|consumer| host_of(&consumer.connection));
        let hosts = BTreeSet::from_iter(hosts);
        let hosts = some_of(hosts.into_iter().map(quoted));
        finding
            .evidence
            .push(format!("The service runs on {hosts}."));
        finding
            .connection
            .get_or_insert_with(|| latest.connection.clone());
        finding
            .host
            .get_or_insert_with(|| host_of(&latest.connection).to_owned());
    }
    if !problem.method.is_empty() {
        finding
            .evidence
            .push(format!("The method was {}.", quoted(&problem.method)));
    }
}
