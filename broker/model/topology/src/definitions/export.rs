//! Export of definitions.
//!
//! As in RabbitMQ, an export omits exclusive queues, their bindings, and exchanges whose names
//! begin with `amq.`. Unlike RabbitMQ's, it includes internal exchanges, which RabbitMQ can import.

use std::collections::BTreeMap;
use std::iter::once;
use std::sync::Arc;

use serde_json::{Map, Value, json};

use super::json::object;
use crate::access::User;
use crate::model::{Binding, Destination, ExchangeInfo, Name, QueueInfo};
use crate::ops::VHOST_LIMITS;
use crate::policy::Policy;
use crate::setting;
use crate::state::{Topology, VHost};

/// The RabbitMQ version that the broker reports. Tools use it to select their requests and to check
/// version compatibility.
pub const RABBITMQ_VERSION: &str = "3.13.7";

/// The version that replaces [`RABBITMQ_VERSION`] with `leveret.compatibility = rabbitmq-4`.
/// Kolla-Ansible allows an upgrade from 3.13 to 4.2, but not to 4.3.
pub const RABBITMQ_4_VERSION: &str = "4.2.5";

/// A snapshot of the definitions. Rendering many queues is slow, so it happens later, without the
/// metadata lock.
#[derive(Debug, Clone)]
pub struct Exported {
    /// All sections except queues, exchanges and bindings.
    rest: Value,
    objects: Vec<Objects>,
    /// Whether each object gets a `vhost` field.
    names_vhost: bool,
    /// The further fields of RabbitMQ 4's export.
    of_rabbitmq_4: Value,
    /// Every queue has the argument `x-queue-type`.
    has_types: bool,
}

/// The potentially long lists of one vhost.
#[derive(Debug, Clone)]
struct Objects {
    vhost: Name,
    queues: Vec<Arc<QueueInfo>>,
    exchanges: Vec<Arc<ExchangeInfo>>,
    bindings: Vec<Arc<Binding>>,
}

impl Exported {
    /// Names the cluster in an export of all virtual hosts, as RabbitMQ 4 does. Call it before
    /// [`Exported::with_rabbitmq_version`].
    #[must_use]
    pub fn with_cluster_name(mut self, name: &str) -> Exported {
        if self.names_vhost {
            self.of_rabbitmq_4 = json!({
                "rabbitmq_definition_format": "cluster",
                "original_cluster_name": name,
                "explanation": format!("Definitions of cluster '{name}'"),
            });
        }
        self
    }

    /// Replaces the RabbitMQ version that the file states, and adds the fields of that version.
    #[must_use]
    pub fn with_rabbitmq_version(mut self, version: &str) -> Exported {
        for key in ["rabbit_version", "rabbitmq_version"] {
            if let Some(value) = self.rest.get_mut(key) {
                *value = version.into();
            }
        }
        self.has_types = crate::compatibility::Compatibility::of_version(version).shows_queue_types;
        if let Some(further) = self.of_rabbitmq_4.as_object_mut()
            && let Some(rest) = self.rest.as_object_mut()
            && self.has_types
        {
            rest.append(further);
        }
        self
    }

    /// Renders the definitions in RabbitMQ's format.
    pub fn into_json(self) -> Value {
        let (mut definitions, lists) = self.into_lists();
        for (name, items) in lists {
            definitions[name] = items.collect();
        }
        definitions
    }

    /// The text of [`Exported::into_json`] in short pieces, each rendered when it is taken. URIs
    /// keep their passwords only `with_secrets`.
    pub fn into_pieces(self, with_secrets: bool) -> impl Iterator<Item = String> + Send {
        type Text = Box<dyn Iterator<Item = String> + Send>;
        let (mut rest, lists) = self.into_lists();
        if !with_secrets {
            super::hide_exported(&mut rest);
        }
        let mut sections: BTreeMap<String, Text> = BTreeMap::new();
        for (name, value) in rest.as_object().into_iter().flatten() {
            sections.insert(name.clone(), Box::new(once(value.to_string())));
        }
        let comma = |at: usize| if at == 0 { "" } else { "," };
        for (name, items) in lists {
            let items = items.enumerate();
            let items = items.map(move |(at, item)| format!("{}{item}", comma(at)));
            let list = once("[".to_owned()).chain(items).chain(["]".to_owned()]);
            sections.insert(name.to_owned(), Box::new(list));
        }
        let sections = sections.into_iter().enumerate();
        let sections = sections.flat_map(move |(at, (name, text))| {
            once(format!("{}\"{name}\":", comma(at))).chain(text)
        });
        once("{".to_owned()).chain(sections).chain(["}".to_owned()])
    }

