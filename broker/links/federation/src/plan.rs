//! Derives the links of the whole cluster from the metadata.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_client::link::federation::UPSTREAM;
use leveret_stats::LinkReport;
use leveret_topology::{
    ExchangeInfo, LINK_IS_PAUSED, LinkId, Name, QueueInfo, QueueType, Topology, VHost,
};

use crate::upstream::{INTERNAL_PURPOSE, Upstream, upstreams_of};

/// The local exchange or queue that a link feeds.
#[derive(Debug, Clone)]
pub(crate) enum Downstream {
    Exchange(Arc<ExchangeInfo>),
    Queue(Arc<QueueInfo>),
}

/// Compares only what a link uses. A restart repeats the messages in flight, so a policy that
/// changes a TTL or a limit must not cause one.
impl PartialEq for Downstream {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Exchange(a), Self::Exchange(b)) => {
                (a.type_name(), a.durable, a.auto_delete, &a.arguments)
                    == (b.type_name(), b.durable, b.auto_delete, &b.arguments)
            }
            (Self::Queue(a), Self::Queue(b)) => a.id == b.id,
            _ => false,
        }
    }
}

/// The identity of a link. Its other settings may change while it exists.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LinkKey {
    pub vhost: Name,
    /// `exchange` or `queue`.
    pub kind: &'static str,
    /// The local exchange or queue.
    pub name: Name,
    pub upstream: String,
    /// The exchange or queue on the upstream.
    pub upstream_name: String,
}

impl LinkKey {
    pub fn parts(&self) -> [&str; 5] {
        [
            &self.vhost,
            self.kind,
            &self.name,
            &self.upstream,
            &self.upstream_name,
        ]
    }
}

/// Everything that a link needs to run, except the bindings. A change restarts the link.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct LinkSpec {
    pub key: LinkKey,
    pub downstream: Downstream,
    pub upstream: Arc<Upstream>,
    pub policy: Name,
}

impl LinkSpec {
    /// The status of the link before its first attempt to connect.
    pub fn report(&self, node: &str, now_ms: u64) -> LinkReport {
        let (key, upstream) = (&self.key, &self.upstream);
        let is_queue = matches!(self.downstream, Downstream::Queue(_));
        let uri = upstream.uris.first().map(|uri| uri.shown.clone());
        LinkReport {
            id: format!("{:08x}", crc32c::crc32c(key.parts().join("\0").as_bytes())),
            node: node.to_owned(),
            vhost: key.vhost.to_string(),
            kind: key.kind.to_owned(),
            name: key.name.to_string(),
            upstream: key.upstream.clone(),
            upstream_name: key.upstream_name.clone(),
            uri: uri.unwrap_or_default(),
            consumer_tag: is_queue.then(|| upstream.consumer_tag.clone()),
            changed_ms: now_ms,
            ..LinkReport::default()
        }
    }
}

/// All links of the cluster.
pub(crate) type Plan = BTreeMap<LinkKey, Arc<LinkSpec>>;

/// Derives the links. It visits no queue or exchange of a virtual host without upstreams.
pub(crate) fn plan(topology: &Topology) -> Plan {
    let has_upstreams = |vhost: &&VHost| vhost.parameters_of(UPSTREAM).next().is_some();
    let mut plan = Plan::new();
    for vhost in topology.vhosts().filter(has_upstreams) {
        add_links(topology, vhost, &mut plan);
    }
    plan
}

