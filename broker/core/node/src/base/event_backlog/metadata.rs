//! The events of a metadata command.

use std::sync::Arc;

use leveret_audit::without_secrets;
use leveret_topology::{
    BindingChange, Command, Destination, ExchangeInfo, Name, Outcome, PutUser, PutVhost,
    QueueChange, QueueInfo, QueueType, SetPolicy, Topology, VHost, is_reserved_parameter, setting,
};
use serde_json::{Value, json};

use super::Events;
use super::message::{BY, Event, Format, now_ms, pid};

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
        let changed = move |QueueChange { before, after }| {
            if is_visible(&before) && !is_visible(&after) {
                return Some(("queue.deleted", queue(&before)));
            }
            let (key, headers) = policy.clone().filter(|_| is_visible(&after))?;
            Some((key, merged(headers, queue(&after))))
        };
        let queues = |all: Vec<Arc<QueueInfo>>| all.into_iter().filter(is_visible);
        let bindings =
            |key, all: Vec<_>| all.into_iter().map(move |it| (key, binding(&it, format)));
        let created = outcome.exchanges_created.into_iter();
        let events = bindings("binding.deleted", outcome.bindings_deleted)
            .chain(queues(outcome.queues_deleted).map(|it| ("queue.deleted", queue(&it))))
            .chain(outcome.exchanges_deleted.into_iter().map(exchange_deleted))
            .chain(created.map(move |it| exchange_created(&it, format)))
            .chain(queues(outcome.queues_created).map(move |it| queue_created(&it, &node, format)))
            .chain(bindings("binding.created", outcome.bindings_created))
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

fn queue(it: &QueueInfo) -> Value {
    json!({"name": it.name, "vhost": it.vhost, "type": it.kind.module()})
}

fn queue_created(it: &QueueInfo, node: &str, format: Format) -> Draft {
    let mut arguments = it.arguments.clone();
    if arguments.get(setting::QUEUE_TYPE.argument).is_none() {
        arguments.insert(setting::QUEUE_TYPE.argument, it.kind.as_str());
    }
    let owner = it.exclusive_owner.map(|owner| pid(node, owner, 0));
    let more = json!({
        "durable": it.durable, "auto_delete": it.auto_delete, "exclusive": it.is_exclusive(),
        "arguments": format.table(&arguments), "owner_pid": owner.unwrap_or_default(),
    });
    ("queue.created", merged(queue(it), more))
}

fn exchange_created(it: &ExchangeInfo, format: Format) -> Draft {
    let headers = json!({
        "name": it.name, "vhost": it.vhost, "type": it.type_name(), "durable": it.durable,
        "auto_delete": it.auto_delete, "internal": it.internal,
        "arguments": format.table(&it.arguments),
        "policy": it.policy.as_deref().unwrap_or_default(),
    });
    ("exchange.created", headers)
}

fn exchange_deleted(it: Arc<ExchangeInfo>) -> Draft {
    (
        "exchange.deleted",
        json!({"name": it.name, "vhost": it.vhost}),
    )
}

fn binding(change: &BindingChange, format: Format) -> Value {
    let id = &change.binding.id;
    let kind = match id.destination {
        Destination::Queue(_) => "queue",
        Destination::Exchange(_) => "exchange",
    };
    json!({
        "vhost": change.vhost, "source_name": id.source, "source_kind": "exchange",
        "destination_name": id.destination.name(), "destination_kind": kind,
        "routing_key": id.routing_key.to_string_lossy(), "arguments": format.table(&id.arguments),
    })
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
        Command::DeleteUser(it) => vec![("user.deleted", json!({"name": it.name}))],
        Command::SetUserLimits(it) => {
            let key = match it.limits.is_empty() {
                true => "user.limits.cleared",
                false => "user.limits.set",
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
