//! Metrics of the calls whose requests this node has received. They exist while a view is on.

use leveret_calls::{Buckets, Series};
use leveret_stats::Histogram;

use super::text::{Text, labels};
use crate::api::Api;
use crate::login::Caller;

/// A metric's name, its help text and its value.
type Family<T> = (&'static str, &'static str, fn(&Series) -> &T);

const COUNTERS: [Family<u64>; 5] = [
    (
        "leveret_calls_total",
        "Requests that expect a reply",
        |series| &series.counts.calls,
    ),
    (
        "leveret_call_replies_total",
        "Calls that got a reply",
        |series| &series.counts.replies,
    ),
    (
        "leveret_call_failures_total",
        "Replies that carry an error",
        |series| &series.counts.failures,
    ),
    (
        "leveret_calls_unanswered_total",
        "Calls that reached no queue, or had no reply at their timeout",
        |series| &series.counts.unanswered,
    ),
    (
        "leveret_calls_unknown_total",
        "Calls that the view could not follow to their end",
        |series| &series.counts.unknown,
    ),
];

const HISTOGRAMS: [Family<Buckets>; 2] = [
    (
        "leveret_call_wait_seconds",
        "Time from a request's arrival to its delivery",
        |series| &series.wait,
    ),
    (
        "leveret_call_service_seconds",
        "Time from a request's delivery to its reply",
        |series| &series.service,
    ),
];

/// `caller` is `None` if the scrape needs no login.
pub(super) fn write(text: &mut Text, api: &Api, caller: Option<&Caller>) {
    let mut views = api.calls.metrics();
    if views.is_empty() {
        return;
    }
    for (vhost, view) in &mut views {
        if !caller.is_some_and(|caller| caller.sees_calls(&api.metadata.topology(), vhost)) {
            view.hide_methods();
        }
    }
    let mut labelled: Vec<(String, &Series)> = Vec::new();
    for (vhost, view) in &views {
        for series in &view.series {
            let own = labels(&[
                ("vhost", vhost),
                ("queue", &series.queue),
                ("method", &series.method),
            ]);
            labelled.push((own, series));
        }
    }
    for (name, help, value) in COUNTERS {
        text.head(name, "counter", help);
        for (own, series) in &labelled {
            text.line(name, own, value(series));
        }
    }
    for (name, help, value) in HISTOGRAMS {
        let histograms = Vec::from_iter(labelled.iter().map(|(_, series)| Histogram {
            buckets: value(series).counts(),
            sum: value(series).sum_s(),
        }));
        let all_labels = labelled.iter().map(|(own, _)| own.clone());
        text.histograms(name, help, all_labels.zip(&histograms));
    }
    let name = "leveret_call_messages_unreadable_total";
    text.head(
        name,
        "counter",
        "Messages that may belong to calls and could not be read",
    );
    for (vhost, view) in &views {
        text.line(name, &labels(&[("vhost", vhost)]), view.unreadable);
    }
    let name = "leveret_calls_incomplete";
    text.head(
        name,
        "gauge",
        "Whether the view of calls has had a gap in the last 30 minutes",
    );
    for (vhost, view) in &views {
        text.line(
            name,
            &labels(&[("vhost", vhost)]),
            u8::from(view.is_incomplete),
        );
    }
}
