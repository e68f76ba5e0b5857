//! Plans an import of definitions as a list of commands, in RabbitMQ's order of sections. `order`
//! changes that where a state in between would lose messages.
//!
//! Each command is applied separately, because a queue's id is the index of its command. As in
//! RabbitMQ, an error does not roll back earlier commands.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use leveret_amqp_codec::ReplyCode;
use rustc_hash::FxHashSet;
use serde::Deserialize;
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};

use super::file::Sections;
use super::item::{Item, pairs};
use crate::access::{HashingAlgorithm, PasswordHash, SALT_SIZE};
use crate::codec::arguments::RESERVED as RESERVED_ARGUMENTS;
use crate::command::{
    ChangeBinding, Command, DeclareExchange, DeclareQueue, DelayChoices, PutUser, PutVhost,
    SetGlobalParameter, SetOldPassword, SetParameter, SetPermissions, SetPolicy,
    SetTopicPermissions, SetUserLimits,
};
use crate::json_input::excerpt;
use crate::model::{Arguments, Destination, Key, Name};
use crate::policy::{ApplyTo, QueueClass};
use crate::refusal::Refusal;
use crate::setting;
use crate::{Author, INTERNAL_USER};

/// The sections in the order of their import, and whether the definitions of one virtual host
/// have them.
const SECTIONS: [(&str, bool, PlanItem); 11] = [
    ("users", false, |plan, item| plan.user(item)),
    ("vhosts", false, |plan, item| plan.vhost(item)),
    ("users", false, |plan, item| plan.permissions_of_user(item)),
    ("permissions", false, |plan, item| plan.permission(item)),
    ("topic_permissions", false, |plan, item| {
        plan.topic_permission(item)
    }),
    ("exchanges", true, |plan, item| plan.exchange(item)),
    ("global_parameters", false, |plan, item| {
        plan.global_parameter(item)
    }),
    ("policies", true, |plan, item| plan.policy(item)),
    ("parameters", true, |plan, item| plan.parameter(item)),
    ("queues", true, |plan, item| plan.queue(item)),
    ("bindings", true, |plan, item| plan.binding(item)),
];

/// The names that follow `amq.` in the exchanges of every virtual host, which exports may list.
const PREDECLARED: [&str; 7] = [
    "direct",
    "fanout",
    "headers",
    "match",
    "rabbitmq.log",
    "rabbitmq.trace",
    "topic",
];

/// The tags that grant a user something.
const ROLES: &[&str] = &[
    "administrator",
    "impersonator",
    "management",
    "monitoring",
    "policymaker",
];

/// Limit on the warnings of a plan. A file may have one for every two bytes.
const WARNINGS_MAX: usize = 10_000;

const RESERVED: &str = "skipped, because names that start with 'amq.' are reserved";

/// The inputs of an import besides the file.
pub struct ImportOptions<'a> {
    /// The target of an import into one vhost. It overrides the objects' own `vhost` fields. Users,
    /// vhosts, permissions and global parameters are then skipped.
    pub vhost: Option<&'a str>,
    /// The importing user, who is granted all permissions in new vhosts.
    pub user: Option<&'a str>,
    /// Generates random salts for clear-text passwords.
    pub salt: &'a mut dyn FnMut() -> [u8; SALT_SIZE],
}

/// One command of the plan. The caller sets the placement of a DeclareQueue.
#[derive(Debug, Clone, PartialEq)]
pub struct ImportStep {
    /// The object's name in messages, such as `queue 'q' in vhost '/'`.
    pub object: String,
    /// The command.
    pub command: Command,
    /// A hash of the object as the file has it. It is the same in every import and every release.
    pub digest: u64,
}

impl ImportStep {
    /// Whether the import continues after this refusal. RabbitMQ exports the bindings of exclusive
    /// queues and internal exchanges without those objects, and skips such bindings on import.
    pub fn may_be_skipped(&self, refusal: &Refusal) -> bool {
        matches!(self.command, Command::Bind(_)) && refusal.reply_code == ReplyCode::NotFound
    }
}

/// The commands that import a file, and the parts of the file that they leave out.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ImportPlan {
    /// The commands, in order.
    pub steps: Vec<ImportStep>,
    /// One line for each object or field that will not take effect as written.
    pub warnings: Vec<String>,
    /// The version of RabbitMQ that the file states; empty if it states none.
    pub version: String,
    /// The file says that the URIs of its links lack their passwords.
    pub omits_passwords: bool,
    /// The virtual host of which the file is an export, if it says so.
    pub original_vhost: Option<String>,
}

