//! `rabbitmq-plugins` commands. The supported plugins are built in and enabled unless settings
//! disable them. These commands switch only the event exchange and the optional protocols.
//!
//! A plugin counts as implicitly enabled until `enable` or `set` names it. Ansible disables every
//! explicitly enabled plugin that a task does not name, and enables each one that is not listed.

use std::collections::BTreeSet;

use leveret_config::Protocol;
use leveret_ctl::plugin_listing::{self, Enabled};
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::Node;
use leveret_node::event_backlog::{self, EXPLICIT_PLUGINS_FILE as EXPLICIT_FILE};
use leveret_storage::disk::{HostDisk, small};
use serde_json::json;

use super::backends::is_in_use;
use super::{Handled, Result, arg, refused};
use crate::listeners::set::ListenerSet;
use crate::listeners::{optional, plugin_list};
use leveret_ctl::enabled_plugins;
use leveret_ctl::offline::{BUILT_IN_PLUGINS, check_plugins_exist};

fn file_error(error: std::io::Error) -> Failure {
    let text = format!("cannot use the file {EXPLICIT_FILE} in the data directory: {error}");
    Failure::new(exit::SOFTWARE, text)
}

/// The plugins that the data directory names.
fn stored(node: &Node) -> Result<BTreeSet<String>> {
    event_backlog::explicit_plugins(&node.config().node.data_dir).map_err(file_error)
}

/// The switched plugins in the list of `rabbitmq-server`.
fn listed() -> impl Iterator<Item = String> {
    let names = plugin_list::get().into_iter().flat_map(|list| list.names());
    names.filter(|name| is_switched(name))
}

/// The plugins that `enable` or `set` named, and the switched ones in `enabled_plugins`.
fn explicit(node: &Node) -> Result<BTreeSet<String>> {
    Ok(stored(node)?.into_iter().chain(listed()).collect())
}

/// Applies `enable`, `disable` or `set` to the explicitly enabled plugins. `events_on` is the
/// wanted state of the event exchange, if the command has one.
fn change_explicit(node: &Node, request: &Request, events_on: Option<bool>) -> Result {
    let _writer = crate::reload::SETTINGS_WRITER.lock();
    let before = stored(node)?;
    let were_on = enabled(node);
    let durable = match events_on {
        Some(true) => node.event_exchange().enable().map_err(refused)?,
        Some(false) => node.event_exchange().disable().map_err(refused)?,
        None => None,
    };
    let saved = plugin_list::get().map(|list| list.change(request));
    let mut names = Vec::from_iter(before.iter().cloned());
    enabled_plugins::apply(request, &mut names);
    let mut names = BTreeSet::from_iter(names);
    if saved == Some(Ok(())) {
        // Only `enabled_plugins` keeps these, so that an edit of that file can disable them.
        names.retain(|name| !is_switched(name) || !request.args.contains(name));
    }
    if names != before {
        let path = node.config().node.data_dir.join(EXPLICIT_FILE);
        let text: String = names.iter().map(|name| format!("{name}\n")).collect();
        small::replace(&HostDisk, &path, text.as_bytes()).map_err(file_error)?;
    }
    let followed = ListenerSet::of(node).map_or(Ok(()), |listeners| listeners.follow_plugins());
    followed.map_err(|error| Failure::new(exit::UNAVAILABLE, error))?;
    let mut are_on = enabled(node);
    if let Some(on) = events_on {
        are_on.retain(|name| *name != event_backlog::PLUGIN);
        are_on.extend(on.then_some(event_backlog::PLUGIN));
    }
    let mut lines = Vec::new();
    for (verb, with, without) in [
        ("enabled", &are_on, &were_on),
        ("disabled", &were_on, &are_on),
    ] {
        let changed = with
            .iter()
            .filter(|name| is_switched(name) && !without.contains(name));
        let changed: String = changed.flat_map(|name| ["\n  ", name]).collect();
        if !changed.is_empty() {
            lines.push(format!("The following plugins have been {verb}:{changed}"));
        }
    }
    let mut text = if lines.is_empty() {
        "Plugin configuration unchanged.".to_owned()
    } else {
        lines.join("\n")
    };
    if let Some(Err(why)) = saved {
        text.push_str(&format!(
            "\nenabled_plugins does not have this change: {why}. The next start enables the \
             plugins that are listed there, and opens other enabled ones on loopback only."
        ));
    }
    let has_events = plugin_list::get().map(|list| list.has_events);
    if events_on == Some(false) && has_events.unwrap_or(node.config().event_exchange.enabled) {
        text.push_str(
            "\nThe next start enables the event exchange again. To prevent that, unset \
             leveret.event_exchange.",
        );
    }
    for name in before.difference(&names).filter(|name| !is_switched(name)) {
        text.push_str(&format!(
            "\n{name} is built in, and stays implicitly enabled."
        ));
    }
    Ok(Handled {
        durable,
        ..Output::Message(text).into()
    })
}

