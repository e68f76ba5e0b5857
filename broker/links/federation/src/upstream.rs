//! Finds the upstreams that a policy names, and reads their settings.

use std::time::Duration;

use leveret_amqp_codec::FieldTable;
use leveret_client::amqp::uri::Uri;
use leveret_client::link::federation::{UPSTREAM, UPSTREAM_SET, upstream_uris, validate};
use leveret_node::NEEDS_REVIEW;
use leveret_topology::setting::{self, Setting};
use leveret_topology::{Pattern, Policy, VHost};
use leveret_transfer::AckMode;
use serde_json::Value;

/// The argument that marks the objects of a link. Such a queue is never federated itself.
pub(crate) const INTERNAL_PURPOSE: &str = setting::INTERNAL_PURPOSE.argument;

// These texts omit the validation errors, which can quote a password.
const INVALID: &str = "the upstream or its upstream set is invalid; set it again to see why";
const UNREVIEWED: &str = "the upstream reads another virtual host without a password, and was set \
                          before the upgrade; if that is intended, set it again without needs-review";
const NO_URI: &str = "the upstream has no valid URI";
const INVALID_PATTERN: &str = "federation-upstream-pattern is not a valid regular expression";

/// An upstream's parameter, with the overrides of an upstream set and RabbitMQ's defaults.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Upstream {
    pub name: String,
    /// Why no link can run. A stored or restored parameter can be invalid.
    pub problem: Option<&'static str>,
    pub uris: Vec<Uri>,
    /// The exchange on the upstream, if its name differs from the local one.
    pub exchange: Option<String>,
    /// The queue on the upstream, if its name differs from the local one.
    pub queue: Option<String>,
    pub consumer_tag: String,
    pub prefetch: u16,
    pub reconnect_delay: Duration,
    pub max_hops: i16,
    pub ack_mode: AckMode,
    pub trust_user_id: bool,
    /// Whether a removed exchange link deletes its queue on the upstream.
    pub cleans_up: bool,
    /// The arguments of an exchange link's queue on the upstream.
    pub queue_arguments: FieldTable,
}

impl Upstream {
    /// Reads the parameter `value`. The fields of `member`, an element of a set, take precedence.
    fn new(name: &str, value: &Value, member: &Value) -> Upstream {
        let field = |key: &str| member.get(key).or(value.get(key));
        let text = |key| field(key).and_then(Value::as_str);
        let number = |key| field(key).and_then(Value::as_f64);
        let mut queue_arguments = FieldTable::new();
        for row in [setting::EXPIRES, setting::MESSAGE_TTL] {
            if let Some(ms) = number(row.key) {
                queue_arguments.insert(row.argument, ms as i64);
            }
        }
        if let Some(policy) = text("ha-policy") {
            queue_arguments.insert(setting::HA_POLICY.argument, policy);
        }
        queue_arguments.insert(INTERNAL_PURPOSE, "federation");
        queue_arguments.insert(
            setting::QUEUE_TYPE.argument,
            text("queue-type").unwrap_or("classic"),
        );
        let uris = upstream_uris(value);
        let problem = if value.get(NEEDS_REVIEW).is_some() {
            Some(UNREVIEWED)
        } else if validate(UPSTREAM, name, value).is_empty() {
            uris.is_empty().then_some(NO_URI)
        } else {
            Some(INVALID)
        };
        let delay_s = number("reconnect-delay").unwrap_or(5.0);
        Upstream {
            name: name.to_owned(),
            problem,
            uris,
            exchange: text("exchange").map(str::to_owned),
            queue: text("queue").map(str::to_owned),
            consumer_tag: text("consumer-tag")
                .map_or_else(|| format!("federation-link-{name}"), str::to_owned),
            // Casts from `f64` saturate.
            prefetch: number("prefetch-count").unwrap_or(1000.0) as u16,
            reconnect_delay: Duration::from_secs_f64(delay_s.clamp(0.1, 86_400.0)),
            max_hops: number("max-hops").unwrap_or(1.0) as i16,
            ack_mode: match text("ack-mode") {
                Some("no-ack") => AckMode::NoAck,
                Some("on-publish") => AckMode::OnPublish,
                _ => AckMode::OnConfirm,
            },
            trust_user_id: field("trust-user-id") == Some(&Value::Bool(true)),
            cleans_up: text("resource-cleanup-mode") != Some("never"),
            queue_arguments,
        }
    }
}

/// The upstreams that a policy names. As in RabbitMQ, a name without a parameter is skipped.
pub(crate) fn upstreams_of(vhost: &VHost, policy: &Policy) -> Vec<Upstream> {
    let key = |row: &Setting| policy.definition.get(row.key).and_then(Value::as_str);
    let matching = |matches: &dyn Fn(&str) -> bool| -> Vec<Upstream> {
        let all = vhost.parameters_of(UPSTREAM);
        all.filter(|(name, _)| matches(name))
            .map(|(name, value)| Upstream::new(name, value, &Value::Null))
            .collect()
    };
    match (
        key(setting::FEDERATION_UPSTREAM),
        key(setting::FEDERATION_UPSTREAM_SET),
        key(setting::FEDERATION_UPSTREAM_PATTERN),
    ) {
        (Some(wanted), _, _) => matching(&|name| name == wanted),
        (None, Some("all"), _) => matching(&|_| true),
        (None, Some(set), _) => members_of(vhost, set),
        (None, None, Some(source)) => match Pattern::new(source) {
            Ok(pattern) => matching(&|name| pattern.is_match(name)),
            Err(_) => vec![Upstream {
                problem: Some(INVALID_PATTERN),
                ..Upstream::new(source, &Value::Null, &Value::Null)
            }],
        },
        (None, None, None) => Vec::new(),
    }
}

fn members_of(vhost: &VHost, name: &str) -> Vec<Upstream> {
    let Some(set) = vhost.parameter(UPSTREAM_SET, name) else {
        return Vec::new();
    };
    let problem = (!validate(UPSTREAM_SET, name, set).is_empty()).then_some(INVALID);
    let upstream = |member: &Value| {
        let name = member.get("upstream")?.as_str()?;
        let mut upstream = Upstream::new(name, vhost.parameter(UPSTREAM, name)?, member);
        upstream.problem = upstream.problem.or(problem);
        Some(upstream)
    };
    let members = set.as_array().into_iter().flatten();
    members.filter_map(upstream).collect()
}
