//! The order of findings, and the limit on their number.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::diagnosis::{Finding, Kind};
use crate::text::some_of;

/// Limit on the findings of one kind that are listed in full. One more finding stands for the rest.
pub(crate) const LISTED_MAX: usize = 5;

/// Whom a finding harms now. It orders the findings of one severity, worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Harm {
    /// A missing node that costs the cluster or some of its queues their majority.
    Majority,
    /// All clients of a node or of some queues are stopped, or data is lost.
    AllClients,
    /// Some clients wait, are refused or lose messages.
    SomeClients,
    /// No client is harmed yet.
    Risk,
    /// The condition is a part of normal operation.
    Routine,
}

impl Harm {
    /// The usual harm of a kind of finding.
    pub(crate) fn of(kind: Kind) -> Harm {
        use Kind::*;
        match kind {
            NotStarted | PeerRejected => Harm::Majority,
            NoMajority | QueuesUnavailable | PublishersBlocked | DataLost | NodeDrained
            | RestoreUnfinished => Harm::AllClients,
            NodeDown | NodeRefusesClients | AuthBackendFailing | ClientsWaiting
            | ClientsRefused | LimitReached | SlowDisk | ConsumerStuck | QueueStalled
            | QueuePaused | QueueFull | KeyBlocked | RedeliveryLoop | DeadLettersStuck
            | TransactionsWaiting | FederationLinkDown | ShovelDown | ShovelBlocked
            | CallsUnanswered | CallsFailing | MessagesDiscarded | DeadLettersDropped => {
                Harm::SomeClients
            }
            StaleQueue | UnreadNotifications => Harm::Routine,
            _ => Harm::Risk,
        }
    }
}

/// Sorts findings worst first.
pub(crate) fn sort(findings: &mut [Finding]) {
    let rank = |f: &Finding| {
        (
            Reverse(f.severity),
            f.harm,
            Reverse(f.calls),
            f.kind,
            Reverse(f.weight),
        )
    };
    findings.sort_by(|a, b| (rank(a), &a.subject).cmp(&(rank(b), &b.subject)));
}

/// Sorts findings and their effects, and limits the number of each kind.
pub(crate) fn arrange(mut all: Vec<Finding>) -> Vec<Finding> {
    sort(&mut all);
    let mut positions = BTreeMap::<Kind, Vec<usize>>::new();
    for (at, finding) in all.iter().enumerate() {
        positions.entry(finding.kind).or_default().push(at);
    }
    let mut all = Vec::from_iter(all.into_iter().map(Some));
    // A group of one would hide a finding and save nothing.
    for of_kind in positions.values().filter(|all| all.len() > LISTED_MAX + 1) {
        let rest = of_kind[LISTED_MAX..]
            .iter()
            .filter_map(|at| all[*at].take());
        let rest = Vec::from_iter(rest);
        all[of_kind[LISTED_MAX]] = group(&rest);
    }
    let mut listed = Vec::from_iter(all.into_iter().flatten());
    for finding in &mut listed {
        finding.effects = arrange(std::mem::take(&mut finding.effects));
        finding.similar = arrange(std::mem::take(&mut finding.similar));
    }
    listed
}

/// One finding that stands for `rest`, which are of one kind and sorted worst first.
fn group(rest: &[Finding]) -> Option<Finding> {
    let worst = rest.first()?;
    let subjects = rest.iter().map(|finding| finding.subject.clone());
    // These need no fix that would bring the next ones into view.
    let is_announcement = matches!(worst.kind, Kind::QueueWillKeep | Kind::AccessChanges);
    let (subjects, advice) = if is_announcement {
        (
            Vec::from_iter(subjects).join(", "),
            "The advice above applies to these too.",
        )
    } else {
        (
            some_of(subjects),
            "Fix the findings above, and run doctor again to see the next ones.",
        )
    };
    let more = format!("{} more", rest.len());
    let command = worst
        .command
        .as_ref()
        .map(|_| "leveret ctl doctor".to_owned());
    let mut group = Finding::new(worst.kind, worst.severity, more, "of the same kind")
        .because(subjects)
        .fix(advice, command);
    group.count = rest.len();
    let effects = rest.iter().flat_map(|finding| &finding.effects);
    group.effects = effects.cloned().collect();
    Some(group)
}

/// The rate of a run of events. A short run counts as one of 10 s.
pub(crate) fn per_hour(count: u64, lasted_ms: u64) -> u64 {
    count.saturating_mul(3_600_000) / lasted_ms.max(10_000)
}
