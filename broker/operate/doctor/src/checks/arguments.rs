//! Findings about misspelled arguments of queues and exchanges.

use crate::diagnosis::Severity::Notice;
use crate::diagnosis::{Finding, Kind};
use crate::facts::{Facts, Scope, UnknownArgument};
use crate::shell::ctl;
use crate::text::{counted, quoted, some_of};

pub(super) fn check(facts: &Facts, scope: &Scope, findings: &mut Vec<Finding>) {
    let all = facts.unknown_arguments.iter();
    findings.extend(
        all.filter(|argument| scope.has(&argument.vhost))
            .map(misspelled),
    );
}

fn misspelled(argument: &UnknownArgument) -> Finding {
    let UnknownArgument {
        vhost,
        name,
        meant,
        objects,
        ..
    } = argument;
    let noun = if argument.is_of_exchanges {
        "exchange"
    } else {
        "queue"
    };
    let subject = format!(
        "The {noun} argument {} in vhost {}",
        quoted(name),
        quoted(vhost)
    );
    let count = objects.len() as u64;
    let names = some_of(objects.iter().map(|object| quoted(object)));
    let advice = format!(
        "Did the client mean '{meant}'? Correct it, and declare the {noun} under a new name or \
         after deleting it. A policy can give most settings to an existing {noun}."
    );
    let list = format!("list_{noun}s name arguments");
    let mut finding = Finding::new(Kind::UnknownArgument, Notice, subject, "has no effect")
        .because(format!(
            "It was declared for {}: {names}.",
            counted(count, noun)
        ))
        .fix(advice, ctl(&list, Some(("vhost", vhost)), &[]))
        .weighing(count);
    finding.vhost = Some(vhost.clone());
    finding.queue = objects
        .first()
        .filter(|_| !argument.is_of_exchanges)
        .cloned();
    finding
}
