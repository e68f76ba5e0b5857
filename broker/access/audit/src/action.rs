//! Describes a request without its secrets.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use crate::entry::DETAILS_BYTES_MAX;
use crate::redact::{self, HIDDEN, is_secret_name, without_secrets};

/// The body fields, query parameters and switches whose values are shown. Any other value is
/// hidden, so a new or misspelled field cannot leak a secret.
const SHOWN_FIELDS: &str = "ackmode action apply-to arguments auto_delete component configure \
    correlation-id count default-queue-type default_queue_type definition description download \
    durable encoding exchange for format internal limit limits message-id name node pattern \
    priority queue queue-pattern queue_pattern read routing_key strategy tags truncate type user \
    users value vhost vhost-pattern vhost_pattern write binding-keys initial-cluster-size max-age \
    max-length-bytes partitions reference routing-keys stream";
/// The fields of a user that concern its password.
const PASSWORD_FIELDS: &str = "keep_password password password_hash hashing_algorithm";
/// The switches that only affect the client, or that carry bulk data.
const OMITTED_SWITCHES: &str = "after data data-dir definitions formatter longnames number origin \
    quiet seconds silent socket step timeout vhost";
/// The commands that act in the virtual host `/` unless they are given another.
const IN_VHOST: &str = "_permissions _policy set_parameter clear_parameter _queue _shovel \
    _vhost_limits _member _replica _leadership trace trace_on trace_off calls_on calls_off \
    restart_vhost _super_stream _stream_consumer reset_offset";
/// The commands whose entries are [routine](crate::Entry::routine).
const ROUTINE_COMMANDS: &str =
    "purge_queue delete_queue close_connection export_definitions backup";
/// The same for the first segment of HTTP routes.
const ROUTINE_ROUTES: &str = "queues exchanges bindings connections stream";
/// A longer JSON text is not parsed.
const JSON_BYTES_MAX: usize = 64 << 10;
/// A shorter secret occurs in error texts by chance.
const SECRET_BYTES_MIN: usize = 4;

fn is_in(list: &str, name: &str) -> bool {
    list.split(' ').any(|word| word == name)
}

fn json_object(text: &[u8]) -> Option<Map<String, Value>> {
    (text.len() <= JSON_BYTES_MAX).then(|| serde_json::from_slice(text).ok())?
}

/// The description of a request.
#[derive(Default)]
pub struct Action {
    pub(crate) name: String,
    pub(crate) vhost: String,
    pub(crate) object: String,
    pub(crate) details: String,
    pub(crate) routine: bool,
    /// The hidden values, which an error text may quote.
    secrets: Vec<String>,
}

impl std::fmt::Debug for Action {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Action({})", self.name)
    }
}

impl Action {
    /// An action without arguments.
    pub fn named(name: &str) -> Action {
        Action {
            name: name.to_owned(),
            ..Action::default()
        }
    }

    /// An AMQP method on a queue.
    pub fn on_queue(method: &str, vhost: &str, queue: &str) -> Action {
        Action {
            vhost: vhost.to_owned(),
            object: queue.to_owned(),
            routine: true,
            ..Action::named(method)
        }
    }

    /// A CLI command.
    pub fn command(verb: &str, args: &[String], switches: &BTreeMap<String, String>) -> Action {
        let mut action = Action::named(verb);
        action.routine = is_in(ROUTINE_COMMANDS, verb);
        // The numbers of arguments that name the object, and that may be shown.
        let (naming, shown) = match verb {
            "add_user" | "change_password" | "clear_password" | "authenticate_user" => (1, 1),
            "clear_old_password" | "set_global_parameter" => (1, 1),
            "set_parameter" | "clear_parameter" => (2, 3),
            _ if is_secret_name(verb) => (0, 0),
            _ => (1, usize::MAX),
        };
        let names = args.iter().take(naming).map(|name| redact::text(name));
        action.object = Vec::from_iter(names).join(" ");
        for (at, arg) in args.iter().enumerate().skip(naming) {
            let text = match json_object(arg.as_bytes()) {
                _ if at >= shown => action.hide(arg),
                Some(fields) => without_secrets("", &fields.into()).to_string(),
                None if verb == "set_parameter" => action.hide(arg),
                None if arg.is_empty() => "''".to_owned(),
                None => redact::text(arg),
            };
            action.add_detail(&text);
        }
        for (name, value) in switches {
            // These two commands add `node` themselves.
            let is_implied = name == "node" && matches!(verb, "backup" | "restore");
            if !is_in(OMITTED_SWITCHES, name) && !is_implied {
                action.add_field(name, &value.as_str().into());
            }
        }
        let given = switches.get("vhost").map(String::as_str);
        action.vhost = if IN_VHOST.split(' ').any(|end| verb.ends_with(end)) {
            given.unwrap_or("/").to_owned()
        } else if verb.contains("_vhost") {
            action.object.clone()
        } else {
            given.unwrap_or_default().to_owned()
        };
        action
    }

