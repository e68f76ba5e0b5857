//! Serialises the whole state, for checkpoints and new replicas.
//!
//! The format is JSON, version 1. Queues are sorted by id, bindings by creation and other lists by
//! name, so equal states have equal bytes. Derived data are omitted: routing tables, and the
//! effects of policies on queues and exchanges.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_bytes::{GroupId, QueueId};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::access::{TopicPermissions, User, UserPermissions};
use crate::limits::VhostLimits;
use crate::model::{
    Arguments, Binding, Destination, ExchangeInfo, ExchangeType, ForgottenNode, Formed, Marks,
    Name, NodeInfo, OwnerId, PluginRecord, QueueInfo, QueueType,
};
use crate::outcome::Outcome;
use crate::placement::GroupTable;
use crate::policy::Policy;
use crate::state::{Topology, VHost, in_order};
use crate::stored::StoredRecord;

/// The version that is written and the newest that is read.
const VERSION: u32 = 1;

/// Why a snapshot could not be restored.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The bytes are not a valid JSON snapshot.
    #[error("not a metadata snapshot: {0}")]
    Json(#[from] serde_json::Error),
    /// The snapshot has a newer version than this build supports.
    #[error("metadata snapshot of version {0}, newer than {VERSION}")]
    Version(u32),
    /// The snapshot has a duplicate object or a dangling reference.
    #[error("metadata snapshot: {0}")]
    Contradiction(String),
}

#[derive(Serialize, Deserialize)]
struct Snapshot {
    version: u32,
    vhosts: Vec<VhostRecord>,
    users: Vec<User>,
    global_parameters: BTreeMap<Name, Value>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    nodes: Vec<NodeInfo>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    forgotten: Vec<ForgottenNode>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    formed: BTreeMap<GroupId, Formed>,
    #[serde(default, skip_serializing_if = "GroupTable::is_empty")]
    placement: GroupTable,
}

#[derive(Serialize, Deserialize)]
struct VhostRecord {
    name: Name,
    #[serde(default)]
    description: String,
    #[serde(default)]
    tags: Vec<Name>,
    #[serde(default)]
    default_queue_type: Option<QueueType>,
    #[serde(default)]
    tracing: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    call_view: bool,
    #[serde(default)]
    protected_from_deletion: bool,
    #[serde(default)]
    limits: VhostLimits,
    #[serde(default)]
    permissions: BTreeMap<Name, UserPermissions>,
    #[serde(default)]
    topic_permissions: Vec<((Name, Name), TopicPermissions)>,
    #[serde(default)]
    policies: Vec<Policy>,
    #[serde(default)]
    operator_policies: Vec<Policy>,
    #[serde(default)]
    parameters: Vec<((Name, Name), Value)>,
    exchanges: Vec<ExchangeRecord>,
    queues: Vec<QueueRecord>,
    bindings: Vec<Binding>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    stored: Option<StoredRecord>,
}

#[derive(Serialize, Deserialize)]
struct ExchangeRecord {
    name: Name,
    #[serde(rename = "type")]
    kind: ExchangeType,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    plugin: Option<PluginRecord>,
    durable: bool,
    auto_delete: bool,
    internal: bool,
    #[serde(default)]
    arguments: Arguments,
    #[serde(default)]
    declared_by: Option<Name>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    alternate_takes_all_keys: bool,
}

#[derive(Serialize, Deserialize)]
struct QueueRecord {
    id: QueueId,
    name: Name,
    #[serde(rename = "type")]
    kind: QueueType,
    durable: bool,
    auto_delete: bool,
    #[serde(default)]
    exclusive_owner: Option<OwnerId>,
    group: GroupId,
    /// See [`VHost::kept_priority`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    max_priority: Option<u8>,
    /// See [`QueueInfo::is_rabbitmq_4`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    rabbitmq_4: bool,
    /// The queue has the rules of RabbitMQ 4.3. It needs cluster version 8.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    rabbitmq_43: bool,
    /// See [`Marks::has_strict_policies`]. It needs cluster version 7.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    strict_policies: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    paused: bool,
    /// See `Marks::initial_replicas`. It needs cluster version 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    initial_replicas: Option<u8>,
    #[serde(default)]
    arguments: Arguments,
    #[serde(default)]
    declared_by: Option<Name>,
}

