//! Metrics of the stream protocol's clients on this node.

use std::collections::BTreeMap;

use leveret_stats::StreamEndpoint;

use super::text::{Text, labels};
use crate::api::Api;
use crate::subjects::Reach;

const MAX_LAG: (&str, &str, &str) = (
    "stream_consumer_max_offset_lag",
    "gauge",
    "Highest consumer offset lag",
);

/// RabbitMQ's names of the response codes from 2 on.
const ERRORS: [&str; 17] = [
    "stream_does_not_exist",
    "subscription_id_already_exists",
    "subscription_id_does_not_exist",
    "stream_already_exists",
    "stream_not_available",
    "sasl_mechanism_not_supported",
    "authentication_failure",
    "sasl_error",
    "sasl_challenge",
    "sasl_authentication_failure_loopback",
    "vhost_access_failure",
    "unknown_frame",
    "frame_too_large",
    "internal_error",
    "access_refused",
    "precondition_failed",
    "publisher_does_not_exist",
];

/// Writes the counters of error responses.
pub(super) fn errors(text: &mut Text, api: &Api) {
    for (code, error) in (2..).zip(ERRORS) {
        let count = api.streams.errors(code);
        let name = format!("global_stream_error_{error}_total");
        let help = format!("Responses of the stream protocol with the code {code}");
        text.head(&name, "counter", &help);
        text.line(&name, &labels(&[("protocol", "stream")]), count);
    }
}

/// Writes the highest known lag. Without consumers it is 0, as in RabbitMQ.
pub(super) fn highest_lag(text: &mut Text, api: &Api) {
    let consumers = api.streams.consumers(Reach::Here);
    let highest = consumers.iter().map(|consumer| consumer.lag).max();
    if let Some(lag) = highest.unwrap_or(Some(0)) {
        text.gauge(MAX_LAG.0, MAX_LAG.2, lag);
    }
}

/// Writes the highest lag of each stream, and of each consumer name on a stream.
pub(super) fn lags(text: &mut Text, api: &Api, vhosts: &[&str]) {
    let (mut by_stream, mut by_name) = (BTreeMap::new(), BTreeMap::new());
    for consumer in api.streams.consumers(Reach::Here) {
        let StreamEndpoint { vhost, stream, .. } = &consumer.endpoint;
        let is_wanted = vhosts.is_empty() || vhosts.contains(&vhost.as_str());
        let Some(lag) = consumer.lag.filter(|_| is_wanted) else {
            continue;
        };
        let raise = |highest: &mut u64| *highest = lag.max(*highest);
        let of_stream = labels(&[("vhost", vhost), ("queue", stream)]);
        if let Some(name) = consumer
            .properties
            .get("name")
            .filter(|_| consumer.is_active)
        {
            let of_name = format!("{of_stream},{}", labels(&[("name", name)]));
            raise(by_name.entry(of_name).or_insert(0));
        }
        raise(by_stream.entry(of_stream).or_insert(0));
    }
    let named = (
        "leveret_stream_consumer_offset_lag",
        "gauge",
        "Highest offset lag of the active consumers with one name",
    );
    for (family, highest) in [(MAX_LAG, by_stream), (named, by_name)] {
        if !highest.is_empty() {
            let rows = highest.into_iter().map(|(labels, lag)| (labels, vec![lag]));
            text.table(std::iter::once(family), rows);
        }
    }
}
