//! The events of a metadata command.

use std::sync::Arc;

use leveret_audit::without_secrets;
use leveret_stats::{Form, ListedBinding, ListedExchange, ListedQueue};
use leveret_topology::{
    BindingChange, Command, ExchangeInfo, Name, Outcome, PutUser, PutVhost, QueueChange, QueueInfo,
    QueueType, SetPolicy, Topology, VHost, is_reserved_parameter,
};
use serde_json::{Value, json};

use super::Events;
use super::message::{BY, Event, Format, now_ms};

/// The estimated memory of a waiting command, without its values.
const COMMAND_BYTES: usize = 1024;

/// A routing key and headers.
type Draft = (&'static str, Value);

/// The facts about a command that must be taken before it is applied.
pub(crate) struct Before {
    user: String,
    /// The events that are not about queues, exchanges or bindings.
    drafts: Vec<Draft>,
}

impl Events {
    /// Prepares the events of a command that this node proposed. `None` while the feature is off.
    #[inline]
    pub(crate) fn before(&self, command: &Command, topology: &Topology) -> Option<Before> {
        self.is_on().then(|| Before {
            user: self.take_user(command),
            drafts: of_command(command, topology, self.default_queue_type),
        })
    }

    /// Publishes the events of an applied command.
    pub(crate) fn applied(&self, before: Option<Before>, command: &Command, outcome: &Outcome) {
        let Some(Before { user, drafts }) = before.filter(|_| outcome.changed) else {
            return;
        };
        let (outcome, node, time_ms) = (outcome.clone(), self.node.clone(), now_ms());
        let format = self.format;
        let objects = drafts.len()
            + outcome.queues_changed.len()
            + outcome.queues_deleted.len()
            + outcome.bindings_deleted.len();
        let bytes = COMMAND_BYTES + command.encode().len() + objects * size_of::<Draft>();
        let policy = match command {
            Command::SetPolicy(set) => Some(("queue.policy.updated", policy_value(set))),
            Command::DeletePolicy(_) => Some(("queue.policy.cleared", json!({}))),
            _ => None,
        };
        let queue = move |info: &QueueInfo, form: Form| {
            let listed = ListedQueue {
                info,
                node: &node,
                context: None,
                report: None,
            };
            format.headers(&listed, form)
        };
        let queues = |key: &'static str, form: Form, all: Vec<Arc<QueueInfo>>| {
            let queue = queue.clone();
            let visible = all.into_iter().filter(is_visible);
            visible.map(move |info| (key, queue(&info, form)))
        };
        let exchanges = |key: &'static str, form: Form, all: Vec<Arc<ExchangeInfo>>| {
            all.into_iter()
                .map(move |info| (key, exchange(&info, format, form)))
        };
        let bindings =
            |key, all: Vec<_>| all.into_iter().map(move |it| (key, binding(&it, format)));
        let events = bindings("binding.deleted", outcome.bindings_deleted)
            .chain(queues("queue.deleted", Form::Event, outcome.queues_deleted))
            .chain(exchanges(
                "exchange.deleted",
                Form::Event,
                outcome.exchanges_deleted,
            ))
            .chain(exchanges(
                "exchange.created",
                Form::Created,
                outcome.exchanges_created,
            ))
            .chain(queues(
                "queue.created",
                Form::Created,
                outcome.queues_created,
            ))
            .chain(bindings("binding.created", outcome.bindings_created));
        let changed = move |QueueChange { before, after }| {
            if is_visible(&before) && !is_visible(&after) {
                return Some(("queue.deleted", queue(&before, Form::Event)));
            }
            let (key, headers) = policy.clone().filter(|_| is_visible(&after))?;
            Some((key, merged(headers, queue(&after, Form::Event))))
        };
        let events = events
            .chain(outcome.queues_changed.into_iter().filter_map(changed))
            .chain(drafts)
            .map(move |(key, headers)| {
                Event::new(key, merged(headers, json!({BY: user})), time_ms, format)
            });
        self.push(bytes, Box::new(events));
    }
}

fn merged(mut headers: Value, more: Value) -> Value {
    if let (Value::Object(headers), Value::Object(more)) = (&mut headers, more) {
        headers.extend(more);
    }
    headers
}

/// RabbitMQ has no queue behind an exchange, and none that outlives its connection.
fn is_visible(queue: &Arc<QueueInfo>) -> bool {
    !leveret_topology::belongs_to_exchange(&queue.name) && !queue.is_ending()
}

fn exchange(info: &ExchangeInfo, format: Format, form: Form) -> Value {
    let delayed = None;
    format.headers(&ListedExchange { info, delayed }, form)
}

fn binding(change: &BindingChange, format: Format) -> Value {
    let listed = ListedBinding {
        vhost: &change.vhost,
        id: &change.binding.id,
    };
    format.headers(&listed, Form::Event)
}

fn policy_value(set: &SetPolicy) -> Value {
    json!({
        "pattern": set.pattern, "definition": set.definition, "priority": set.priority,
        "apply-to": set.apply_to,
    })
}

/// The events of a parameter that is set to `value`, or else cleared.
fn parameter(
    vhost: Option<&Name>,
    component: &str,
    name: &str,
    value: Option<&Value>,
) -> Vec<Draft> {
    let named = json!({"vhost": vhost, "name": name});
    let shown = value.map(|value| without_secrets(name, value));
    let headers = merged(
        json!({"component": component, "value": shown}),
        named.clone(),
    );
    let mut drafts = vec![(
        value.map_or("parameter.cleared", |_| "parameter.set"),
        headers,
    )];
    drafts.extend(match (component, value.cloned()) {
        ("vhost-limits", Some(limits)) => Some(("vhost.limits.set", merged(named, limits))),
        ("vhost-limits", None) => Some(("vhost.limits.cleared", named)),
        ("operator_policy", Some(policy)) => Some(("policy.set", merged(named, policy))),
        ("operator_policy", None) => Some(("operator.policy.cleared", named)),
        _ => None,
    });
    drafts
}

