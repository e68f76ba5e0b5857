//! Puts each effect under its cause.
//!
//! A rule reports what it sees, and may name [`Suspect`]s. This module adds the suspects that only
//! the whole list shows, and follows them to a finding that has no cause.
//!
//! # Invariants
//! - No finding is dropped, and a cause is as severe as its worst effect.
//! - A finding is an effect only of one that can have caused it. Findings that only share their
//!   remedy are listed as similar.
//! - An effect gives no advice about a party that only suffers from the cause.
//! - A lost majority that takes several missing nodes is no effect of one of them. It follows them
//!   as a finding of its own.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::checks::agents::is_of_process;
use crate::checks::nodes::{absent, is_cut_off};
use crate::diagnosis::{Finding, Kind, Severity};
use crate::facts::{Facts, Node, Presence, Queue, Sample};
use crate::rank::{self, Harm};
use crate::text::{quoted, some_of};

/// The most findings of one kind that are searched for a cause, and the longest chain of causes.
const SEARCHED_MAX: usize = 100;
/// A queue has lost its consumers with a node if they left at most this long before the node was
/// first seen to be absent. The nodes are sampled every 5 s.
const EARLIER_MS: u64 = 6_000;
/// The same for consumers that left later, because the failover had to remove them.
const LATER_MS: u64 = 20_000;
/// The clients of a node that has exited have reconnected after this time, unless they have a
/// problem of their own.
const RECONNECT_MS: u64 = 60_000;

/// A finding that may have caused another.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Suspect {
    /// The finding about the service of this queue, for which the effect's healthy service waits.
    Awaited(String),
    /// The finding about this queue, which has the same consumers as the effect's.
    Queue(String),
    /// The worst finding of this kind.
    Any(Kind),
    /// The worst finding of this kind, if it is serious.
    Serious(Kind),
    /// The finding of this kind about this node.
    OnNode(Kind, String),
}

/// Where a finding about a queue stands in the chain from a cause to its symptoms. The lowest
/// explains the others.
fn depth(finding: &Finding) -> Option<u8> {
    Some(match finding.kind {
        Kind::AgentDeparted => 0,
        Kind::NoConsumer | Kind::StaleQueue | Kind::UnreadNotifications | Kind::Unroutable => 1,
        Kind::CallsUnanswered => 2,
        Kind::ConsumerStuck => 3,
        Kind::QueueStalled | Kind::QueuePaused | Kind::KeyBlocked => 4,
        Kind::RedeliveryLoop | Kind::QueueFull | Kind::CallsFailing => 5,
        Kind::QueueGrowing => 6,
        Kind::MessagesDiscarded => 7,
        _ => return None,
    })
}

/// Whether a finding can follow from another finding about its queue. The others need their own
/// remedy.
fn is_symptom(finding: &Finding) -> bool {
    matches!(
        finding.kind,
        Kind::NoConsumer
            | Kind::ConsumerStuck
            | Kind::QueueStalled
            | Kind::QueueGrowing
            | Kind::CallsUnanswered
            | Kind::MessagesDiscarded
    )
}

/// Whether a finding is about a service that waits for another.
fn is_waiting(finding: &Finding) -> bool {
    matches!(finding.suspects.first(), Some(Suspect::Awaited(_)))
}

/// The finding that explains each queue, by virtual host and name.
pub(crate) fn by_queue(findings: &[Finding]) -> HashMap<(&str, &str), usize> {
    let mut best = HashMap::new();
    for (at, finding) in findings.iter().enumerate() {
        let Some((own_depth, vhost)) = depth(finding).zip(finding.vhost.as_deref()) else {
            continue;
        };
        for queue in finding.queues() {
            let known = best.entry((vhost, queue.as_str())).or_insert(at);
            if Some(own_depth) < depth(&findings[*known]) {
                *known = at;
            }
        }
    }
    best
}

/// The step from an effect to its cause.
#[derive(Clone, Copy)]
struct Link {
    cause: usize,
    /// The effect is about another party than the cause, and that party is healthy.
    is_victim: bool,
}

