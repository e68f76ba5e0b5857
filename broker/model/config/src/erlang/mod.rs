//! RabbitMQ's settings in Erlang syntax: `rabbitmq.config`, `advanced.config` and `-rabbit`
//! arguments.
//!
//! A parameter that has a key in `rabbitmq.conf` becomes that setting. Any other parameter stops
//! the start if it concerns access and RabbitMQ reads it, and is logged as ignored otherwise.

mod backends;
mod distribution;
mod ignored;
mod log_formats;
mod misplaced;
mod parameters;
mod term;
mod translate;

use crate::deferred::{is_protocol_key, protects_log};
use crate::draft::Draft;
use crate::files::{Setting, Settings};
use crate::ignored::{Consequence, Ignored};
use crate::keys::{Effect, KeySpec, find, formation, similar, unknown_log_name};
use crate::reader::Key;
use crate::values::ENCRYPTED;
use ignored::{ABSENT, Reason, TUNES_ERLANG, is_unknown_to_rabbitmq, reason};
pub use term::Term;
pub(crate) use term::looks_like_terms;
use translate::{Translation, elements, pair, scalar};

/// The applications whose parameters are translated, with the prefix of their keys.
const APPLICATIONS: &[(&str, Option<&str>)] = &[
    ("amqp10_client", Some("amqp10_client")),
    ("amqp_client", Some("amqp_client")),
    ("rabbit", None),
    ("rabbitmq_amqp1_0", Some("amqp1_0")),
    ("rabbitmq_auth_backend_cache", Some("auth_cache")),
    ("rabbitmq_auth_backend_http", Some("auth_http")),
    ("rabbitmq_auth_backend_ldap", Some("auth_ldap")),
    ("rabbitmq_auth_backend_oauth2", Some("auth_oauth2")),
    ("rabbitmq_event_exchange", Some("event_exchange")),
    ("rabbitmq_management", Some("management")),
    ("rabbitmq_mqtt", Some("mqtt")),
    ("rabbitmq_prometheus", Some("prometheus")),
    ("rabbitmq_stomp", Some("stomp")),
    ("rabbitmq_stream", Some("stream")),
    ("rabbitmq_trust_store", Some("trust_store")),
    ("rabbitmq_web_amqp", Some("web_amqp")),
    ("rabbitmq_web_dispatch", Some("http_dispatch")),
    ("rabbitmq_web_mqtt", Some("web_mqtt")),
    ("rabbitmq_web_stomp", Some("web_stomp")),
    ("syslog", Some("log.syslog")),
];

/// Words that mark a parameter as concerning who may connect or what they may do.
const ACCESS_WORDS: &str = "auth authentication credential definitions device interceptors ip \
    ifaddr limits listener listeners login loopback netns oauth oauth2 pass password permissions \
    proxy restrictions ssl tls trust user users";

/// Parameters that are restrictions and contain none of [`ACCESS_WORDS`].
const RESTRICTIONS: &str = "channel_max_per_node cluster_exchange_limit cluster_queue_limit \
    connection_max consumer_max_per_channel default_policies exchange_types \
    management.enable_uaa prevent_startup_if_node_was_reset queue_types ranch_connection_max \
    vhost_max";

/// Parameters that contain one of [`ACCESS_WORDS`] and restrict nothing.
const HARMLESS: &[&str] = &[
    "auth_oauth2.use_global_locks",
    "config_entry_decoder",
    "cluster_formation",
    "definitions.hashing_algorithm",
    "incoming_message_interceptors",
    "log",
    "message_interceptors",
    "ssl_apps",
    "ssl_hibernate_after",
    "track_auth_attempt_source",
    "user_provided_plugins_data_dir",
];

/// Options of sockets, TLS and the web server that restrict nothing, whichever listener has them.
const TUNING: &str = "backlog cowboy_opts customize_hostname_check handshake_timeout \
    hibernate_after num_acceptors num_ssl_acceptors server_name_indication session_tickets \
    user_timeout";

/// Maximum length of a parameter's name. The limit bounds the keys made from nested names.
const NAME_BYTES_MAX: usize = 255;
/// An argument's value with more words must be the last of its flag. The limit bounds parsing time.
const VALUE_WORDS_MAX: usize = 128;
/// The parameter that binds RabbitMQ's inter-node port to one interface.
const DIST_INTERFACE: (&str, &str) = ("kernel", "inet_dist_use_interface");
/// The parameter of the shovel plugin that holds `predeclared`.
const SHOVEL_TOPOLOGY: (&str, &str) = ("rabbitmq_shovel", "topology");