fn add_links(topology: &Topology, vhost: &VHost, plan: &mut Plan) {
    let mut by_policy: BTreeMap<&Name, Vec<Arc<Upstream>>> = BTreeMap::new();
    for policy in vhost.policies() {
        let mut upstreams = upstreams_of(vhost, policy);
        for upstream in &mut upstreams {
            if LinkId::new(vhost.name(), UPSTREAM, &upstream.name).is_paused(topology) {
                upstream.problem = Some(LINK_IS_PAUSED);
            }
        }
        if !upstreams.is_empty() {
            by_policy.insert(&policy.name, upstreams.into_iter().map(Arc::new).collect());
        }
    }
    if by_policy.is_empty() {
        return;
    }
    let mut add = |downstream: Downstream, name: &Name, policy: &Option<Name>| {
        let Some(policy) = policy else { return };
        for upstream in by_policy.get(policy).into_iter().flatten() {
            let (kind, upstream_name) = match downstream {
                Downstream::Exchange(_) => ("exchange", &upstream.exchange),
                Downstream::Queue(_) => ("queue", &upstream.queue),
            };
            let key = LinkKey {
                vhost: vhost.name().clone(),
                kind,
                name: name.clone(),
                upstream: upstream.name.clone(),
                upstream_name: upstream_name.clone().unwrap_or_else(|| name.to_string()),
            };
            let spec = LinkSpec {
                key: key.clone(),
                downstream: downstream.clone(),
                upstream: Arc::clone(upstream),
                policy: policy.clone(),
            };
            plan.entry(key).or_insert_with(|| Arc::new(spec));
        }
    };
    for info in vhost.exchanges() {
        if !info.is_default() && !info.internal {
            add(Downstream::Exchange(info.clone()), &info.name, &info.policy);
        }
    }
    for info in vhost.queues() {
        if info.kind != QueueType::Stream && !info.arguments.contains(INTERNAL_PURPOSE) {
            add(Downstream::Queue(info.clone()), &info.name, &info.policy);
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::time::Duration;

    use leveret_topology::{HashingAlgorithm, ImportOptions, ImportPlan};
    use leveret_transfer::AckMode;
    use serde_json::{Value, json};

    use super::*;

    /// The links of a virtual host with these upstreams and one policy for all of its objects
    /// whose names do not start with `amq`.
    pub fn plan_of(upstreams: Value, definition: Value) -> Plan {
        let parameter = |(name, value): (&String, &Value)| {
            let set = if value.is_array() { "-set" } else { "" };
            json!({"vhost": "v", "component": format!("{UPSTREAM}{set}"), "name": name, "value": value})
        };
        let parameters: Vec<Value> = upstreams
            .as_object()
            .unwrap()
            .iter()
            .map(parameter)
            .collect();
        let definitions = json!({
            "vhosts": [{"name": "v"}],
            "parameters": parameters,
            "policies": [{"vhost": "v", "name": "p", "pattern": "^(?!amq)", "definition": definition}],
            "exchanges": [
                {"vhost": "v", "name": "x", "type": "topic"},
                {"vhost": "v", "name": "internal", "type": "fanout", "internal": true},
            ],
            "queues": [
                {"vhost": "v", "name": "q"},
                {"vhost": "v", "name": "link", "arguments": {"x-internal-purpose": "federation"}},
                {"vhost": "v", "name": "stream", "durable": true, "arguments": {"x-queue-type": "stream"}},
            ],
        });
        let mut topology = Topology::new();
        let options = ImportOptions {
            vhost: None,
            user: None,
            salt: &mut Default::default,
        };
        let file = definitions.to_string();
        let imported = ImportPlan::new(&file, options, HashingAlgorithm::default());
        let steps = imported.unwrap().steps;
        for (index, step) in (1..).zip(steps) {
            step.command.apply(&mut topology, index).unwrap();
        }
        plan(&topology)
    }

    fn links(definition: Value) -> Vec<String> {
        let upstreams = json!({
            "eu-1": {"uri": "amqp://"},
            "us-1": {"uri": "amqp://", "exchange": "y"},
            "set": [{"upstream": "us-1", "queue": "r"}, {"upstream": "missing"}],
        });
        let keys = plan_of(upstreams, definition).into_keys();
        keys.map(|key| key.parts()[2..].join(" ")).collect()
    }

    #[test]
    fn policy_keys_select_upstreams_for_ordinary_exchanges_and_queues() {
        let eu = ["x eu-1 x", "q eu-1 q"];
        assert_eq!(links(json!({"federation-upstream": "eu-1"})), eu);
        assert_eq!(links(json!({"federation-upstream-pattern": "^eu"})), eu);
        assert_eq!(
            links(json!({"federation-upstream-set": "all"})),
            ["x eu-1 x", "x us-1 y", "q eu-1 q", "q us-1 q"]
        );
        assert_eq!(
            links(json!({"federation-upstream-set": "set"})),
            ["x us-1 y", "q us-1 r"]
        );
        assert!(links(json!({"federation-upstream": "missing"})).is_empty());
        assert!(links(json!({"max-length": 1})).is_empty());
    }

    fn upstream(value: Value, definition: Value) -> Arc<Upstream> {
        let plan = plan_of(json!({"u": value}), definition);
        Arc::clone(&plan.values().next().unwrap().upstream)
    }

    #[test]
    fn defaults_are_rabbitmqs() {
        let upstream = upstream(json!({"uri": "amqp://"}), json!({UPSTREAM: "u"}));
        assert_eq!((upstream.prefetch, upstream.max_hops), (1000, 1));
        assert_eq!(upstream.reconnect_delay, Duration::from_secs(5));
        assert_eq!(upstream.ack_mode, AckMode::OnConfirm);
        assert_eq!(upstream.consumer_tag, "federation-link-u");
        assert!(upstream.cleans_up && !upstream.trust_user_id && upstream.problem.is_none());
    }

    #[test]
    fn unusable_settings_are_a_problem_that_quotes_no_password() {
        for (value, definition) in [
            (json!({"url": "amqp://u:secret@"}), json!({UPSTREAM: "u"})),
            (json!({"uri": "amqp://u:secret/@"}), json!({UPSTREAM: "u"})),
            (
                json!({"uri": "amqp://"}),
                json!({"federation-upstream-pattern": "("}),
            ),
        ] {
            let upstream = upstream(value, definition);
            assert!(upstream.problem.is_some());
            assert!(!format!("{upstream:?}").contains("secret"));
        }
    }
}
