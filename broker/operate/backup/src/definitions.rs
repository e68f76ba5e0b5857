//! Definitions as a list of metadata commands.
//!
//! Unlike RabbitMQ's JSON, commands keep the types of arguments, and server-named queues.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use leveret_amqp_codec::ReplyCode;
use leveret_topology::{
    Binding, ChangeBinding, ChangeTask, Command, DeclareExchange, DeclareQueue, Destination,
    ExchangeInfo, Exported, Given, HashingAlgorithm, ImportOptions, ImportPlan, Name, PutVhost,
    QueueInfo, Refusal, RestoreHold, Topology, is_reserved_parameter,
};
use serde_json::Value;

/// The task in which starts record the definitions that they have imported. Without it, a restored
/// node would import its file again, and undo the changes that the backup has.
const IMPORTS_TASK: &str = "definitions";
/// The global parameter as which a backup has that task.
const IMPORTS_PARAMETER: &str = "leveret_imported_definitions";

/// The command that restores the record of imports, if `command` is its form in a backup.
pub(crate) fn restored_imports(command: &Command, topology: &Topology) -> Option<Command> {
    let Command::SetGlobalParameter(set) = command else {
        return None;
    };
    (set.name.as_str() == IMPORTS_PARAMETER).then(|| {
        Command::ChangeTask(ChangeTask {
            name: IMPORTS_TASK.to_owned(),
            revision: topology.task(IMPORTS_TASK).map_or(0, |task| task.revision),
            value: Some(set.value.clone()),
        })
    })
}

/// When a restore runs a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Before the messages: queues and what shapes them.
    Early,
    /// After the messages: whatever could disturb the restore, such as limits, shovels, a default
    /// queue type, or a new password for the administrator who runs it.
    Late,
}

/// The phase of a command, or `None` if a backup cannot contain it.
pub(crate) fn phase(command: &Command) -> Option<Phase> {
    match command {
        Command::SetShovelPosition(..) | Command::PauseLink(_) => Some(Phase::Late),
        _ if command.is_session_change() => Some(Phase::Early),
        // These would change the restore's own state, or the cluster version.
        _ if RestoreHold::imposed_by(command).is_some() => None,
        Command::SetGlobalParameter(set) if is_reserved_parameter(&set.name) => None,
        Command::SetPolicy(_)
        | Command::DeclareExchange(_)
        | Command::DeclareQueue(_)
        | Command::Bind(_) => Some(Phase::Early),
        Command::PutVhost(_)
        | Command::PutUser(_)
        | Command::SetOldPassword(_)
        | Command::SetUserLimits(_)
        | Command::SetPermissions(_)
        | Command::SetTopicPermissions(_)
        | Command::SetParameter(_)
        | Command::SetGlobalParameter(_) => Some(Phase::Late),
        _ => None,
    }
}

/// Splits commands into the early and the late ones. The early ones also create each virtual host,
/// without its settings.
pub(crate) fn split(commands: Vec<Command>) -> (Vec<Command>, Vec<Command>) {
    let (mut early, mut late) = (Vec::new(), Vec::new());
    for command in commands {
        if let Command::PutVhost(put) = &command {
            early.push(Command::PutVhost(PutVhost {
                default_queue_type: None,
                tracing: None,
                protected_from_deletion: None,
                ..put.clone()
            }));
        }
        match phase(&command) {
            Some(Phase::Early) => early.push(command),
            _ => late.push(command),
        }
    }
    (early, late)
}

/// The virtual host that a command belongs to.
pub(crate) fn vhost_of(command: &Command) -> Option<&Name> {
    match command {
        Command::PutVhost(put) => Some(&put.name),
        Command::SetPolicy(set) => Some(&set.vhost),
        Command::DeclareExchange(declare) => Some(&declare.vhost),
        Command::DeclareQueue(declare) => Some(&declare.vhost),
        Command::Bind(bind) => Some(&bind.vhost),
        Command::SetPermissions(set) => Some(&set.vhost),
        Command::SetTopicPermissions(set) => Some(&set.vhost),
        Command::SetParameter(set) => Some(&set.vhost),
        Command::PauseLink(link) => Some(&link.vhost),
        Command::ChangeSession(session) => Some(&session.vhost),
        Command::SetShovelPosition(shovel, _) => Some(shovel.vhost()),
        _ => None,
    }
}