impl Settings {
    /// Adds the settings of a file of the form `[{Application, [{Parameter, Value}]}].`
    pub(crate) fn add_terms(&mut self, text: &str, origin: &str) {
        const FORM: &str = "expected `[{application, [{parameter, Value}, ...]}, ...].`";
        let document = match term::parse(text) {
            Ok(Some(document)) => document,
            Ok(None) => return,
            Err(error) => {
                let message = format!("invalid Erlang term: {}", error.reason);
                return self.problem(&format!("{origin}:{}", error.line), message);
            }
        };
        let Some(applications) = elements(&document) else {
            return self.problem(origin, FORM.to_owned());
        };
        for application in applications {
            let entry = pair(application).and_then(|(name, list)| Some((name, elements(list)?)));
            let Some((application, parameters)) = entry else {
                return self.problem(origin, FORM.to_owned());
            };
            for parameter in parameters {
                match pair(parameter) {
                    Some((name, value)) => self.add_parameter(application, name, value, origin),
                    None => self.problem(origin, FORM.to_owned()),
                }
            }
        }
    }

    /// Adds the `-application parameter Value` arguments of an Erlang command line.
    pub(crate) fn add_arguments(&mut self, line: &str, origin: &str) {
        let words: Vec<&str> = line.split_whitespace().collect();
        let is_flag = |word: &str| {
            let name = word.strip_prefix(['-', '+']);
            name.is_some_and(|name| name.starts_with(char::is_alphabetic))
        };
        for group in words.chunk_by(|_, next| !is_flag(next)) {
            let Some((flag, mut rest)) = group.split_first() else {
                continue;
            };
            if matches!(*flag, "-config" | "-args_file") {
                let message = format!(
                    "`{flag}` is not supported, and its file may restrict access. Move the file's \
                     settings to advanced.config"
                );
                self.problem(origin, message);
            }
            let Some(application) = flag.strip_prefix('-').filter(|_| rest.len() > 1) else {
                self.ignore((*flag).to_owned(), origin, reason(flag, TUNES_ERLANG));
                continue;
            };
            while let [name, after_name @ ..] = rest
                && !after_name.is_empty()
            {
                let (value, after) = take_value(after_name).unwrap_or((Term::Opaque, &[]));
                let hides_parameters =
                    value == Term::Opaque && after.is_empty() && after_name.len() > 1;
                if hides_parameters && is_translated(application) {
                    let message = format!(
                        "the value of `{application}.{name}` is not an Erlang term, so the \
                         parameters after it cannot be read. Correct or remove it"
                    );
                    self.problem(origin, message);
                }
                let has_reason = reason(&format!("{application}.{name}"), ABSENT) != ABSENT;
                if is_translated(application)
                    || has_reason
                    || [DIST_INTERFACE, SHOVEL_TOPOLOGY].contains(&(application, *name))
                {
                    self.add_parameter(application, name, &value, origin);
                } else {
                    // The words after another flag may be secrets, so only the flag is logged.
                    self.ignore((*flag).to_owned(), origin, TUNES_ERLANG);
                }
                rest = after;
            }
        }
    }

