//! The rules that turn facts into findings.

mod access;
pub(crate) mod agents;
mod arguments;
mod calls;
mod clients;
mod consumers;
mod cookie;
mod damage;
mod dead_letters;
mod federation;
mod groups;
mod limits;
mod membership;
mod message_keys;
mod moves;
pub(crate) mod nodes;
pub(crate) mod policy;
mod queues;
mod refusals;
mod resources;
mod tls;
mod transactions;

use crate::diagnosis::Finding;
use crate::facts::{Facts, Presence, Scope};
use crate::text::{counted, some_of};

/// All findings, in no particular order. The facts must be restricted to `scope`.
pub(crate) fn run(facts: &Facts, scope: &Scope) -> Vec<Finding> {
    let mut findings = Vec::new();
    if scope.nodes {
        nodes::check(facts, &mut findings);
        moves::check(facts, &mut findings);
        cookie::check(facts, &mut findings);
    }
    damage::check(facts, scope, &mut findings);
    federation::check(facts, scope, &mut findings);
    groups::check(facts, scope, &mut findings);
    queues::check(facts, scope, &mut findings);
    access::check(facts, scope, &mut findings);
    agents::check(facts, &mut findings);
    arguments::check(facts, scope, &mut findings);
    clients::check(facts, scope, &mut findings);
    consumers::check(facts, &mut findings);
    dead_letters::check(facts, &mut findings);
    transactions::check(facts, &mut findings);
    message_keys::check(facts, &mut findings);
    calls::check(facts, scope, &mut findings);
    federation::check_shovels(facts, scope, &mut findings);
    limits::check(facts, scope, &mut findings);
    refusals::check(facts, scope, &mut findings);
    tls::check(facts, scope, &mut findings);
    findings
}

/// What could not be checked, and why.
pub(crate) fn notes(facts: &Facts, scope: &Scope) -> Vec<String> {
    let mut notes = Vec::new();
    if facts.past_age_ms.is_none() {
        notes.push(format!(
            "growth, redelivery loops and stalled queues, because this node has less than {} s \
             of history.",
            facts.window_s
        ));
    } else {
        let reported = facts.queues.iter().filter(|queue| queue.now.is_some());
        let short = reported.filter(|queue| queue.past.is_none()).count() as u64;
        if short > 0 {
            notes.push(format!(
                "growth, redelivery loops and stalled queues of {}, whose history is shorter \
                 than {} s.",
                counted(short, "queue"),
                facts.window_s
            ));
        }
    }
    let silent = facts.queues.iter();
    let silent = silent.filter(|queue| queue.has_leader && queue.now.is_none());
    if let count @ 1.. = silent.count() as u64 {
        let queues = counted(count, "queue");
        notes.push(format!("{queues} that no leader reported just now."));
    }
    if scope.nodes {
        let nodes = facts.nodes.iter();
        let silent =
            nodes.filter(|node| node.presence == Presence::Running && node.probe.is_none());
        let silent = some_of(silent.map(|node| node.name.clone()));
        if !silent.is_empty() {
            notes.push(format!(
                "disk latency, certificates and guest access on {silent}, which did not report them."
            ));
        }
    }
    if scope.nodes && !facts.services.is_empty() {
        let running = facts
            .nodes
            .iter()
            .filter(|it| it.presence == Presence::Running);
        let silent = running.filter(|it| !facts.services.contains_key(&it.name));
        let silent = some_of(silent.map(|node| node.name.clone()));
        if !silent.is_empty() {
            notes.push(format!(
                "refused, waiting and stuck clients on {silent}, which did not report them."
            ));
        }
    }
    if facts.channels_skipped {
        notes.push(
            "some of the clients that wait or hold messages, as there are too many.".to_owned(),
        );
    }
    if scope.vhosts.is_some() {
        notes.push("other virtual hosts than those requested and accessible.".to_owned());
    }
    if scope.user.is_some() {
        notes.push("the connections of other users.".to_owned());
    }
    notes
}