    /// Splits the definitions into the short sections and the long lists.
    fn into_lists(self) -> (Value, [(&'static str, Items); 3]) {
        let (mut queues, mut exchanges, mut bindings) = (Vec::new(), Vec::new(), Vec::new());
        for of in self.objects {
            queues.push((of.vhost.clone(), of.queues));
            exchanges.push((of.vhost.clone(), of.exchanges));
            bindings.push((of.vhost, of.bindings));
        }
        let lists = [
            (
                "queues",
                items(
                    queues,
                    if self.has_types { typed_queue } else { queue },
                    self.names_vhost,
                ),
            ),
            ("exchanges", items(exchanges, exchange, self.names_vhost)),
            ("bindings", items(bindings, binding, self.names_vhost)),
        ];
        (self.rest, lists)
    }
}

/// The items of a list, each rendered when it is taken.
type Items = Box<dyn Iterator<Item = Value> + Send>;

fn items<T: Send + Sync + 'static>(
    by_vhost: Vec<(Name, Vec<Arc<T>>)>,
    render: fn(&Name, &T) -> Value,
    names_vhost: bool,
) -> Items {
    Box::new(by_vhost.into_iter().flat_map(move |(vhost, objects)| {
        objects.into_iter().map(move |object| {
            if names_vhost {
                render(&vhost, &object)
            } else {
                without_vhost(render(&vhost, &object))
            }
        })
    }))
}

impl Topology {
    /// Exports all definitions. `product_version` is the broker's version. URIs in parameters keep
    /// their passwords; `hide_exported` removes them.
    pub fn export_definitions(&self, product_version: &str) -> Exported {
        let each = |of: fn(&VHost) -> Vec<Value>| -> Vec<Value> {
            self.vhosts.values().flat_map(of).collect()
        };
        let rest = json!({
            "rabbit_version": RABBITMQ_VERSION,
            "rabbitmq_version": RABBITMQ_VERSION,
            "product_name": "Leveret",
            "product_version": product_version,
            "users": self.users.values().map(user).collect::<Vec<_>>(),
            "vhosts": self.vhosts.values().map(vhost).collect::<Vec<_>>(),
            "permissions": each(permissions),
            "topic_permissions": each(topic_permissions),
            "parameters": each(parameters),
            "global_parameters": self.exported_global_parameters(),
            "policies": each(policies),
        });
        Exported {
            rest,
            objects: self.vhosts.values().map(objects).collect(),
            names_vhost: true,
            of_rabbitmq_4: Value::Null,
            has_types: false,
        }
    }

    /// Exports the definitions of one vhost, without `vhost` fields. Returns `None` if the vhost
    /// does not exist.
    pub fn export_vhost_definitions(&self, name: &str, product_version: &str) -> Option<Exported> {
        let vhost = self.vhost(name)?;
        let of = |list: Vec<Value>| -> Vec<Value> { list.into_iter().map(without_vhost).collect() };
        let mut rest = json!({
            "rabbit_version": RABBITMQ_VERSION,
            "rabbitmq_version": RABBITMQ_VERSION,
            "product_name": "Leveret",
            "product_version": product_version,
            "parameters": of(parameters(vhost)),
            "policies": of(policies(vhost)),
        });
        // An import into another vhost needs the name to find the shovels' own ends.
        if vhost.parameters_of("shovel").next().is_some() {
            rest[super::ORIGINAL_VHOST_FIELD] = name.into();
        }
        Some(Exported {
            rest,
            objects: vec![objects(vhost)],
            names_vhost: false,
            of_rabbitmq_4: json!({
                "rabbitmq_definition_format": "single_virtual_host",
                super::ORIGINAL_VHOST_FIELD: name,
                "explanation": format!("Definitions of virtual host '{name}'"),
                "description": vhost.description(),
                "metadata": {
                    "description": vhost.description(),
                    "tags": vhost.tags(),
                    "default_queue_type": vhost.default_queue_type().unwrap_or_default().as_str(),
                },
                "limits": [],
            }),
            has_types: false,
        })
    }