    fn add_parameter(&mut self, application: &str, name: &str, value: &Term, origin: &str) {
        if application.len().max(name.len()) > NAME_BYTES_MAX || has_long_atom(value) {
            let message = format!("an atom is longer than {NAME_BYTES_MAX} bytes");
            return self.problem(origin, message);
        }
        let parameter = format!("{application}.{name}").escape_debug().to_string();
        if parameter == "rabbitmq_shovel.shovels" {
            return self.add_shovels(value, origin);
        }
        let versions = Key::dotted("ssl_options.versions");
        let path = match APPLICATIONS.iter().find(|(known, _)| *known == application) {
            Some((_, Some(prefix))) => Key::dotted(prefix).child(name),
            Some((_, None)) => Key::single(name),
            // The versions of Erlang's TLS library are the default of the listeners.
            None if matches!(parameter.as_str(), "ssl.versions" | "ssl.protocol_version")
                && !self.all.iter().any(|set| set.key.starts_with(&versions)) =>
            {
                versions
            }
            None if (application, name) == DIST_INTERFACE => {
                Key::dotted("distribution.listener.interface")
            }
            None if (application, name) == SHOVEL_TOPOLOGY => Key::dotted("shovel.topology"),
            None if parameter == "kernel.inet_dist_listen_options" && names_interface(value) => {
                let message = format!(
                    "`{parameter}` restricts the inter-node port, and cannot be followed. Set \
                     `distribution.listener.interface` instead"
                );
                return self.problem(origin, message);
            }
            None => {
                let is_rabbitmq = application.starts_with("rabbit");
                let (why, weight) =
                    reason(&parameter, if is_rabbitmq { ABSENT } else { TUNES_ERLANG });
                let weight = weight.with_value(&parameter, &scalar(value).unwrap_or_default());
                return self.ignore(parameter, origin, (why, weight));
            }
        };
        if misplaced::is_section(application, name) {
            return self.warn_of_section(&parameter, name, origin);
        }
        let translation = Translation::of(&path, value);
        let mut keys = translation.values.iter().map(|(key, _)| key);
        let looks_restrictive = concerns_access(&path)
            || reason(&path.to_string(), ABSENT) == ABSENT && keys.any(concerns_access);
        if looks_restrictive && is_unknown_to_rabbitmq(&path) {
            let meant = similar(&path).map(|key| format!(" Did you mean the key `{key}`?"));
            let warning = format!(
                "{origin}: `{parameter}` has no effect: RabbitMQ ignores it too.{}",
                meant.unwrap_or_default()
            );
            return self.warnings.push(warning);
        }
        let Translation {
            replaces,
            values,
            encrypted,
        } = translation;
        let (mut accepted, mut rejected) = (Vec::new(), Vec::new());
        for (key, value) in values {
            if let Some(section) = misplaced::section_among_options(&key) {
                self.warn_of_section(&format!("{parameter}.{section}"), section, origin);
                continue;
            }
            match self.check_translated(&key, value, origin) {
                Ok(setting) => accepted.extend(setting),
                Err(failure) => {
                    self.reject(&key, &failure, &parameter, origin);
                    rejected.push(key);
                }
            }
        }
        for key in encrypted {
            if find(&key).is_some_and(|(_, spec)| spec.effect == Effect::Used) {
                // Resolving the value refuses it, unless a later source replaces it.
                let setting = Setting::literal(key, ENCRYPTED.to_owned(), origin);
                accepted.push(Setting {
                    is_literal: false,
                    ..setting
                });
                continue;
            }
            match self.check_translated(&key, Some(ENCRYPTED.to_owned()), origin) {
                Ok(setting) => accepted.extend(setting),
                Err(failure) => self.reject(&key, &failure, &parameter, origin),
            }
        }
        // A list or a limit replaces the earlier one only if all of it is valid.
        for prefix in replaces {
            let loser = if rejected.iter().any(|key| key.starts_with(&prefix)) {
                &mut accepted
            } else {
                &mut self.all
            };
            loser.retain(|set| !set.key.starts_with(&prefix));
        }
        for synonym in accepted
            .iter()
            .filter_map(|set| parameters::synonym(&set.key))
        {
            self.all.retain(|set| set.key != synonym);
        }
        self.all.append(&mut accepted);
    }