/// The findings, sorted worst first, and the indexes in which causes are looked up.
struct Search<'a> {
    facts: &'a Facts,
    findings: &'a [Finding],
    by_queue: HashMap<(&'a str, &'a str), usize>,
    /// By kind, and by the virtual host if the finding has one.
    by_kind: BTreeMap<(Kind, Option<&'a str>), Vec<usize>>,
    /// The first finding about the calls that each connection has taken.
    by_service: HashMap<&'a str, usize>,
    /// The queues that have lost their consumers with a node, and that node.
    orphaned: HashMap<(&'a str, &'a str), &'a str>,
}

impl<'a> Search<'a> {
    fn new(findings: &'a [Finding], facts: &'a Facts) -> Search<'a> {
        let mut by_kind = BTreeMap::<_, Vec<usize>>::new();
        let mut by_service = HashMap::new();
        for (at, finding) in findings.iter().enumerate() {
            let key = (finding.kind, finding.vhost.as_deref());
            by_kind.entry(key).or_default().push(at);
            if let Some(connection) = finding.connection.as_deref()
                && finding.is(Kind::CallsUnanswered)
                && !is_waiting(finding)
            {
                by_service.entry(connection).or_insert(at);
            }
        }
        Search {
            facts,
            findings,
            by_queue: by_queue(findings),
            by_kind,
            by_service,
            orphaned: orphaned(facts),
        }
    }

    fn cause_of(&self, at: usize) -> Option<Link> {
        let finding = &self.findings[at];
        let first_of = |suspects: &[Suspect]| suspects.iter().find_map(|s| self.find(at, s));
        let same_party = |cause| Link {
            cause,
            is_victim: false,
        };
        first_of(&finding.suspects)
            .or_else(|| self.on_same_queue(finding).map(same_party))
            .or_else(|| self.of_same_service(at).map(same_party))
            .or_else(|| first_of(&self.further_suspects(finding)))
    }

    fn find(&self, at: usize, suspect: &Suspect) -> Option<Link> {
        let effect = &self.findings[at];
        let vhost = effect.vhost.as_deref();
        let of_kind = |kind: Kind, fits: &dyn Fn(&Finding) -> bool| {
            let lists = [None, vhost].map(|vhost| self.by_kind.get(&(kind, vhost)));
            let all = lists.into_iter().flatten().flatten().copied();
            // Among findings of one kind, only a worse one is a cause.
            all.take(SEARCHED_MAX)
                .find(|cause| (*cause < at || !effect.is(kind)) && fits(&self.findings[*cause]))
        };
        let cause = match suspect {
            Suspect::Awaited(queue) | Suspect::Queue(queue) => {
                self.by_queue.get(&(vhost?, queue.as_str())).copied()
            }
            Suspect::Any(kind) => of_kind(*kind, &|_| true),
            Suspect::Serious(kind) => of_kind(*kind, &|cause| cause.severity == Severity::Serious),
            Suspect::OnNode(kind, node) => {
                of_kind(*kind, &|cause| cause.node.as_ref() == Some(node))
            }
        };
        let cause = cause.filter(|cause| *cause != at)?;
        // A node's problem is no fault of its clients, nor of the peers that it does not reach.
        let is_of_node = depth(&self.findings[cause]).is_none();
        let is_victim = matches!(suspect, Suspect::Awaited(_))
            || is_of_node && (depth(effect).is_some() || effect.is(Kind::NodeDown));
        Some(Link { cause, is_victim })
    }

    fn on_same_queue(&self, finding: &Finding) -> Option<usize> {
        let vhost = finding.vhost.as_deref().filter(|_| is_symptom(finding))?;
        let queues = finding.queues();
        let mut causes = queues.filter_map(|queue| self.by_queue.get(&(vhost, queue.as_str())));
        let cause = causes.find(|cause| depth(&self.findings[**cause]) < depth(finding));
        cause.copied()
    }

    /// One process takes the calls of its topic and those of its host.
    fn of_same_service(&self, at: usize) -> Option<usize> {
        let finding = &self.findings[at];
        let first = *self.by_service.get(finding.connection.as_deref()?)?;
        (first != at && is_symptom(finding)).then_some(first)
    }

    fn further_suspects(&self, finding: &Finding) -> Vec<Suspect> {
        use Kind::*;
        let on_node = |kind| finding.node.clone().map(|node| Suspect::OnNode(kind, node));
        let vhost = finding.vhost.as_deref().unwrap_or_default();
        let mut queues = finding.queues();
        let lost_node = queues.find_map(|queue| self.orphaned.get(&(vhost, queue.as_str())));
        let lost_node = lost_node.map(|node| Suspect::OnNode(NodeDown, (*node).to_owned()));
        let only_absent = || {
            let is_only = absent(self.facts).count() == 1;
            [NodeDown, PeerRejected].map(|kind| is_only.then_some(Suspect::Any(kind)))
        };
        let suspects = match finding.kind {
            NodeDown | NoMajority | QueuesUnavailable if is_cut_off(self.facts) => {
                [Some(Suspect::Any(NoMajority)), None]
            }
            NoMajority if self.facts.nodes.len() == 2 => only_absent(),
            QueuesUnavailable if lacks_absent_voter(self.facts) => only_absent(),
            TransactionsWaiting => [Some(Suspect::Any(QueuesUnavailable)), None],
            SlowNode => [on_node(SlowDisk), None],
            ReplicaLagging => [on_node(SlowDisk), on_node(SlowNode)],
            PublishersThrottled => [Some(Suspect::Any(SlowDisk)), None],
            StaleQueue | NoConsumer | QueueGrowing | AgentDeparted | MessagesDiscarded => {
                [lost_node, None]
            }
            _ => [None, None],
        };
        suspects.into_iter().flatten().collect()
    }
}

