//! The output of `rabbitmq-plugins list`, for a running node and for the file `enabled_plugins`.

use leveret_topology::Pattern;
use serde_json::{Value, json};

use crate::enabled_plugins;
use crate::environment::Environment;
use crate::offline::BUILT_IN_PLUGINS;
use crate::protocol::{Answer, Failure, Output, Reply, Request, VERSION, exit};

/// Whether a plugin is enabled, and why.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Enabled {
    /// A command or the file names it.
    Explicitly,
    /// It is on by default, or another plugin needs it.
    Implicitly,
    /// It is not enabled.
    No,
}

/// `list [PATTERN] [-e] [-E] [-m] [-v]`. `node` is the name of the running node, if there is one.
/// `state` says whether a plugin is enabled, and whether it runs.
///
/// # Errors
/// The pattern is not a regular expression.
pub fn list(
    request: &Request,
    node: Option<&str>,
    version: &str,
    state: &dyn Fn(&str) -> (Enabled, bool),
) -> Result<Output, Failure> {
    let pattern = request.arg(0).unwrap_or(".*");
    let pattern = Pattern::new(pattern).map_err(|_| {
        let text = format!("pattern '{pattern}' is no regular expression");
        Failure::new(exit::DATA_ERROR, text)
    })?;
    let is_wanted = |enabled| match enabled {
        Enabled::Explicitly => true,
        Enabled::Implicitly => request.flag("implicitly-enabled") || !request.flag("enabled"),
        Enabled::No => !request.flag("implicitly-enabled") && !request.flag("enabled"),
    };
    let shown: Vec<(&str, (Enabled, bool))> = BUILT_IN_PLUGINS
        .iter()
        .filter(|name| pattern.is_match(name))
        .map(|name| (*name, state(name)))
        .filter(|(_, (enabled, _))| is_wanted(*enabled))
        .collect();
    let width = shown.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    let minimal = request.flag("minimal");
    let mut text = String::new();
    if !minimal && !request.flag("silent") && !request.flag("quiet") {
        let status = match node {
            Some(node) => format!("* = running on {node}"),
            None => "[failed to contact the node - status not shown]".to_owned(),
        };
        text.push_str(&format!(
            " Configured: E = explicitly enabled; e = implicitly enabled\n | Status: {status}\n |/\n"
        ));
    }
    let mut plugins: Vec<Value> = Vec::new();
    for (name, (enabled, is_running)) in shown {
        let (letter, word) = match enabled {
            Enabled::Explicitly => ('E', "enabled"),
            Enabled::Implicitly => ('e', "implicit"),
            Enabled::No => (' ', "not_enabled"),
        };
        if minimal {
            text.push_str(&format!("{name}\n"));
        } else {
            let star = if is_running { '*' } else { ' ' };
            text.push_str(&format!("[{letter}{star}] {name:width$} {version}\n"));
        }
        plugins.push(json!({
            "name": name,
            "enabled": word,
            "running": is_running,
            "version": version,
            "running_version": is_running.then_some(version),
        }));
    }
    let value = json!({
        "format": if minimal { "minimal" } else { "normal" },
        "status": if node.is_some() { "running" } else { "node_down" },
        "plugins": plugins,
    });
    Ok(Output::Report { text, value })
}

/// Lists the plugins that the next start of `rabbitmq-server` enables. Ansible and Puppet ask for
/// them before the first start.
pub(crate) fn list_offline(request: &Request) -> Result<Reply, Failure> {
    let environment = Environment::read().map_err(|text| Failure::new(exit::DATA_ERROR, text))?;
    let names = enabled_plugins::read(&environment).map_err(|error| {
        let path = enabled_plugins::path(&environment);
        Failure::new(exit::SOFTWARE, format!("{}: {error}", path.display()))
    })?;
    let state = |plugin: &str| {
        let needs_plugin = |name: &String| enabled_plugins::implies(name, plugin);
        let enabled = if names.iter().any(|name| name == plugin) {
            Enabled::Explicitly
        } else if names.iter().any(needs_plugin) {
            Enabled::Implicitly
        } else {
            Enabled::No
        };
        (enabled, false)
    };
    let version = crate::client::configured_mode().version;
    Ok(Reply {
        v: VERSION,
        node: environment.node_name(),
        result: Answer::Ok(list(request, None, version, &state)?),
    })
}