/// The state of a [`Topology`] at one moment.
pub struct FrozenTopology {
    snapshot: Snapshot,
    /// The objects that each vhost of `snapshot` still lacks.
    objects: Vec<Objects>,
}

impl std::fmt::Debug for FrozenTopology {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "FrozenTopology({} vhosts)", self.objects.len())
    }
}

/// The objects of a vhost, unsorted.
struct Objects {
    /// The policies and the operator policies, in the order of their names.
    policies: [Vec<Arc<Policy>>; 2],
    exchanges: Vec<Arc<ExchangeInfo>>,
    /// Each with its [`VHost::kept_priority`].
    queues: Vec<(Arc<QueueInfo>, Option<u8>)>,
    bindings: Vec<Arc<Binding>>,
}

impl Objects {
    fn of(vhost: &VHost) -> Objects {
        let bindings = vhost.exchanges.iter().flat_map(|entry| &entry.bindings);
        let queue = |queue: &Arc<QueueInfo>| (Arc::clone(queue), vhost.kept_priority(queue));
        Objects {
            policies: [vhost.policies.shared(), vhost.operator_policies.shared()],
            exchanges: vhost
                .exchanges
                .iter()
                .map(|entry| entry.info.clone())
                .collect(),
            queues: vhost.queues.iter().map(queue).collect(),
            bindings: bindings.map(|binding| Arc::clone(&binding.0)).collect(),
        }
    }
}

impl FrozenTopology {
    /// Returns what [`Topology::snapshot`] would have returned.
    pub fn encode(mut self) -> Vec<u8> {
        for (record, mut objects) in self.snapshot.vhosts.iter_mut().zip(self.objects) {
            [record.policies, record.operator_policies] = objects
                .policies
                .map(|shared| shared.into_iter().map(Arc::unwrap_or_clone).collect());
            objects
                .exchanges
                .sort_unstable_by(|a, b| a.name.cmp(&b.name));
            objects.queues.sort_unstable_by_key(|(queue, _)| queue.id);
            let (exchanges, queues) = (objects.exchanges.iter(), objects.queues.iter());
            let bindings = in_order(objects.bindings.into_iter());
            record.exchanges = exchanges
                .map(|exchange| ExchangeRecord::from(&**exchange))
                .collect();
            record.queues = queues
                .map(|(queue, priority)| QueueRecord::of(queue, *priority))
                .collect();
            record.bindings = bindings.into_iter().map(Arc::unwrap_or_clone).collect();
        }
        // This cannot fail: all map keys are valid in JSON, and no custom serializer returns an
        // error.
        serde_json::to_vec(&self.snapshot).unwrap_or_default()
    }
}

impl Topology {
    /// Serialises the state. The same sequence of commands always yields the same bytes.
    pub fn snapshot(&self) -> Vec<u8> {
        self.freeze().encode()
    }

    /// The number of queues, exchanges, bindings and policies. Stored sessions and retained messages
    /// count as one object for every 128 bytes.
    pub fn object_count(&self) -> usize {
        let stored: u64 = self.vhosts().map(|vhost| vhost.stored.bytes() / 128).sum();
        let exchanges = self
            .vhosts
            .values()
            .flat_map(|vhost| vhost.exchanges.iter());
        self.queues_by_id.len()
            + self.vhosts().map(VHost::policy_count).sum::<usize>()
            + stored as usize
            + exchanges
                .map(|entry| 1 + entry.bindings.len())
                .sum::<usize>()
    }

    /// Takes the state for a snapshot. Queues, exchanges and bindings are shared and not copied, so
    /// a caller holds its lock only briefly.
    pub fn freeze(&self) -> FrozenTopology {
        let snapshot = Snapshot {
            version: VERSION,
            vhosts: self
                .vhosts
                .values()
                .map(VhostRecord::without_objects)
                .collect(),
            users: self.users.values().cloned().collect(),
            global_parameters: self.global_parameters.clone(),
            nodes: self.nodes.values().cloned().collect(),
            forgotten: self.forgotten.values().cloned().collect(),
            formed: self.formed.clone(),
            placement: self.table.clone(),
        };
        let objects = self.vhosts.values().map(Objects::of).collect();
        FrozenTopology { snapshot, objects }
    }