    /// An HTTP request. `route` is the pattern below `/api`, and `params` are its values.
    pub fn http(method: &str, route: &str, params: &[(String, String)]) -> Action {
        let fixed = Vec::from_iter(route.split('/').skip(1).filter(|it| !it.starts_with('{')));
        let mut action = Action::named(&format!("{method} /api/{}", fixed.join("/")));
        action.routine =
            method == "GET" || fixed.first().is_some_and(|it| is_in(ROUTINE_ROUTES, it));
        let mut names = Vec::new();
        for (name, value) in params {
            match name.as_str() {
                "vhost" => action.vhost.clone_from(value),
                _ if is_secret_name(name) => names.push(action.hide(value)),
                _ => names.push(redact::text(value)),
            }
        }
        action.object = if names.is_empty() {
            action.vhost.clone()
        } else {
            names.join(" ")
        };
        action
    }

    /// Adds the query and the JSON body of an HTTP request.
    #[must_use]
    pub fn with_input(mut self, query: &[(String, String)], body: &[u8]) -> Action {
        for (name, value) in query {
            self.add_field(name, &value.as_str().into());
        }
        match json_object(body).filter(|_| !self.is_import()) {
            Some(fields) => self.add_body(&fields),
            None if body.is_empty() => {}
            None => self.add_detail(&format!("({} bytes)", body.len())),
        }
        self
    }

    fn add_body(&mut self, fields: &Map<String, Value>) {
        // The password's fields have no effect then, and would read like a new password.
        let keeps_password = fields.get("keep_password") == Some(&Value::Bool(true));
        for (name, value) in fields {
            if keeps_password && is_in(PASSWORD_FIELDS, name) {
                self.hide(value.as_str().unwrap_or_default());
            } else {
                self.add_field(name, value);
            }
        }
    }

    fn is_import(&self) -> bool {
        let words = ["definitions", "all-configuration", "restore"];
        words.iter().any(|word| self.name.contains(word))
    }

    fn add_field(&mut self, name: &str, value: &Value) {
        let plain = |value: &Value| {
            value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned)
        };
        let is_flag = matches!(plain(value).as_str(), "true" | "false");
        // Only the parameters of shovels and federation have a known structure.
        let is_opaque = name == "value"
            && (self.name.contains("global") || !value.is_object() && !value.is_number());
        let text = match name {
            _ if is_flag && (name == "secrets" || !is_secret_name(name)) => plain(value),
            _ if is_in(SHOWN_FIELDS, name) && !is_opaque => plain(&without_secrets(name, value)),
            _ => self.hide(&plain(value)),
        };
        self.add_detail(&format!("{}={text}", redact::text(name)));
    }

    pub(crate) fn add_detail(&mut self, text: &str) {
        if self.details.len() <= DETAILS_BYTES_MAX && !text.is_empty() {
            if !self.details.is_empty() {
                self.details.push(' ');
            }
            self.details.push_str(text);
        }
    }

    fn hide(&mut self, secret: &str) -> String {
        if secret.len() >= SECRET_BYTES_MIN {
            self.secrets.push(secret.to_owned());
        }
        HIDDEN.to_owned()
    }

    /// The part of this request's error text that cannot quote a secret.
    pub(crate) fn safe_reason(&self, text: &str) -> String {
        let mut text = text.trim_start_matches("Error:").trim();
        if self.is_import() || self.name.contains("parameter") {
            // The explanation after the first clause may quote any part of the input.
            text = text.split([':', '\n']).next().unwrap_or_default();
        }
        if text.contains("://") || self.secrets.iter().any(|secret| text.contains(secret)) {
            return HIDDEN.to_owned();
        }
        Vec::from_iter(text.split_whitespace()).join(" ")
    }
}
