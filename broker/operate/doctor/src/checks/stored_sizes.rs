//! Findings about the size limits that will count whole messages once the upgrade is finalized.

use crate::diagnosis::Severity::{Notice, Warning};
use crate::diagnosis::{Finding, Kind};
use crate::facts::{Facts, Scope, TighteningLimit};
use crate::shell::ctl;
use crate::text::{bytes, quoted};

/// A limit that will hold less than this share of today's messages is a warning.
const KEPT_PERCENT_MIN: u64 = 90;

pub(super) fn check(facts: &Facts, scope: &Scope, findings: &mut Vec<Finding>) {
    let limits = facts.tightening_limits.iter();
    findings.extend(limits.filter(|limit| scope.has(&limit.vhost)).map(tightens));
}

/// `value * numerator / denominator`, or `None` if that is undefined or too large.
fn scaled(value: u64, numerator: u64, denominator: u64) -> Option<u64> {
    let product = u128::from(value) * u128::from(numerator);
    u64::try_from(product.checked_div(denominator.into())?).ok()
}

fn tightens(limit: &TighteningLimit) -> Finding {
    let vhost = quoted(&limit.vhost);
    let (subject, predicate, key) = match &limit.stream {
        Some(name) => (
            format!("Stream {} in vhost {vhost}", quoted(name)),
            "will keep fewer messages after the finalize",
            "max-length-bytes",
        ),
        None => (
            format!("Virtual host {vhost}"),
            "will have room for fewer messages after the finalize",
            "max-bytes",
        ),
    };
    let stored_bytes = limit.body_bytes.saturating_add(limit.overhead_bytes);
    let kept_percent = scaled(100, limit.body_bytes, stored_bytes);
    let severity = match kept_percent {
        Some(..KEPT_PERCENT_MIN) => Warning,
        _ => Notice,
    };
    let cause = format!(
        "Its {key} of {} counts bodies. For new messages, it will also count headers, properties \
         and a fixed overhead.",
        bytes(limit.max_bytes)
    );
    let estimate = kept_percent.map(|percent| {
        format!(
            "Judging by the oldest messages, it will hold about {percent} % as many. Today's \
             messages would count as {} instead of {}.",
            bytes(stored_bytes),
            bytes(limit.body_bytes)
        )
    });
    let advice = match scaled(limit.max_bytes, stored_bytes, limit.body_bytes) {
        Some(needed) => format!("To hold as many as today, raise {key} to {needed} first."),
        None => format!("If its messages are mostly headers, raise {key} first."),
    };
    let listing = "list_queues name messages message_bytes effective_policy_definition";
    let mut finding = Finding::new(Kind::LimitTightens, severity, subject, predicate)
        .because(cause)
        .because(estimate)
        .fix(
            format!("{advice} This shows the queues."),
            ctl(listing, Some(("vhost", &limit.vhost)), &[]),
        );
    finding.vhost = Some(limit.vhost.clone());
    finding.queue.clone_from(&limit.stream);
    finding.weighing(kept_percent.map_or(0, |percent| 100 - percent))
}