    /// Restores the state from a snapshot.
    ///
    /// # Errors
    /// The snapshot has a newer version, is malformed or is inconsistent.
    pub fn restore(snapshot: &[u8]) -> Result<Topology, SnapshotError> {
        #[derive(Deserialize)]
        struct Version {
            version: u32,
        }
        let Version { version } = serde_json::from_slice(snapshot)?;
        if version > VERSION {
            return Err(SnapshotError::Version(version));
        }
        let snapshot: Snapshot = serde_json::from_slice(snapshot)?;
        let mut topology = Topology::new();
        for user in snapshot.users {
            topology.users.insert(user.name.clone(), user);
        }
        topology.global_parameters = snapshot.global_parameters;
        let nodes = snapshot.nodes.into_iter();
        topology.nodes = nodes.map(|node| (node.id, node)).collect();
        let forgotten = snapshot.forgotten.into_iter();
        topology.forgotten = forgotten.map(|node| (node.id, node)).collect();
        topology.formed = snapshot.formed;
        topology.table = snapshot.placement;
        for record in snapshot.vhosts {
            let mut outcome = Outcome::default();
            let vhost = record.restore(topology.rules_version(), &mut outcome)?;
            for queue in &outcome.queues_created {
                if topology.queues_by_id.contains_key(&queue.id) {
                    return Err(contradiction(format!("two queues of id {}", queue.id)));
                }
            }
            topology.note(&mut outcome);
            topology.stored.add(&vhost);
            let name = vhost.name.clone();
            if topology.vhosts.insert(name.clone(), vhost).is_some() {
                return Err(contradiction(format!("two vhosts '{name}'")));
            }
        }
        Ok(topology)
    }
}

fn contradiction(text: String) -> SnapshotError {
    SnapshotError::Contradiction(text)
}

impl VhostRecord {
    fn without_objects(vhost: &VHost) -> Self {
        let pairs = |map: &BTreeMap<(Name, Name), Value>| {
            map.iter()
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect()
        };
        VhostRecord {
            name: vhost.name.clone(),
            description: vhost.description.clone(),
            tags: vhost.tags.clone(),
            default_queue_type: vhost.default_queue_type,
            tracing: vhost.tracing,
            call_view: vhost.call_view,
            protected_from_deletion: vhost.protected_from_deletion,
            limits: vhost.limits,
            permissions: vhost.permissions.clone(),
            topic_permissions: vhost
                .topic_permissions
                .iter()
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect(),
            policies: Vec::new(),
            operator_policies: Vec::new(),
            parameters: pairs(&vhost.parameters),
            exchanges: Vec::new(),
            queues: Vec::new(),
            bindings: Vec::new(),
            stored: StoredRecord::of(&vhost.stored),
        }
    }
}

impl From<&ExchangeInfo> for ExchangeRecord {
    fn from(info: &ExchangeInfo) -> Self {
        ExchangeRecord {
            plugin: info.plugin,
            name: info.name.clone(),
            kind: info.kind,
            durable: info.durable,
            auto_delete: info.auto_delete,
            internal: info.internal,
            arguments: info.arguments.clone(),
            declared_by: info.declared_by.clone(),
            alternate_takes_all_keys: info.alternate_takes_all_keys,
        }
    }
}

impl QueueRecord {
    fn of(info: &QueueInfo, max_priority: Option<u8>) -> Self {
        QueueRecord {
            id: info.id,
            name: info.name.clone(),
            kind: info.kind,
            durable: info.durable,
            auto_delete: info.auto_delete,
            exclusive_owner: info.exclusive_owner,
            group: info.group,
            max_priority,
            rabbitmq_4: info.is_rabbitmq_4(),
            rabbitmq_43: info.marks.is_rabbitmq_43,
            strict_policies: info.marks.has_strict_policies,
            paused: info.is_paused(),
            initial_replicas: info.marks.initial_replicas,
            arguments: info.arguments.clone(),
            declared_by: info.declared_by.clone(),
        }
    }
}