/// Whether a queue without a leader has a replica on an absent node.
fn lacks_absent_voter(facts: &Facts) -> bool {
    let mut unavailable = facts.queues.iter().filter(|queue| queue.is_unavailable());
    unavailable.any(|queue| {
        let group = facts.groups.get(&queue.group);
        group.is_none_or(|group| absent(facts).any(|node| group.voters.contains(&node.name)))
    })
}

/// The absent nodes that clients may still be waiting for, or moving away from.
pub(crate) fn recently_lost(facts: &Facts) -> impl Iterator<Item = (&Node, u64)> {
    let with_time = |node: &Node| facts.absent_ms.get(&node.name).copied().unwrap_or(0);
    // A node that hangs keeps the connections of its clients open.
    absent(facts)
        .map(move |node| (node, with_time(node)))
        .filter(|(node, ms)| node.presence != Presence::Down || *ms <= RECONNECT_MS)
}

/// The queues whose last consumers left when a node became absent, with that node's name.
fn orphaned(facts: &Facts) -> HashMap<(&str, &str), &str> {
    let mut orphaned = HashMap::new();
    for (node, absent_ms) in recently_lost(facts) {
        let same_time = absent_ms.saturating_sub(LATER_MS)..=absent_ms + EARLIER_MS;
        let samples = facts.before_absence.get(&node.name);
        for queue in facts.queues.iter().filter(|queue| queue.consumers == 0) {
            let Some(symptoms) = facts.symptoms.get(&queue.id) else {
                continue;
            };
            // A declare and a failover also restart the time, so it proves no consumer.
            let before = samples.and_then(|samples| samples.get(&queue.id));
            if symptoms.unused_ms.is_some_and(|ms| same_time.contains(&ms))
                && (symptoms.has_had_consumer || was_served(facts, queue, before))
            {
                orphaned.insert((&*queue.vhost, &*queue.name), &*node.name);
            }
        }
    }
    orphaned
}

/// Whether a queue had consumers under a leader that is lost. `before` is from that leader's time.
fn was_served(facts: &Facts, queue: &Queue, before: Option<&Sample>) -> bool {
    let was_unread = before.is_some_and(|sample| sample.ready > 0 && sample.unacked == 0);
    let has_delivered = before.is_some_and(|sample| sample.delivered > 0);
    !was_unread && (has_delivered || is_of_process(facts, queue))
}