    /// Reports that the application `name` has its section at `parameter`, inside another one.
    fn warn_of_section(&mut self, parameter: &str, name: &str, origin: &str) {
        let warning = format!(
            "{origin}: `{parameter}` has no effect: RabbitMQ ignores it too, so its settings and \
             restrictions do not apply. Make `{}` a section of the file's outermost list",
            misplaced::application_meant(name)
        );
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    /// Keeps the term of each static shovel as a setting. The shovel supervisor interprets it.
    fn add_shovels(&mut self, shovels: &Term, origin: &str) {
        for shovel in elements(shovels).unwrap_or(std::slice::from_ref(shovels)) {
            match pair(shovel).filter(|(name, _)| !name.is_empty() && !name.ends_with('\\')) {
                Some((name, term)) => {
                    let key = Key::dotted("leveret.static_shovels").child(name);
                    self.all.push(Setting::literal(key, term.source(), origin));
                }
                None => self.warnings.push(format!(
                    "{origin}: a static shovel will not run: expected `{{name, [...]}}`"
                )),
            }
        }
    }

    /// Returns the setting for a translated key, `None` if the key is ignored, or the reason why it
    /// cannot be followed.
    fn check_translated(
        &mut self,
        key: &Key,
        value: Option<String>,
        origin: &str,
    ) -> Result<Option<Setting>, String> {
        let name = key.to_string().escape_debug().to_string();
        let setting = |value| Ok(Some(Setting::literal(key.clone(), value, origin)));
        let why = match (find(key).map(|(_, spec)| spec), value) {
            (Some(_), _) if Key::from_shown(&key.to_string()) != *key => {
                return Err(format!("a name in `{name}` ends with a backslash"));
            }
            // RabbitMQ has more categories as parameters than as keys.
            (Some(spec), _) if unknown_log_name(spec, key).is_some() => (
                "The log has no such category or output.",
                Consequence::NoEffect,
            ),
            (Some(spec), value) if spec.effect == Effect::Used => {
                let mut scratch = Draft::default();
                return match value.filter(|value| spec.kind.set(&mut scratch, "", value).is_ok()) {
                    Some(value) => setting(value),
                    None => Err(format!("`{name}` takes {}", spec.form())),
                };
            }
            (Some(spec), Some(value)) if is_reported(spec, &value) => return setting(value),
            (Some(spec), Some(value)) => (spec.meaning, spec.consequence.with_value(&name, &value)),
            _ if concerns_access(key) => return Err(format!("Leveret cannot apply `{name}`")),
            (_, value) => {
                let (why, weight) = reason(&name, ABSENT);
                (why, weight.with_value(&name, &value.unwrap_or_default()))
            }
        };
        self.ignore(name, origin, why);
        Ok(None)
    }

    /// Reports a parameter that cannot be followed. It stops the start if the node would use it,
    /// and if the default in its place could do harm. Any other one is a warning.
    fn reject(&mut self, key: &Key, failure: &str, parameter: &str, origin: &str) {
        if is_protocol_key(key) || protects_log(key) || formation::protects_registry(key) {
            let message = format!("`{parameter}` cannot be followed: {failure}");
            self.defer(key, origin, message);
        } else if concerns_access(key) {
            let message = format!(
                "`{parameter}` controls access and cannot be followed: {failure}. Change or remove it"
            );
            if crate::backends::is_backend_key(key) {
                self.backend_problems.push((origin.to_owned(), message));
            } else if key.starts_with(&Key::single("ssl_options"))
                && !key.to_string().contains("crl_")
            {
                self.defer(key, origin, message);
            } else {
                self.problem(origin, message);
            }
        } else {
            let warning = format!("{origin}: `{parameter}` has no effect: {failure}");
            self.warnings.push(warning);
        }
    }

    pub(crate) fn ignore(&mut self, key: String, origin: &str, (why, consequence): Reason) {
        let origin = origin.to_owned();
        self.ignored.push(Ignored {
            key,
            origin,
            why,
            consequence,
        });
    }
}

/// Parses the shortest run of `words` that is a term. Returns it with the remaining words.
fn take_value<'a>(words: &'a [&'a str]) -> Option<(Term, &'a [&'a str])> {
    let mut counts = (1..words.len().min(VALUE_WORDS_MAX)).chain([words.len()]);
    counts.find_map(|count| {
        let (value, after) = words.split_at(count);
        Some((term::parse(&value.join(" ")).ok()??, after))
    })
}

/// Whether reports show the value of a key without effect, as they show a node's tags.
fn is_reported(spec: &KeySpec, value: &str) -> bool {
    let mut scratch = Draft::default();
    spec.kind.set(&mut scratch, "", value).is_ok() && scratch != Draft::default()
}

/// Whether the options of a socket bind it to an interface or a network namespace.
fn names_interface(options: &Term) -> bool {
    let mut options = elements(options).into_iter().flatten().filter_map(pair);
    options.any(|(name, _)| matches!(name, "ip" | "ifaddr" | "bind_to_device" | "netns"))
}

fn is_translated(application: &str) -> bool {
    application == "ssl" || APPLICATIONS.iter().any(|(known, _)| *known == application)
}

fn has_long_atom(term: &Term) -> bool {
    match term {
        Term::Atom(name) => name.len() > NAME_BYTES_MAX,
        Term::List(items) | Term::Tuple(items) => items.iter().any(has_long_atom),
        _ => false,
    }
}

/// Whether `key` may restrict who can connect or what they may do.
pub(crate) fn concerns_access(key: &Key) -> bool {
    let mut harmless = HARMLESS.iter().map(|prefix| Key::dotted(prefix));
    let words = key.words();
    // A TLS option of an HTTP listener is harmless if the same option of AMQP listeners is.
    let is_tls_tuning = matches!(words, [_, ssl, option] if ssl == "ssl"
        && find(&Key::single("ssl_options").child(option))
            .is_some_and(|(_, spec)| spec.effect == Effect::NoEffect));
    // These keys contain a name that the operator chose.
    let is_named = words
        .first()
        .is_some_and(|first| first.starts_with("default_") || first == "loopback_users");
    let is_tuning = |word: &String| TUNING.split(' ').any(|option| option == word);
    let is_listener_tuning = !is_named && words.iter().any(is_tuning);
    if is_tls_tuning || harmless.any(|prefix| key.starts_with(&prefix)) || is_listener_tuning {
        return false;
    }
    let mut parts = words.iter().flat_map(|word| word.split('_'));
    let mut restrictions = RESTRICTIONS.split(' ').map(Key::dotted);
    parts.any(|part| ACCESS_WORDS.split(' ').any(|word| word == part))
        || restrictions.any(|prefix| key.starts_with(&prefix))
}

#[cfg(test)]
mod tests;