fn is_switched(name: &str) -> bool {
    enabled_plugins::SWITCHED
        .iter()
        .any(|switched| enabled_plugins::implies(name, switched.0))
}

fn names_events(request: &Request) -> bool {
    request
        .args
        .iter()
        .any(|name| name == event_backlog::PLUGIN)
}

/// The enabled plugins.
pub fn enabled(node: &Node) -> Vec<&'static str> {
    let on = BUILT_IN_PLUGINS
        .iter()
        .filter(|name| plugin_is_enabled(node, name));
    on.copied().collect()
}

/// Whether a built-in plugin is enabled. An HTTP plugin is enabled if it has a listener.
fn plugin_is_enabled(node: &Node, name: &str) -> bool {
    let serves = |plain: &str| {
        let listeners = node.admin().addresses().http_listeners();
        listeners.iter().any(|(_, protocol)| {
            protocol == plain || protocol.strip_prefix("https") == plain.strip_prefix("http")
        })
    };
    if let Some(protocol) = Protocol::of_plugin(name) {
        return optional::addresses(node)
            .iter()
            .any(|listener| protocol == listener.0 || protocol == listener.0.carried());
    }
    match name {
        "rabbitmq_stream_management" => {
            serves("http") && plugin_is_enabled(node, "rabbitmq_stream")
        }
        _ if name.ends_with("_management") => serves("http"),
        event_backlog::PLUGIN => node.events().is_on(),
        "rabbitmq_prometheus" => serves("http/prometheus"),
        "rabbitmq_web_dispatch" => !node.admin().addresses().http_listeners().is_empty(),
        _ if name.starts_with("rabbitmq_auth_backend_") => {
            is_in_use(node, name) || explicit(node).is_ok_and(|names| names.contains(name))
        }
        _ => true,
    }
}

/// `list [PATTERN] [-e] [-E] [-m] [-v]`.
pub fn list(node: &Node, request: &Request) -> Result {
    let explicit = explicit(node)?;
    // Under `rabbitmq-server`, these listen only on loopback until the list has them. Puppet does
    // not enable a plugin that is shown as enabled.
    let is_unlisted = |name: &str| {
        matches!(name, "rabbitmq_management" | "rabbitmq_prometheus")
            && plugin_list::get().is_some_and(|list| !list.has(name))
    };
    let state = |name: &str| {
        let is_running = plugin_is_enabled(node, name);
        let enabled = if is_running && explicit.contains(name) {
            Enabled::Explicitly
        } else if is_running && !is_unlisted(name) {
            Enabled::Implicitly
        } else {
            Enabled::No
        };
        (enabled, is_running)
    };
    let version = node.base().rabbitmq_version();
    Ok(plugin_listing::list(request, Some(node.name()), version, &state)?.into())
}

/// `is_enabled NAME...`.
pub fn is_enabled(node: &Node, request: &Request) -> Result {
    let name = node.name();
    let is_off = |plugin: &&String| {
        !BUILT_IN_PLUGINS.contains(&plugin.as_str()) || !plugin_is_enabled(node, plugin)
    };
    let off: Vec<&str> = request
        .args
        .iter()
        .filter(is_off)
        .map(String::as_str)
        .collect();
    if off.is_empty() {
        let plugins = request.args.join(", ");
        let text = match request.args.len() {
            1 => format!("Plugin {plugins} is enabled on node {name}"),
            _ => format!("Plugins {plugins} are enabled on node {name}"),
        };
        return Ok(Output::Message(text).into());
    }
    let on = enabled(node);
    let (off, verb) = match off.as_slice() {
        [one] => (format!("Plugin {one}"), "is"),
        many => (format!("Plugins {}", many.join(", ")), "are"),
    };
    let text = format!(
        "{off} {verb} not enabled on node {name}. Enabled plugins and dependencies: {}",
        on.join(", ")
    );
    let value = json!({"result": "error", "message": text});
    Err(Failure::new(exit::UNAVAILABLE, text).with_value(value))
}

/// `enable NAME...`: starts the event exchange or a protocol. Any other must be enabled already.
pub fn enable(node: &Node, request: &Request) -> Result {
    arg(request, 0)?;
    check_enabled(node, request)?;
    change_explicit(node, request, names_events(request).then_some(true))
        .and_then(|done| check_listening(node, request).map(|()| done))
}

