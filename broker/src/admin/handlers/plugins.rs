//! `rabbitmq-plugins` commands. The supported plugins are built in and enabled unless settings
//! disable them. No others can be added.

use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::Node;
use leveret_topology::{Pattern, RABBITMQ_VERSION};
use serde_json::{Value, json};

use super::{Result, arg};
use leveret_ctl::offline::{BUILT_IN_PLUGINS, check_plugins_exist};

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
        let listeners = node.http_listeners();
        listeners.iter().any(|(_, protocol)| {
            protocol == plain || protocol.strip_prefix("https") == plain.strip_prefix("http")
        })
    };
    match name {
        "rabbitmq_management" | "rabbitmq_shovel_management" => serves("http"),
        "rabbitmq_prometheus" => serves("http/prometheus"),
        "rabbitmq_web_dispatch" => !node.http_listeners().is_empty(),
        _ => true,
    }
}

/// `list [PATTERN] [-e] [-E] [-m] [-v]`.
pub fn list(node: &Node, request: &Request) -> Result {
    let pattern = request.arg(0).unwrap_or(".*");
    let pattern = Pattern::new(pattern).map_err(|_| {
        let text = format!("pattern '{pattern}' is no regular expression");
        Failure::new(exit::DATA_ERROR, text)
    })?;
    let only_on = request.flag("enabled") || request.flag("implicitly-enabled");
    let version = RABBITMQ_VERSION;
    let shown: Vec<(&str, bool)> = BUILT_IN_PLUGINS
        .iter()
        .filter(|name| pattern.is_match(name))
        .map(|name| (*name, plugin_is_enabled(node, name)))
        .filter(|(_, on)| *on || !only_on)
        .collect();
    let width = shown.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    let minimal = request.flag("minimal");
    let mut text = String::new();
    if !minimal && !request.flag("silent") && !request.flag("quiet") {
        text.push_str(&format!(
            " Configured: E = explicitly enabled; e = implicitly enabled\n | Status: * = running on {}\n |/\n",
            node.name()
        ));
    }
    for (name, on) in &shown {
        let line = match (minimal, on) {
            (true, _) => format!("{name}\n"),
            (false, true) => format!("[E*] {name:width$} {version}\n"),
            (false, false) => format!("[  ] {name:width$} {version}\n"),
        };
        text.push_str(&line);
    }
    let one = |(name, on): &(&str, bool)| {
        json!({
            "name": name,
            "enabled": if *on { "enabled" } else { "not_enabled" },
            "running": on,
            "version": version,
            "running_version": on.then_some(version),
        })
    };
    let format = if minimal { "minimal" } else { "normal" };
    let plugins: Vec<Value> = shown.iter().map(one).collect();
    let value = json!({"format": format, "status": "running", "plugins": plugins});
    Ok(Output::Report { text, value }.into())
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

/// `enable NAME...`: succeeds only if the plugins are built in and already enabled.
pub fn enable(node: &Node, request: &Request) -> Result {
    arg(request, 0)?;
    check_plugins_exist(request)?;
    let off: Vec<&str> = request
        .args
        .iter()
        .map(String::as_str)
        .filter(|name| !plugin_is_enabled(node, name))
        .collect();
    if off.is_empty() {
        let text = "Plugin configuration unchanged.";
        return Ok(Output::Message(text.to_owned()).into());
    }
    Err(Failure::new(
        exit::UNAVAILABLE,
        format!(
            "built in, but nothing listens for it: {}. The settings management.tcp.port and prometheus.tcp.port, and a restart, turn it on",
            off.join(", ")
        ),
    ))
}

/// `disable NAME...`: succeeds only if the plugins are already disabled or unknown.
pub fn disable(node: &Node, request: &Request) -> Result {
    arg(request, 0)?;
    let is_there =
        |name: &&String| BUILT_IN_PLUGINS.contains(&name.as_str()) && plugin_is_enabled(node, name);
    match request.args.iter().find(is_there) {
        None => Ok(Output::Message("Plugin configuration unchanged.".to_owned()).into()),
        Some(on) => Err(Failure::new(
            exit::UNAVAILABLE,
            format!(
                "nothing was done: {on} is built in. The settings management.tcp = none and prometheus.tcp = none, and a restart, turn off what is served over HTTP"
            ),
        )),
    }
}

/// `set NAME...`: like `enable`. Unlike in RabbitMQ, the other plugins stay enabled.
pub fn set(node: &Node, request: &Request) -> Result {
    match request.args.is_empty() {
        false => enable(node, request),
        true => Err(Failure::new(
            exit::UNAVAILABLE,
            "nothing was done: plugins are built in, and settings turn them off",
        )),
    }
}

/// `directories`.
pub fn directories() -> Result {
    let text = "Plugin archives directory: (none: what there is is built in)\nPlugin expansion directory: (none)\nEnabled plugins file: (none)\n";
    let value = json!({"result": "ok", "plugins_dir": Value::Null, "plugins_expand_dir": Value::Null, "enabled_plugins_file": Value::Null});
    let text = text.to_owned();
    Ok(Output::Report { text, value }.into())
}