/// Definitions that cannot be imported.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{object}: {reason}")]
pub struct DefinitionsError {
    /// The invalid object, such as `queue 'q' in vhost '/'`, or `queues[3]` if it has no name.
    pub object: String,
    /// Why the object is invalid.
    pub reason: String,
}

impl ImportPlan {
    /// Plans the commands that import a file, in order. Clear-text passwords are hashed with
    /// `hashing`.
    ///
    /// Existing queues and exchanges stay unchanged. Users, permissions, policies and parameters are
    /// replaced. Unknown sections, and queues and exchanges whose names begin with `amq.`, are
    /// skipped.
    ///
    /// # Errors
    /// Names the first malformed object. A command may still be refused when it is applied.
    pub fn new(
        text: &str,
        options: ImportOptions<'_>,
        hashing: HashingAlgorithm,
    ) -> Result<ImportPlan, DefinitionsError> {
        let invalid = |reason| DefinitionsError {
            object: "definitions".to_owned(),
            reason,
        };
        let sections = Sections::parse(text).map_err(invalid)?;
        let mut plan = Plan {
            options,
            hashing,
            section: "",
            sections: &sections,
            limited_vhosts: None,
            done: ImportPlan::default(),
        };
        let mut keys = ["rabbitmq_version", "rabbit_version"].into_iter();
        plan.done.version = keys.find_map(|key| sections.text(key)).unwrap_or_default();
        if sections.by_name.is_empty() {
            plan.warn("definitions", "the file is empty");
        }
        plan.done.omits_passwords = sections.by_name.contains_key(super::OMITTED_FIELD);
        plan.done.original_vhost = sections.text(super::ORIGINAL_VHOST_FIELD);
        for name in &sections.repeated {
            plan.warn(name, "the key is repeated, and only its last value is read");
        }
        let is_global = plan.options.vhost.is_none();
        for name in sections.by_name.keys() {
            let has_items = sections.has_items(name);
            match SECTIONS.iter().find(|(known, ..)| known == name) {
                None if has_items => plan.warn(name, "skipped, because the section is unknown"),
                Some((_, false, _)) if has_items && !is_global => {
                    plan.warn(name, "skipped in an import into one virtual host");
                }
                _ => {}
            }
        }
        for (name, per_vhost, plan_item) in SECTIONS {
            if per_vhost || is_global {
                plan.section(name, plan_item)?;
            }
        }
        super::order::arrange(&mut plan.done.steps);
        // The users are read twice.
        let mut seen = FxHashSet::default();
        plan.done.warnings.retain(|line| seen.insert(line.clone()));
        Ok(plan.done)
    }
}

struct Plan<'a, 'o> {
    options: ImportOptions<'o>,
    hashing: HashingAlgorithm,
    /// The section that is being planned.
    section: &'static str,
    sections: &'a Sections<'a>,
    /// The virtual hosts that have a parameter with limits, once they are needed.
    limited_vhosts: Option<FxHashSet<Name>>,
    done: ImportPlan,
}