/// The user that a command is about.
pub(crate) fn user_of(command: &Command) -> Option<&Name> {
    match command {
        Command::PutUser(put) => Some(&put.name),
        Command::SetOldPassword(set) => Some(&set.user),
        Command::SetUserLimits(set) => Some(&set.user),
        Command::SetPermissions(set) => Some(&set.user),
        Command::SetTopicPermissions(set) => Some(&set.user),
        _ => None,
    }
}

/// Names a command's object for an error message, without its values.
pub(crate) fn describe(command: &Command) -> String {
    let object = match command {
        Command::SetPolicy(set) => format!("policy {:?}", set.name.as_str()),
        Command::DeclareExchange(declare) => format!("exchange {:?}", declare.name.as_str()),
        Command::DeclareQueue(declare) => format!("queue {:?}", declare.name.as_str()),
        Command::Bind(bind) => format!("a binding of exchange {:?}", bind.source.as_str()),
        Command::SetParameter(set) => format!("parameter {:?}", set.name.as_str()),
        Command::SetGlobalParameter(set) => format!("global parameter {:?}", set.name.as_str()),
        Command::ChangeSession(session) => format!("MQTT session {:?}", session.client_id.as_str()),
        Command::SetShovelPosition(..) => "the position of a shovel".to_owned(),
        Command::PauseLink(link) => format!("the pause of {:?}", link.name.as_str()),
        other => match user_of(other) {
            Some(user) => format!("user {:?}", user.as_str()),
            None => "the settings".to_owned(),
        },
    };
    match vhost_of(command) {
        Some(vhost) => format!("{object} of vhost {:?}", vhost.as_str()),
        None => object,
    }
}

/// Whether a restore goes on after this refusal. A binding may name a built-in exchange that only
/// the source had.
pub(crate) fn may_skip(command: &Command, refusal: &Refusal) -> bool {
    let is_built_in = |bind: &ChangeBinding| {
        let to_exchange = matches!(bind.destination, Destination::Exchange(_));
        bind.source.starts_with("amq.")
            || to_exchange && bind.destination.name().starts_with("amq.")
    };
    refusal.reply_code == ReplyCode::NotFound
        && matches!(command, Command::Bind(bind) if is_built_in(bind))
}

/// Keeps the commands of one virtual host, and those of the users who have permissions in it.
pub(crate) fn retain_vhost(commands: &mut Vec<Command>, vhost: &str) {
    let is_inside = |command: &Command| vhost_of(command).map(|name| name == vhost);
    let inside = commands.iter().filter(|c| is_inside(c) == Some(true));
    let users: BTreeSet<Name> = inside.filter_map(user_of).cloned().collect();
    commands.retain(|command| {
        is_inside(command).unwrap_or_else(|| user_of(command).is_some_and(|u| users.contains(u)))
    });
}

/// The definitions at one moment. Taking them is quick, so the topology is locked only briefly.
pub(crate) struct Definitions {
    exported: Exported,
    exchanges: Vec<Arc<ExchangeInfo>>,
    queues: Vec<Arc<QueueInfo>>,
    bindings: Vec<(Name, Arc<Binding>)>,
    /// What the queues got at their declares, by virtual host and queue name.
    given: BTreeMap<(Name, Name), Given>,
    imports: Option<Value>,
}