/// Checks that the protocols which a request has enabled have a listener.
fn check_listening(node: &Node, request: &Request) -> Result<()> {
    let mut protocols = request
        .args
        .iter()
        .filter(|name| Protocol::of_plugin(name).is_some());
    match protocols.find(|name| !plugin_is_enabled(node, name)) {
        Some(name) if node.serving_state().is_listening() => {
            let text = format!("{name} is enabled, but has no listener. See the node's log");
            Err(Failure::new(exit::UNAVAILABLE, text))
        }
        _ => Ok(()),
    }
}

/// Checks that the plugins that a request names are built in and running.
fn check_enabled(node: &Node, request: &Request) -> Result<()> {
    check_plugins_exist(request)?;
    let off: Vec<&str> = request
        .args
        .iter()
        .map(String::as_str)
        .filter(|name| !is_switched(name))
        .filter(|name| !plugin_is_enabled(node, name) && !name.contains("_auth_backend_"))
        .collect();
    if off.is_empty() {
        return Ok(());
    }
    Err(Failure::new(
        exit::UNAVAILABLE,
        format!(
            "built in, but nothing listens for it: {}. The settings management.tcp.port and prometheus.tcp.port, and a restart, turn it on",
            off.join(", ")
        ),
    ))
}

/// `disable NAME...`: reverts an `enable`, and succeeds for plugins that are disabled or unknown.
/// It never reports success while a port or a way to log in stays open.
pub fn disable(node: &Node, request: &Request) -> Result {
    arg(request, 0)?;
    let explicit = explicit(node)?;
    // As in RabbitMQ, a protocol takes its WebSocket plugin with it.
    let is_named = |protocol: Protocol| {
        request
            .args
            .iter()
            .any(|name| name == protocol.plugin() || name == protocol.carried().plugin())
    };
    let configured = optional::configured(&node.config(), plugin_list::get().as_deref());
    let is_configured = |protocol| node.config().listener_with(protocol, &configured).is_some();
    if let Some(kept) = Protocol::OPTIONAL
        .into_iter()
        .find(|protocol| is_named(*protocol) && is_configured(*protocol))
    {
        let text = format!(
            "nothing was done: the configuration turns {} on. Remove it there, and \
             run `leveret ctl reload_config`",
            kept.plugin()
        );
        return Err(Failure::new(exit::UNAVAILABLE, text));
    }
    let is_refused = |name: &&String| {
        let admits_clients = matches!(
            name.as_str(),
            "rabbitmq_amqp1_0"
                | "rabbitmq_auth_mechanism_ssl"
                | "rabbitmq_management"
                | "rabbitmq_prometheus"
                | "rabbitmq_web_dispatch"
        ) || is_in_use(node, name);
        !is_switched(name)
            && enabled(node).contains(&name.as_str())
            && (admits_clients || !explicit.contains(*name))
    };
    match request.args.iter().find(is_refused) {
        None => change_explicit(node, request, names_events(request).then_some(false)),
        Some(on) => Err(Failure::new(
            exit::UNAVAILABLE,
            format!(
                "nothing was done: {on} is built in. The settings management.tcp = none and prometheus.tcp = none, and a restart, turn off what is served over HTTP"
            ),
        )),
    }
}

/// `set NAME...`: like `enable`. Unlike in RabbitMQ, the other plugins stay enabled, except for the
/// event exchange and the protocols that the configuration does not turn on.
pub fn set(node: &Node, request: &Request) -> Result {
    if !request.args.is_empty() {
        check_enabled(node, request)?;
        change_explicit(node, request, Some(names_events(request)))
            .and_then(|done| check_listening(node, request).map(|()| done))
    } else {
        Err(Failure::new(
            exit::UNAVAILABLE,
            "nothing was done: plugins are built in, and settings turn them off",
        ))
    }
}

/// `directories`. The file is the one in which `enable` records a plugin.
pub fn directories(node: &Node) -> Result {
    let listed = plugin_list::get().and_then(|list| list.file.clone());
    let file = listed.unwrap_or_else(|| node.config().node.data_dir.join(EXPLICIT_FILE));
    let file = file.display().to_string();
    let text = format!(
        "Plugin archives directory: (none: plugins are built in)\n\
         Plugin expansion directory: (none)\nEnabled plugins file: {file}\n"
    );
    let value = json!({
        "result": "ok", "plugins_dir": null, "plugins_expand_dir": null,
        "enabled_plugins_file": file,
    });
    Ok(Output::Report { text, value }.into())
}