type PlanItem = fn(&mut Plan<'_, '_>, &Item<'_>) -> Planned;
type Planned = Result<(), DefinitionsError>;

impl Plan<'_, '_> {
    fn section(&mut self, name: &'static str, plan: PlanItem) -> Planned {
        self.section = name;
        let items = self.sections.items(name).ok_or_else(|| DefinitionsError {
            object: name.to_owned(),
            reason: "not a list".to_owned(),
        })?;
        for (index, value) in items.enumerate() {
            let object = format!("{name}[{index}]");
            let value = value.map_err(|error| DefinitionsError {
                object: object.clone(),
                reason: error.to_string(),
            })?;
            let Some(fields) = value.as_object() else {
                self.warn(&object, "skipped, because it is not an object");
                continue;
            };
            let object = self.describe(name, fields).unwrap_or(object);
            let item = Item { fields, object };
            for (key, meant) in item.misspelt() {
                let text = format!("'{key}' is ignored; the field is spelt '{meant}'");
                self.warn(&item.object, &text);
            }
            plan(self, &item)?;
        }
        Ok(())
    }

    fn warn(&mut self, object: &str, text: &str) {
        let warnings = &mut self.done.warnings;
        if warnings.len() < WARNINGS_MAX {
            warnings.push(format!("{object:.1000}: {text:.1000}"));
        }
    }

    /// The object's name in messages, or `None` if an identifying field is missing.
    fn describe(&self, section: &str, fields: &Map<String, Value>) -> Option<String> {
        let text = |key: &str| fields.get(key).and_then(Value::as_str).map(excerpt);
        let vhost = || text("vhost").or(self.options.vhost.map(excerpt));
        Some(match section {
            "users" => format!("user '{}'", text("name")?),
            "vhosts" => format!("vhost '{}'", text("name")?),
            "permissions" => format!("permissions of '{}' in vhost '{}'", text("user")?, vhost()?),
            "topic_permissions" => {
                format!(
                    "topic permissions of '{}' in vhost '{}'",
                    text("user")?,
                    vhost()?
                )
            }
            "global_parameters" => format!("global parameter '{}'", text("name")?),
            "parameters" => format!(
                "parameter '{}' of '{}' in vhost '{}'",
                text("name")?,
                text("component")?,
                vhost()?
            ),
            "bindings" => format!(
                "binding of '{}' to {} '{}' in vhost '{}'",
                text("source")?,
                text("destination_type")?,
                text("destination")?,
                vhost()?
            ),
            "policies" => format!("policy '{}' in vhost '{}'", text("name")?, vhost()?),
            "queues" => format!("queue '{}' in vhost '{}'", text("name")?, vhost()?),
            "exchanges" => format!("exchange '{}' in vhost '{}'", text("name")?, vhost()?),
            _ => return None,
        })
    }

    fn add(&mut self, item: &Item<'_>, command: Command) {
        // A user's old password, limits and permissions are objects of their own.
        let is_part = |key: &str| match command {
            Command::PutUser(_) => !matches!(key, "limits" | "permissions" | "old_password_hash"),
            Command::SetOldPassword(_) => !matches!(key, "limits" | "permissions" | "tags"),
            Command::SetUserLimits(_) => matches!(key, "name" | "limits"),
            _ => true,
        };
        let mut hasher = Sha256::new_with_prefix(self.section);
        for (key, value) in item.fields.iter().filter(|(key, _)| is_part(key)) {
            hasher.update(format!("\n{key}={value}"));
        }
        let hash = hasher.finalize();
        self.done.steps.push(ImportStep {
            object: item.object.clone(),
            command,
            digest: hash
                .first_chunk()
                .map_or(0, |bytes| u64::from_le_bytes(*bytes)),
        });
    }

    fn vhost_of(&self, item: &Item<'_>) -> Result<Name, DefinitionsError> {
        match self.options.vhost {
            Some(vhost) => Ok(Name::from(vhost)),
            None if item.get("vhost").is_none() => Err(item.error(
                "'vhost' is missing. Import the definitions of one virtual host with \
                 POST /api/definitions/VHOST",
            )),
            None => item.text("vhost").map(Name::from),
        }
    }

    fn user(&mut self, item: &Item<'_>) -> Planned {
        let name = Name::from(item.text("name")?);
        let tags = match item.get("tags") {
            // Before tags, a user had this flag.
            None if matches!(item.flag("administrator", false), Ok(true)) => {
                Some(vec![Name::from("administrator")])
            }
            None => Some(Vec::new()),
            Some(value) => {
                Some(Item::tags(value).ok_or_else(|| item.error("'tags' are not strings"))?)
            }
        };
        for tag in tags.iter().flatten() {
            let is_variant =
                |role: &&&str| role.eq_ignore_ascii_case(tag) && **role != tag.as_str();
            if let Some(role) = ROLES.iter().find(is_variant) {
                let text = format!("the tag '{tag}' grants nothing; the role is spelt '{role}'");
                self.warn(&item.object, &text);
            }
        }
        let password = Some(self.password(item)?);
        let (must_be_new, must_exist) = (false, false);
        let put = PutUser {
            name: name.clone(),
            password,
            tags,
            must_be_new,
            must_exist,
            keeps_rotation: item.get("password_hash").is_some()
                && item.get("old_password_hash").is_none(),
        };
        self.add(item, Command::PutUser(put));
        if item.get("old_password_hash").is_some() {
            let hash = self.password_hash(item, "old_password_hash", None)?;
            let set = SetOldPassword {
                user: name.clone(),
                password: Some(hash).filter(|hash| hash.id() != 0),
            };
            self.add(item, Command::SetOldPassword(set));
        }
        match item.get("limits").map(pairs) {
            Some(Some(limits)) => {
                let set = SetUserLimits { user: name, limits };
                self.add(item, Command::SetUserLimits(set));
            }
            Some(None) => return Err(item.error("'limits' is not an object")),
            None => {}
        }
        Ok(())
    }

    /// Plans the permissions that a user lists itself, by virtual host.
    fn permissions_of_user(&mut self, user: &Item<'_>) -> Planned {
        let by_vhost = match user.get("permissions") {
            Some(Value::Object(by_vhost)) => by_vhost,
            Some(_) => return Err(user.error("'permissions' is not an object of virtual hosts")),
            None => return Ok(()),
        };
        // Each of the permissions gets a copy of the name.
        let name = user.short("name")?;
        for (vhost, patterns) in by_vhost {
            let mut fields = patterns.as_object().cloned().unwrap_or_default();
            fields.insert("user".to_owned(), name.as_str().into());
            fields.insert("vhost".to_owned(), vhost.as_str().into());
            let object = self.describe("permissions", &fields).unwrap_or_default();
            let fields = &fields;
            self.permission(&Item { fields, object })?;
        }
        Ok(())
    }

    fn password(&mut self, item: &Item<'_>) -> Result<PasswordHash, DefinitionsError> {
        let named = match item.text_or("hashing_algorithm", "")? {
            "" => None,
            name => Some(
                HashingAlgorithm::from_name(name)
                    .ok_or_else(|| item.error(format!("unknown hashing algorithm '{name}'")))?,
            ),
        };
        match (item.get("password"), item.get("password_hash")) {
            (Some(_), Some(_)) => Err(item.error("has both a password and a password hash")),
            (Some(_), None) => {
                let salt = (self.options.salt)();
                Ok(PasswordHash::new(
                    item.text("password")?,
                    salt,
                    self.hashing,
                ))
            }
            (None, Some(_)) => self.password_hash(item, "password_hash", named),
            (None, None) => Ok(PasswordHash::default()),
        }
    }

    /// Reads a hash. If the file names no algorithm, the length of the hash identifies it.
    fn password_hash(
        &mut self,
        item: &Item<'_>,
        field: &str,
        named: Option<HashingAlgorithm>,
    ) -> Result<PasswordHash, DefinitionsError> {
        let invalid = || item.error(format!("'{field}' is not base64"));
        // The `base64` tool wraps a SHA-512 hash over two lines.
        let text: String = item.text(field)?.split_whitespace().collect();
        let bytes = STANDARD.decode(&text).map_err(|_| invalid())?.len();
        let fitting = algorithm_of_size(bytes);
        let algorithm = named.or(fitting).unwrap_or(self.hashing);
        if bytes > 0 && fitting != Some(algorithm) {
            let name = algorithm.as_str();
            let text = format!("no password will match, because the hash is not one of {name}");
            self.warn(&item.object, &text);
        }
        PasswordHash::from_base64(&text, algorithm).ok_or_else(invalid)
    }

    /// Whether the file has a parameter that sets the limits of a virtual host.
    fn has_limits_parameter(&mut self, vhost: &str) -> bool {
        let limited = self.limited_vhosts.get_or_insert_with(|| {
            let parameters = self.sections.items("parameters").into_iter().flatten();
            let limits = parameters
                .flatten()
                .filter(|p| p["component"] == "vhost-limits");
            limits
                .filter_map(|p| p["vhost"].as_str().map(Name::from))
                .collect()
        });
        limited.contains(vhost)
    }

    fn vhost(&mut self, item: &Item<'_>) -> Planned {
        let metadata = item.get("metadata").and_then(Value::as_object);
        let either = |key: &str| {
            let inner = metadata.and_then(|metadata| metadata.get(key));
            item.get(key).or(inner).filter(|value| !value.is_null())
        };
        let text = |key: &str| either(key).and_then(Value::as_str).unwrap_or_default();
        let tags = match either("tags") {
            None => Vec::new(),
            Some(value) => Item::tags(value).ok_or_else(|| item.error("'tags' are not strings"))?,
        };
        let name = item.text("name")?;
        let limits = item.get("limits").and_then(pairs).unwrap_or_default();
        if !limits.is_empty() && !self.has_limits_parameter(name) {
            let text = "'limits' is ignored; set limits with a parameter of 'vhost-limits'";
            self.warn(&item.object, text);
        }
        let put = PutVhost {
            name: Name::from(name),
            description: text("description").to_owned(),
            tags,
            default_queue_type: Some(Name::from(queue_type(text("default_queue_type")))),
            tracing: item.get("tracing").and_then(Value::as_bool),
            protected_from_deletion: either("protected_from_deletion").and_then(Value::as_bool),
            user: self.options.user.map(Name::from),
            ..PutVhost::default()
        };
        self.add(item, Command::PutVhost(put));
        Ok(())
    }

    fn permission(&mut self, item: &Item<'_>) -> Planned {
        let set = SetPermissions {
            user: Name::from(item.text("user")?),
            vhost: self.vhost_of(item)?,
            configure: item.text("configure")?.to_owned(),
            write: item.text("write")?.to_owned(),
            read: item.text("read")?.to_owned(),
        };
        self.add(item, Command::SetPermissions(set));
        Ok(())
    }

    fn topic_permission(&mut self, item: &Item<'_>) -> Planned {
        let set = SetTopicPermissions {
            user: Name::from(item.text("user")?),
            vhost: self.vhost_of(item)?,
            exchange: item.short("exchange")?,
            write: item.text("write")?.to_owned(),
            read: item.text("read")?.to_owned(),
        };
        self.add(item, Command::SetTopicPermissions(set));
        Ok(())
    }

    /// The arguments of a queue or an exchange, without those that the broker reserves.
    fn declared_arguments(&mut self, item: &Item<'_>) -> Result<Arguments, DefinitionsError> {
        let mut arguments = item.arguments()?;
        for name in RESERVED_ARGUMENTS {
            if arguments.contains(name) {
                arguments = arguments.without(name);
                let text = format!("the argument '{name}' is ignored, because it is reserved");
                self.warn(&item.object, &text);
            }
        }
        Ok(arguments)
    }

    fn exchange(&mut self, item: &Item<'_>) -> Planned {
        let name = item.short("name")?;
        let reserved = name.strip_prefix("amq.");
        if reserved.is_some_and(|rest| !PREDECLARED.contains(&rest)) {
            self.warn(&item.object, RESERVED);
        }
        if name.is_empty() || reserved.is_some() {
            return Ok(());
        }
        let declare = DeclareExchange {
            vhost: self.vhost_of(item)?,
            name,
            kind: Name::from(item.text("type")?),
            durable: item.flag("durable", true)?,
            auto_delete: item.flag("auto_delete", false)?,
            internal: item.flag("internal", false)?,
            arguments: self.declared_arguments(item)?,
            user: self.options.user.map(Name::from),
            alternate_takes_all_keys: false,
            keep_existing: true,
            choices: DelayChoices::default(),
        };
        self.add(item, declare.into());
        Ok(())
    }

    fn global_parameter(&mut self, item: &Item<'_>) -> Planned {
        let value = item.fields.get("value").cloned().unwrap_or_default();
        let set = SetGlobalParameter {
            name: Name::from(item.text("name")?),
            value,
        };
        self.add(item, Command::SetGlobalParameter(set));
        Ok(())
    }

    fn policy(&mut self, item: &Item<'_>) -> Planned {
        let (vhost, name) = (self.vhost_of(item)?, Name::from(item.text("name")?));
        let set = set_policy(item, kept_for(item), vhost, name, false)?;
        self.add(item, Command::SetPolicy(set));
        Ok(())
    }

    fn parameter(&mut self, item: &Item<'_>) -> Planned {
        let vhost = self.vhost_of(item)?;
        let (component, name) = (item.text("component")?, Name::from(item.text("name")?));
        let value = item
            .get("value")
            .ok_or_else(|| item.error("'value' is missing"))?;
        if component == "operator_policy" {
            let inner = Item {
                fields: &item.table("value")?.unwrap_or_default(),
                object: item.object.clone(),
            };
            let set = set_policy(&inner, kept_for(item), vhost, name, true)?;
            self.add(item, Command::SetPolicy(set));
            return Ok(());
        }
        let set = SetParameter {
            vhost,
            component: Name::from(component),
            name,
            // The value of an upstream set is a list.
            value: match pairs(value).filter(|fields| !fields.is_empty()) {
                Some(fields) => Value::Object(fields),
                None => value.clone(),
            },
        };
        self.add(item, Command::SetParameter(set));
        Ok(())
    }

    fn queue(&mut self, item: &Item<'_>) -> Planned {
        let name = item.short("name")?;
        if name.starts_with("amq.") {
            self.warn(&item.object, RESERVED);
            return Ok(());
        }
        if name.is_empty() {
            return Err(item.error("the name is empty"));
        }
        let mut arguments = self.declared_arguments(item)?;
        match arguments.text(setting::QUEUE_TYPE.argument).map(queue_type) {
            // RabbitMQ 3.13 gave queues this type in virtual hosts without a default type.
            Some("undefined") => arguments.insert(setting::QUEUE_TYPE.argument, "classic"),
            Some(kind) => {
                let kind = kind.to_owned();
                arguments.insert(setting::QUEUE_TYPE.argument, kind.as_str());
            }
            None if arguments.contains(setting::QUEUE_TYPE.argument) => {}
            None => match queue_type(item.text_or("type", "classic")?) {
                "classic" => {}
                kind @ ("quorum" | "stream") => {
                    arguments.insert(setting::QUEUE_TYPE.argument, kind)
                }
                kind => self.warn(
                    &item.object,
                    &format!("the unknown type '{kind}' is ignored"),
                ),
            },
        }
        let vhost = self.vhost_of(item)?;
        let declare = DeclareQueue {
            durable: item.flag("durable", true)?,
            auto_delete: item.flag("auto_delete", false)?,
            arguments,
            user: self.options.user.map(Name::from),
            keep_existing: true,
            ..DeclareQueue::new(&vhost, &name)
        };
        self.add(item, declare.into());
        Ok(())
    }

    fn binding(&mut self, item: &Item<'_>) -> Planned {
        let source = item.short("source")?;
        let destination = item.short("destination")?;
        if source.is_empty() {
            // Every queue is bound to the default exchange by its name.
            let key = item.get("routing_key").and_then(Value::as_str);
            if key.is_some_and(|key| key != destination.as_str()) {
                let text = "skipped, because the default exchange routes only by queue name";
                self.warn(&item.object, text);
            }
            return Ok(());
        }
        let destination = match item.text("destination_type")? {
            "queue" => Destination::Queue(destination),
            "exchange" => Destination::Exchange(destination),
            other => return Err(item.error(format!("unknown destination_type '{other}'"))),
        };
        let change = ChangeBinding {
            vhost: self.vhost_of(item)?,
            source,
            destination,
            routing_key: Key::from(item.text_or("routing_key", "")?),
            arguments: item.arguments()?,
            connection: None,
            author: Some(Author::named(
                self.options.user.unwrap_or(INTERNAL_USER).into(),
            )),
            takes_over: false,
        };
        self.add(item, Command::Bind(change));
        Ok(())
    }
}

/// The field that Leveret's exports add to a policy. See [`crate::Policy::kept_for`].
fn kept_for(item: &Item<'_>) -> Vec<QueueClass> {
    let classes = item.get(super::KEPT_FOR_FIELD).map(Vec::deserialize);
    classes.and_then(Result::ok).unwrap_or_default()
}

fn set_policy(
    item: &Item<'_>,
    kept_for: Vec<QueueClass>,
    vhost: Name,
    name: Name,
    operator: bool,
) -> Result<SetPolicy, DefinitionsError> {
    let definition = item.table("definition")?;
    let definition = definition.ok_or_else(|| item.error("'definition' is missing"))?;
    let priority = match item.get("priority") {
        None => 0,
        Some(value) => value
            .as_i64()
            .or_else(|| value.as_f64().map(|number| number as i64))
            .ok_or_else(|| item.error("'priority' is not a number"))?,
    };
    let apply_to = item.text_or("apply-to", "all")?;
    let apply_to = ApplyTo::from_name(apply_to)
        .ok_or_else(|| item.error(format!("apply-to '{apply_to}' unrecognised")))?;
    let pattern = item.text("pattern")?.to_owned();
    Ok(SetPolicy {
        vhost,
        name,
        operator,
        pattern,
        definition,
        priority,
        apply_to,
        is_explicit: false,
        kept_for,
    })
}

/// The queue type for a name, which some versions of RabbitMQ export as an Erlang module.
fn queue_type(name: &str) -> &str {
    match name {
        "rabbit_classic_queue" => "classic",
        "rabbit_quorum_queue" => "quorum",
        "rabbit_stream_queue" => "stream",
        name => name,
    }
}

/// The algorithm whose salted hashes have this many bytes.
fn algorithm_of_size(bytes: usize) -> Option<HashingAlgorithm> {
    match bytes.checked_sub(SALT_SIZE)? {
        16 => Some(HashingAlgorithm::Md5),
        32 => Some(HashingAlgorithm::Sha256),
        64 => Some(HashingAlgorithm::Sha512),
        _ => None,
    }
}