impl Definitions {
    pub(crate) fn of(topology: &Topology) -> Definitions {
        let given = |queue: &Arc<QueueInfo>| {
            let given = topology.given_to(queue)?;
            Some(((queue.vhost.clone(), queue.name.clone()), given))
        };
        let mut definitions = Definitions {
            exported: topology.export_definitions(env!("CARGO_PKG_VERSION")),
            exchanges: Vec::new(),
            queues: Vec::new(),
            bindings: Vec::new(),
            given: topology.queues().filter_map(given).collect(),
            imports: topology.task(IMPORTS_TASK).map(|task| task.value.clone()),
        };
        for vhost in topology.vhosts() {
            definitions.exchanges.extend(vhost.exchanges());
            definitions.queues.extend(vhost.queues());
            let bindings = vhost.bindings().into_iter();
            let bindings = bindings.map(|binding| (vhost.name().clone(), binding));
            definitions.bindings.extend(bindings);
        }
        definitions
    }

    pub(crate) fn queues(&self) -> &[Arc<QueueInfo>] {
        &self.queues
    }

    /// The commands that create everything except exclusive queues and their bindings.
    pub(crate) fn into_commands(self) -> Result<Vec<Command>, String> {
        let mut json = self.exported.into_json();
        for section in ["exchanges", "queues", "bindings"] {
            json[section] = Value::Null;
        }
        let options = ImportOptions {
            vhost: None,
            user: None,
            // An export has only password hashes, so no salt is used.
            salt: &mut || [0; leveret_topology::SALT_SIZE],
        };
        let plan = ImportPlan::new(&json.to_string(), options, HashingAlgorithm::default())
            .map_err(|e| e.to_string())?;
        let mut commands: Vec<Command> = plan.steps.into_iter().map(|step| step.command).collect();
        commands.extend(self.imports.map(|value| {
            let name = IMPORTS_PARAMETER.into();
            Command::SetGlobalParameter(leveret_topology::SetGlobalParameter { name, value })
        }));
        let exchanges = self.exchanges.iter().filter(|e| !is_built_in(e));
        commands.extend(exchanges.map(|exchange| declare_exchange(exchange)));
        let (exclusive, shared): (Vec<_>, Vec<_>) =
            self.queues.iter().partition(|queue| queue.is_exclusive());
        commands.extend(shared.into_iter().map(|queue| declare_queue(queue)));
        let exclusive: BTreeSet<_> = exclusive.iter().map(|q| (&q.vhost, &q.name)).collect();
        for (vhost, binding) in &self.bindings {
            let is_exclusive = match &binding.id.destination {
                Destination::Queue(name) => exclusive.contains(&(vhost, name)),
                Destination::Exchange(_) => false,
            };
            if !is_exclusive && !binding.id.source.is_empty() {
                commands.push(Command::Bind((vhost, &**binding).into()));
            }
        }
        for command in &mut commands {
            if let Some(queue) = command.declared_queue() {
                // Empty settings still tell the node that the queue is restored.
                command.set_given(self.given.get(&queue).cloned().unwrap_or_default());
            }
        }
        Ok(commands)
    }
}

/// Whether every virtual host has this exchange from its creation.
pub(crate) fn is_built_in(exchange: &ExchangeInfo) -> bool {
    exchange.is_default() || exchange.name.starts_with("amq.")
}

fn declare_exchange(exchange: &ExchangeInfo) -> Command {
    Command::from(DeclareExchange {
        durable: exchange.durable,
        auto_delete: exchange.auto_delete,
        internal: exchange.internal,
        arguments: exchange.arguments.clone(),
        user: exchange.declared_by.clone(),
        alternate_takes_all_keys: exchange.alternate_takes_all_keys,
        keep_existing: true,
        ..DeclareExchange::new(&exchange.vhost, &exchange.name, exchange.type_name())
    })
}

fn declare_queue(queue: &QueueInfo) -> Command {
    Command::from(DeclareQueue {
        server_named: queue.name.starts_with("amq."),
        durable: queue.durable,
        auto_delete: queue.auto_delete,
        arguments: queue.arguments.clone(),
        user: queue.declared_by.clone(),
        keep_existing: true,
        ..DeclareQueue::new(&queue.vhost, &queue.name)
    })
}