    fn exported_global_parameters(&self) -> Vec<Value> {
        self.global_parameters()
            .filter(|(name, _)| !name.starts_with("internal"))
            .map(|(name, value)| json!({"name": name, "value": value}))
            .collect()
    }
}

fn without_vhost(mut item: Value) -> Value {
    if let Some(fields) = item.as_object_mut() {
        fields.remove("vhost");
    }
    item
}

fn user(user: &User) -> Value {
    let mut item = json!({
        "name": user.name,
        "password_hash": user.password.to_base64(),
        "hashing_algorithm": user.password.algorithm().as_str(),
        "tags": user.tags,
        "limits": user.limits,
    });
    if let Some(old) = &user.old_password {
        item["old_password_hash"] = old.to_base64().into();
    }
    item
}

fn vhost(vhost: &VHost) -> Value {
    let mut metadata = Map::new();
    metadata.insert("description".to_owned(), vhost.description().into());
    metadata.insert("tags".to_owned(), json!(vhost.tags()));
    if let Some(kind) = vhost.default_queue_type() {
        metadata.insert("default_queue_type".to_owned(), kind.as_str().into());
    }
    if vhost.protected_from_deletion() {
        metadata.insert("protected_from_deletion".to_owned(), true.into());
    }
    let mut fields = metadata.clone();
    fields.insert("name".to_owned(), json!(vhost.name()));
    fields.insert("limits".to_owned(), json!([]));
    fields.insert("metadata".to_owned(), Value::Object(metadata));
    if vhost.tracing() {
        fields.insert("tracing".to_owned(), true.into());
    }
    Value::Object(fields)
}

fn permissions(vhost: &VHost) -> Vec<Value> {
    vhost
        .permissions()
        .map(|(user, entry)| {
            json!({
                "user": user,
                "vhost": vhost.name(),
                "configure": entry.configure.source(),
                "write": entry.write.source(),
                "read": entry.read.source(),
            })
        })
        .collect()
}

fn topic_permissions(vhost: &VHost) -> Vec<Value> {
    vhost
        .topic_permissions()
        .map(|(user, exchange, entry)| {
            json!({
                "user": user,
                "vhost": vhost.name(),
                "exchange": exchange,
                "write": entry.write.source(),
                "read": entry.read.source(),
            })
        })
        .collect()
}

/// The runtime parameters, including the vhost's limits and operator policies.
fn parameters(vhost: &VHost) -> Vec<Value> {
    let parameter = |component: &str, name: &str, value: Value| json!({"vhost": vhost.name(), "component": component, "name": name, "value": value});
    let mut all: Vec<Value> = vhost
        .operator_policies()
        // An import of the hold would lock the clients out, with no restore to release it.
        .filter(|policy| !crate::is_restore_policy(&policy.name))
        .map(|policy| {
            let Policy {
                pattern,
                definition,
                priority,
                apply_to,
                ..
            } = policy;
            let value = json!({
                "pattern": pattern.source(),
                "definition": definition,
                "priority": priority,
                "apply-to": apply_to,
            });
            with_kept_for(policy, parameter("operator_policy", &policy.name, value))
        })
        .collect();
    let kept = vhost.parameters();
    all.extend(kept.map(|(component, name, value)| parameter(component, name, value.clone())));
    if !vhost.limits().is_empty() {
        all.push(parameter(VHOST_LIMITS, "limits", json!(vhost.limits())));
    }
    all
}

fn with_kept_for(policy: &crate::Policy, mut object: Value) -> Value {
    if !policy.kept_for.is_empty() {
        object[super::KEPT_FOR_FIELD] = json!(policy.kept_for);
    }
    object
}

fn policies(vhost: &VHost) -> Vec<Value> {
    vhost
        .policies()
        .map(|policy| {
            let object = json!({
                "vhost": vhost.name(),
                "name": policy.name,
                "pattern": policy.pattern.source(),
                "apply-to": policy.apply_to,
                "priority": policy.priority,
                "definition": policy.definition,
            });
            with_kept_for(policy, object)
        })
        .collect()
}

fn objects(vhost: &VHost) -> Objects {
    let (mut queues, mut exchanges, mut bindings) =
        (vhost.queues(), vhost.exchanges(), vhost.bindings());
    queues.retain(|queue| {
        !queue.is_exclusive()
            && !queue.is_ending()
            && !crate::delay::belongs_to_exchange(&queue.name)
    });
    exchanges.retain(|exchange| !exchange.is_default() && !exchange.name.starts_with("amq."));
    bindings.retain(|binding| match &binding.id.destination {
        Destination::Queue(name) => vhost
            .queues
            .get(name)
            .is_some_and(|queue| !queue.is_exclusive()),
        Destination::Exchange(_) => true,
    });
    Objects {
        vhost: vhost.name().clone(),
        queues,
        exchanges,
        bindings,
    }
}

fn typed_queue(vhost: &Name, info: &QueueInfo) -> Value {
    let mut fields = queue(vhost, info);
    if let Some(arguments) = fields.get_mut("arguments").and_then(Value::as_object_mut) {
        arguments
            .entry(setting::QUEUE_TYPE.argument)
            .or_insert(info.kind.as_str().into());
    }
    fields
}

fn queue(vhost: &Name, queue: &QueueInfo) -> Value {
    json!({
        "vhost": vhost,
        "name": queue.name,
        "type": queue.kind.as_str(),
        "durable": queue.durable,
        "auto_delete": queue.auto_delete,
        "arguments": object(&queue.arguments),
    })
}

fn exchange(vhost: &Name, exchange: &ExchangeInfo) -> Value {
    json!({
        "vhost": vhost,
        "name": exchange.name,
        "type": exchange.type_name(),
        "durable": exchange.durable,
        "auto_delete": exchange.auto_delete,
        "internal": exchange.internal,
        "arguments": object(&exchange.arguments),
    })
}

fn binding(vhost: &Name, binding: &Binding) -> Value {
    let kind = match &binding.id.destination {
        Destination::Queue(_) => "queue",
        Destination::Exchange(_) => "exchange",
    };
    json!({
        "vhost": vhost,
        "source": binding.id.source,
        "destination": binding.id.destination.name(),
        "destination_type": kind,
        "routing_key": binding.id.routing_key.to_string_lossy(),
        "arguments": object(&binding.id.arguments),
    })
}