impl VhostRecord {
    fn restore(self, version: u16, outcome: &mut Outcome) -> Result<VHost, SnapshotError> {
        let mut vhost = VHost {
            description: self.description,
            tags: self.tags,
            default_queue_type: self.default_queue_type,
            tracing: self.tracing,
            call_view: self.call_view,
            protected_from_deletion: self.protected_from_deletion,
            limits: self.limits,
            permissions: self.permissions,
            topic_permissions: self.topic_permissions.into_iter().collect(),
            policies: self.policies.into_iter().collect(),
            operator_policies: self.operator_policies.into_iter().collect(),
            parameters: self.parameters.into_iter().collect(),
            stored: self.stored.unwrap_or_default().restore(),
            ..VHost::new(self.name, version)
        };
        for record in self.exchanges {
            if vhost.exchanges.slot(&record.name).is_some() {
                return Err(contradiction(format!("two exchanges '{}'", record.name)));
            }
            let info = record.restore(&vhost);
            vhost.insert_exchange(Arc::new(info), outcome);
        }
        for record in self.queues {
            if vhost.queues.slot(&record.name).is_some() {
                return Err(contradiction(format!("two queues '{}'", record.name)));
            }
            let info = record.restore(&mut vhost);
            vhost.insert_queue(Arc::new(info), outcome);
        }
        for binding in self.bindings {
            restore_binding(&mut vhost, binding, outcome)?;
        }
        Ok(vhost)
    }
}

fn restore_binding(
    vhost: &mut VHost,
    binding: Binding,
    outcome: &mut Outcome,
) -> Result<(), SnapshotError> {
    let id = &binding.id;
    let destination_exists = match &id.destination {
        Destination::Queue(name) => vhost.queues.slot(name).is_some(),
        Destination::Exchange(name) => vhost.exchanges.slot(name).is_some(),
    };
    if !destination_exists || vhost.exchanges.slot(&id.source).is_none() {
        return Err(contradiction(format!(
            "a binding of what is not there: {id:?}"
        )));
    }
    if vhost.binding(id).is_some() {
        return Err(contradiction(format!("two bindings {id:?}")));
    }
    vhost.insert_binding(binding, outcome);
    Ok(())
}

impl ExchangeRecord {
    fn restore(self, vhost: &VHost) -> ExchangeInfo {
        let info = ExchangeInfo {
            vhost: vhost.name.clone(),
            name: self.name,
            kind: self.kind,
            durable: self.durable,
            auto_delete: self.auto_delete,
            internal: self.internal,
            plugin: self.plugin,
            arguments: self.arguments,
            declared_by: self.declared_by,
            alternate_takes_all_keys: self.alternate_takes_all_keys,
            policy: None,
            operator_policy: None,
            alternate_exchange: None,
        };
        vhost.exchange_with_policies(&info)
    }
}

impl QueueRecord {
    fn restore(self, vhost: &mut VHost) -> QueueInfo {
        let info = QueueInfo {
            id: self.id,
            vhost: vhost.name.clone(),
            name: self.name,
            kind: self.kind,
            durable: self.durable,
            auto_delete: self.auto_delete,
            exclusive_owner: self.exclusive_owner,
            mirrored: false,
            group: self.group,
            arguments: self.arguments,
            marks: Marks {
                is_rabbitmq_4: self.rabbitmq_4,
                is_rabbitmq_43: self.rabbitmq_43,
                is_paused: self.paused,
                has_strict_policies: self.strict_policies,
                initial_replicas: self.initial_replicas,
            },
            declared_by: self.declared_by,
            policy: None,
            operator_policy: None,
            partial_policies: None,
            settings: vhost.recent_settings.clone(),
        };
        let mut info = vhost.with_policies(&info);
        info.keep_priority(self.max_priority);
        info
    }
}
