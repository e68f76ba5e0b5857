//! Findings about virtual hosts and users that take no more clients, queues or messages.

use leveret_topology::RefusalCause;

use crate::diagnosis::Severity::{Serious, Warning};
use crate::diagnosis::{Finding, Kind};
use crate::facts::{Facts, Scope};
use crate::service::{Limit, Limited, Refusal};
use crate::shell::ctl;
use crate::text::quoted;

/// No advice sets a lower limit than this.
const RAISED_MIN: u64 = 10;

pub(super) fn check(facts: &Facts, scope: &Scope, findings: &mut Vec<Finding>) {
    let is_visible = |it: &&Limit| {
        if it.is_of_vhost() {
            scope.has(&it.owner)
        } else {
            scope.user.as_ref().is_none_or(|user| *user == it.owner)
        }
    };
    let reached = facts
        .limits
        .iter()
        .filter(is_visible)
        .filter(|it| it.used > it.max || it.used == it.max && it.what != Limited::VhostBytes);
    findings.extend(reached.map(|limit| at_limit(facts, limit)));
    for vhost in facts.held_vhosts.iter().filter(|it| scope.has(it)) {
        let subject = format!("Virtual host {}", quoted(vhost));
        let mut finding = Finding::new(
            Kind::RestoreUnfinished,
            Serious,
            subject,
            "refuses clients",
        )
        .because("A restore from a backup has not finished.".to_owned())
        .fix(
            "If leveret restore was interrupted, run it again. This command shows the queues \
             that are restored so far.",
            ctl("list_queues name messages", Some(("vhost", vhost)), &[]),
        );
        finding.vhost = Some(vhost.clone());
        findings.push(finding);
    }
}

impl Limit {
    fn is_of_vhost(&self) -> bool {
        matches!(
            self.what,
            Limited::VhostConnections | Limited::VhostQueues | Limited::VhostBytes
        )
    }

    fn key(&self) -> &'static str {
        match self.what {
            Limited::VhostConnections | Limited::UserConnections => "max-connections",
            Limited::VhostQueues => "max-queues",
            Limited::VhostBytes => "max-bytes",
            Limited::UserChannels => "max-channels",
        }
    }

    /// Whether this limit is the cause of a refusal, which any node may have reported.
    pub(super) fn has_caused(&self, refusal: &Refusal) -> bool {
        let (owner, cause) = match self.what {
            Limited::VhostConnections => (&refusal.vhost, RefusalCause::VhostConnectionLimit),
            Limited::VhostQueues => (&refusal.vhost, RefusalCause::VhostQueueLimit),
            Limited::UserConnections => (&refusal.user, RefusalCause::UserConnectionLimit),
            Limited::UserChannels => (&refusal.user, RefusalCause::UserChannelLimit),
            Limited::VhostBytes => return false,
        };
        *owner == self.owner && RefusalCause::of(&refusal.reason) == Some(cause)
    }
}

fn at_limit(facts: &Facts, limit: &Limit) -> Finding {
    let Limit {
        owner, used, max, ..
    } = limit;
    let refusals = facts.services.values().flat_map(|it| &it.refusals);
    let refused: u64 = refusals
        .filter(|it| limit.has_caused(it))
        .map(|it| it.count)
        .sum();
    let raised = used.saturating_mul(2).max(RAISED_MIN);
    // set_vhost_limits replaces all limits, so the command repeats the others.
    let all = facts
        .limits
        .iter()
        .filter(|it| it.owner == *owner && it.is_of_vhost() == limit.is_of_vhost());
    let pairs = all.map(|it| {
        format!(
            "{:?}:{}",
            it.key(),
            if it.what == limit.what {
                raised
            } else {
                it.max
            }
        )
    });
    let definition = format!("{{{}}}", Vec::from_iter(pairs).join(","));
    let (noun, command) = if limit.is_of_vhost() {
        (
            "Virtual host",
            ctl("set_vhost_limits", Some(("vhost", owner)), &[&definition]),
        )
    } else {
        ("User", ctl("set_user_limits", None, &[owner, &definition]))
    };
    let (severity, effect, advice) = match limit.what {
        Limited::VhostBytes => (
            Serious,
            "Its publishers are blocked.".to_owned(),
            "Consume from its queues, or raise the limit with this command.",
        ),
        _ => (
            if refused > 0 { Serious } else { Warning },
            format!("Recent refusals: {refused}."),
            "The next one is refused. Look for a client that keeps opening or declaring new ones. \
             If the limit is too low, raise it with this command.",
        ),
    };
    let (subject, predicate) = (
        format!("{noun} {}", quoted(owner)),
        format!("has reached its limit {}", limit.key()),
    );
    let mut finding = Finding::new(Kind::LimitReached, severity, subject, &predicate)
        .because(format!("In use: {used} of {max}. {effect}"))
        .fix(advice, command);
    if limit.what == Limited::VhostBytes {
        finding = super::dead_letters::with_space_holders(finding, facts, Some(owner));
    }
    finding.vhost = limit.is_of_vhost().then(|| owner.clone());
    finding.weighing(refused)
}