/// The first cause in a finding's chain; `None` if the finding has no cause, or if the chain is a
/// cycle.
fn root(links: &[Option<Link>], at: usize) -> Option<Link> {
    let mut link = links[at]?;
    for _ in 0..SEARCHED_MAX {
        let Some(next) = links[link.cause] else {
            return Some(link);
        };
        link.cause = next.cause;
        link.is_victim |= next.is_victim;
    }
    None
}

/// Returns the findings that have no cause, each with its effects.
pub(crate) fn nest(mut findings: Vec<Finding>, facts: &Facts) -> Vec<Finding> {
    let lacks_majority = |f: &Finding| f.is(Kind::NoMajority) || f.is(Kind::QueuesUnavailable);
    if findings.iter().any(lacks_majority) {
        for finding in findings.iter_mut().filter(|f| f.is(Kind::NodeDown)) {
            finding.harm = Harm::Majority;
        }
    }
    rank::sort(&mut findings);
    let search = Search::new(&findings, facts);
    let links = Vec::from_iter((0..findings.len()).map(|at| search.cause_of(at)));
    let mut slots = Vec::from_iter(findings.into_iter().map(Some));
    for at in 0..slots.len() {
        if let Some(link) = root(&links, at)
            && let Some(effect) = slots[at].take()
            && let Some(cause) = &mut slots[link.cause]
        {
            adopt(cause, effect, link.is_victim);
        }
    }
    fold_similar(slots.into_iter().flatten().map(name_parties).collect())
}

/// Lists the findings that one remedy ends under the worst of them, for each virtual host.
fn fold_similar(mut findings: Vec<Finding>) -> Vec<Finding> {
    use Kind::{AuthBackendFailing, StaleQueue, UnreadNotifications};
    rank::sort(&mut findings);
    let mut listed: Vec<Finding> = Vec::new();
    let mut worst = BTreeMap::new();
    for finding in findings {
        if matches!(
            finding.kind,
            AuthBackendFailing | StaleQueue | UnreadNotifications
        ) {
            let key = (finding.kind, finding.vhost.clone());
            let at = *worst.entry(key).or_insert(listed.len());
            if let Some(first) = listed.get_mut(at) {
                first.similar.push(finding);
                continue;
            }
        }
        listed.push(finding);
    }
    listed
}

fn adopt(cause: &mut Finding, mut effect: Finding, is_victim: bool) {
    // The awaited service is back, so its callers' timeouts are over too.
    if is_victim && cause.harm == Harm::Routine {
        effect.severity = effect.severity.min(cause.severity);
        effect.harm = Harm::Routine;
    }
    cause.severity = cause.severity.max(effect.severity);
    cause.harm = cause.harm.min(effect.harm);
    cause.calls += effect.calls;
    if is_victim {
        effect = effect.fix(
            "This is only an effect. Fix the finding that it is listed under.",
            None,
        );
        effect.last_resort = None;
    }
    cause.effects.push(effect);
}

/// Adds to a cause the services that wait for it, and the hosts on which its service ran.
fn name_parties(cause: Finding) -> Finding {
    let waiting = cause.effects.iter().filter(|effect| is_waiting(effect));
    let waiting = BTreeSet::from_iter(waiting.filter_map(|effect| effect.queue.as_deref()));
    let waiting = some_of(waiting.into_iter().map(quoted));
    let awaited = cause.queue.as_deref().map_or("it".to_owned(), quoted);
    let departed = cause.effects.iter().filter(|f| f.is(Kind::AgentDeparted));
    let hosts = some_of(departed.filter_map(|effect| Some(quoted(effect.host.as_ref()?))));
    let hosts = match &cause.node {
        _ if hosts.is_empty() => None,
        Some(_) => Some(format!(
            "Agents on {hosts} left at the same time, probably as its clients."
        )),
        None => Some(format!("The service ran on {hosts}.")),
    };
    let waiting = (!waiting.is_empty())
        .then(|| format!("These services wait for {awaited}, and need no restart: {waiting}."));
    cause.because(hosts).because(waiting)
}
