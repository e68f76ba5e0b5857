//! Finds the services that take calls and do not answer. The facts come from the view of calls.

use leveret_calls::internal::Stall;

use crate::diagnosis::Severity::Warning;
use crate::diagnosis::{Finding, LaterKind};
use crate::facts::{Facts, MoreFacts, Scope};
use crate::shell::ctl;
use crate::text::{counted, duration, quoted};

pub(super) fn check(facts: &Facts, more: &MoreFacts, scope: &Scope, findings: &mut Vec<Finding>) {
    for (vhost, stall) in &more.later.stalled_calls {
        // As in the view, only a user who may monitor the virtual host sees its calls.
        if scope.nodes && scope.has(vhost) {
            findings.push(unanswered(vhost, stall, facts.window_s));
        }
    }
}

fn unanswered(vhost: &str, stall: &Stall, window_s: u64) -> Finding {
    let subject = format!(
        "The service of queue {} in vhost {}",
        quoted(&stall.queue),
        quoted(vhost)
    );
    let (predicate, advice) = match stall.late_replies == stall.calls {
        true => (
            "answers calls after their timeout",
            "Give the service more workers, or its callers a longer timeout.",
        ),
        false => (
            "takes calls and does not answer",
            "Read the service's log, and restart it if it hangs.",
        ),
    };
    let consumer = &stall.consumer;
    let mut finding = Finding::new(LaterKind::CallsUnanswered, Warning, subject, predicate)
        .because(format!(
            "{} timed out after delivery in the last {}.",
            counted(stall.calls, "call"),
            duration(window_s)
        ))
        .because(format!(
            "The latest went to connection {} of user {}.",
            quoted(&consumer.connection),
            quoted(&consumer.user)
        ))
        .because(
            (!consumer.name.is_empty())
                .then(|| format!("That client's name is {}.", quoted(&consumer.name))),
        )
        .because(
            (!stall.method.is_empty())
                .then(|| format!("The method was {}.", quoted(&stall.method))),
        )
        .fix(
            format!("{advice} This command lists the calls with their ids and times."),
            ctl("calls", Some(("vhost", vhost)), &[]),
        )
        .weighing(stall.calls);
    finding.vhost = Some(vhost.to_owned());
    finding.queue = Some(stall.queue.clone());
    finding.connection = Some(consumer.connection.clone());
    finding
}