fn put_user(put: &PutUser, topology: &Topology) -> Vec<Draft> {
    let is_new = topology.user(&put.name).is_none();
    let key = match &put.password {
        _ if is_new => Some("user.created"),
        Some(hash) if hash.to_base64().is_empty() => Some("user.password.cleared"),
        Some(_) => Some("user.password.changed"),
        None => None,
    };
    let mut drafts = Vec::from_iter(key.map(|key| (key, json!({"name": put.name}))));
    let tags = put
        .tags
        .as_ref()
        .filter(|tags| !(put.must_be_new && tags.is_empty()));
    drafts.extend(tags.map(|tags| ("user.tags.set", json!({"name": put.name, "tags": tags}))));
    drafts
}

fn put_vhost(put: &PutVhost, topology: &Topology, node_type: QueueType) -> Vec<Draft> {
    let old = topology.vhost(&put.name);
    let old_type = old.and_then(VHost::default_queue_type).unwrap_or(node_type);
    let was_protected = old.is_some_and(VHost::protected_from_deletion);
    let headers = json!({
        "name": put.name, "description": put.description, "tags": put.tags,
        "default_queue_type": put.default_queue_type.as_deref().unwrap_or(old_type.as_str()),
        "tracing": put.tracing.unwrap_or(old.is_some_and(VHost::tracing)),
        "protected_from_deletion": put.protected_from_deletion.unwrap_or(was_protected),
    });
    if old.is_some() {
        return vec![("vhost.updated", headers)];
    }
    let mut drafts = vec![("vhost.created", headers)];
    if let Some(user) = put.user.as_ref().filter(|it| topology.user(it).is_some()) {
        let all = json!({"user": user, "vhost": put.name, "configure": ".*", "write": ".*", "read": ".*"});
        drafts.push(("permission.created", all));
    }
    drafts
}

fn delete_vhost(vhost: &VHost) -> Vec<Draft> {
    let (name, mut drafts) = (vhost.name(), Vec::new());
    for (user, _) in vhost.permissions() {
        drafts.push(("permission.deleted", json!({"user": user, "vhost": name})));
    }
    for (component, key, _) in vhost.parameters() {
        drafts.extend(parameter(Some(name), component, key, None));
    }
    if !vhost.limits().is_empty() {
        drafts.extend(parameter(Some(name), "vhost-limits", "limits", None));
    }
    for policy in vhost.operator_policies() {
        drafts.extend(parameter(Some(name), "operator_policy", &policy.name, None));
    }
    for policy in vhost.policies() {
        drafts.push((
            "policy.cleared",
            json!({"name": policy.name, "vhost": name}),
        ));
    }
    drafts.push(("vhost.deleted", json!({"name": name})));
    drafts
}

fn of_command(command: &Command, topology: &Topology, node_type: QueueType) -> Vec<Draft> {
    match command {
        Command::PutUser(it) => put_user(it, topology),
        Command::AddPassword(it) => vec![("user.password.changed", json!({"name": it.user}))],
        Command::SetOldPassword(it) => vec![("user.password.changed", json!({"name": it.user}))],
        Command::DeleteUser(it) => vec![("user.deleted", json!({"name": it.name}))],
        Command::SetUserLimits(it) => {
            let key = if it.limits.is_empty() {
                "user.limits.cleared"
            } else {
                "user.limits.set"
            };
            let named = json!({"name": "limits", "username": it.user});
            vec![(key, merged(json!(it.limits), named))]
        }
        Command::PutVhost(put) => put_vhost(put, topology, node_type),
        Command::DeleteVhost(it) => topology.vhost(&it.name).map_or(Vec::new(), delete_vhost),
        Command::SetVhostLimits(it) => {
            let limits = (!it.limits.is_empty()).then(|| json!(it.limits));
            parameter(Some(&it.vhost), "vhost-limits", "limits", limits.as_ref())
        }
        Command::SetPermissions(it) => vec![("permission.created", json!(it))],
        Command::ClearPermissions(it) => vec![("permission.deleted", json!(it))],
        Command::SetTopicPermissions(it) => vec![("topic.permission.created", json!(it))],
        Command::ClearTopicPermissions(it) => vec![("topic.permission.deleted", json!(it))],
        Command::SetPolicy(it) if it.operator => parameter(
            Some(&it.vhost),
            "operator_policy",
            &it.name,
            Some(&policy_value(it)),
        ),
        Command::SetPolicy(it) => {
            let named = json!({"name": it.name, "vhost": it.vhost});
            vec![("policy.set", merged(named, policy_value(it)))]
        }
        Command::DeletePolicy(it) if it.operator => {
            parameter(Some(&it.vhost), "operator_policy", &it.name, None)
        }
        Command::DeletePolicy(it) => {
            vec![(
                "policy.cleared",
                json!({"name": it.name, "vhost": it.vhost}),
            )]
        }
        Command::SetParameter(it) => {
            parameter(Some(&it.vhost), &it.component, &it.name, Some(&it.value))
        }
        Command::ClearParameter(it) => parameter(Some(&it.vhost), &it.component, &it.name, None),
        Command::SetGlobalParameter(it) if !is_reserved_parameter(&it.name) => {
            parameter(None, "global", &it.name, Some(&it.value))
        }
        Command::ClearGlobalParameter(it) if !is_reserved_parameter(&it.name) => {
            parameter(None, "global", &it.name, None)
        }
        _ => Vec::new(),
    }
}
