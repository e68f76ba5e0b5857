//! RabbitMQ's file `enabled_plugins`, which `rabbitmq-server` reads at its start, and the variable
//! that replaces it.

use std::io;
use std::path::{Path, PathBuf};

use leveret_bytes::decode_text;

use crate::args::Invocation;
use crate::environment::Environment;
use crate::offline::BUILT_IN_PLUGINS;
use crate::protocol::{Failure, Request, exit};
use crate::transport::has_explicit_target;

/// The built-in plugins that are off until they are enabled, each with the key that enables it.
pub const SWITCHED: [(&str, &str); 7] = [
    ("rabbitmq_event_exchange", "leveret.event_exchange"),
    ("rabbitmq_mqtt", "leveret.plugins.mqtt"),
    ("rabbitmq_stomp", "leveret.plugins.stomp"),
    ("rabbitmq_web_mqtt", "leveret.plugins.web_mqtt"),
    ("rabbitmq_web_stomp", "leveret.plugins.web_stomp"),
    (WEB_AMQP, "leveret.plugins.web_amqp"),
    ("rabbitmq_stream", "leveret.plugins.stream"),
];

/// RabbitMQ's open-source releases lack this plugin, so `ALL` does not include it.
const WEB_AMQP: &str = "rabbitmq_web_amqp";

/// The variable whose comma-separated names, or `ALL`, replace those of the file.
pub const VARIABLE: &str = "RABBITMQ_ENABLED_PLUGINS";

/// The plugins that need another one with a listener, as (plugin, dependency).
const DEPENDENCIES: [(&str, &str); 12] = [
    ("rabbitmq_federation_management", "rabbitmq_management"),
    ("rabbitmq_federation_prometheus", "rabbitmq_prometheus"),
    ("rabbitmq_shovel_management", "rabbitmq_management"),
    ("rabbitmq_shovel_prometheus", "rabbitmq_prometheus"),
    ("rabbitmq_stream_management", "rabbitmq_management"),
    ("rabbitmq_stream_management", "rabbitmq_stream"),
    ("rabbitmq_top", "rabbitmq_management"),
    ("rabbitmq_tracing", "rabbitmq_management"),
    ("rabbitmq_web_mqtt", "rabbitmq_mqtt"),
    ("rabbitmq_web_mqtt_examples", "rabbitmq_web_mqtt"),
    ("rabbitmq_web_stomp", "rabbitmq_stomp"),
    ("rabbitmq_web_stomp_examples", "rabbitmq_web_stomp"),
];

/// Whether RabbitMQ runs `plugin` when `name` is enabled.
pub fn implies(name: &str, plugin: &str) -> bool {
    let needs = |(of, dependency): &(&str, &str)| *of == name && implies(dependency, plugin);
    name == plugin || DEPENDENCIES.iter().any(needs)
}

/// Changes a list of plugins as the command `enable`, `disable` or `set` in `request` does. As in
/// RabbitMQ, a disabled plugin takes those that need it along.
pub fn apply(request: &Request, names: &mut Vec<String>) {
    match request.verb.as_str() {
        "disable" => {
            return names.retain(|name| !request.args.iter().any(|off| implies(name, off)));
        }
        "set" => names.retain(|name| request.args.contains(name)),
        _ => {}
    }
    for name in &request.args {
        if !names.contains(name) {
            names.push(name.clone());
        }
    }
}

/// The path of the file.
pub fn path(environment: &Environment) -> PathBuf {
    let given = environment.get("ENABLED_PLUGINS_FILE").map(PathBuf::from);
    given.unwrap_or_else(|| environment.folder("etc/rabbitmq/enabled_plugins"))
}

/// The names in [`VARIABLE`], or else in the file. A missing file has none.
///
/// # Errors
/// The file cannot be read, or is not text.
pub fn read(environment: &Environment) -> io::Result<Vec<String>> {
    match environment.variable(VARIABLE) {
        Some("ALL") => Ok(BUILT_IN_PLUGINS
            .iter()
            .filter(|name| **name != WEB_AMQP)
            .map(|name| (*name).to_owned())
            .collect()),
        Some(list) => Ok(names_in(list)),
        None => read_file(&path(environment)),
    }
}

fn read_file(path: &Path) -> io::Result<Vec<String>> {
    let bytes = match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        bytes => bytes?,
    };
    let text = decode_text(&bytes).map_err(io::Error::other)?;
    Ok(names_in(&text))
}

fn names_in(text: &str) -> Vec<String> {
    let lines = text.split(['\r', '\n']);
    let code = lines.filter_map(|line| line.split('%').next());
    let words = code.flat_map(|line| line.split(|c: char| !c.is_ascii_alphanumeric() && c != '_'));
    words
        .filter(|word| !word.is_empty())
        .map(str::to_owned)
        .collect()
}

/// Applies a command to the file. It is written in place, because it may be a mount of its own.
///
/// # Errors
/// The file cannot be read or written.
pub fn change_file(path: &Path, request: &Request) -> io::Result<()> {
    let before = read_file(path)?;
    let mut names = before.clone();
    apply(request, &mut names);
    if names == before {
        Ok(())
    } else {
        std::fs::write(path, format!("[{}].\n", names.join(",")))
    }
}

/// `enable`, `disable` and `set` without a running node. Returns the message for the operator.
pub(crate) fn change_offline(
    request: &Request,
    invocation: &Invocation,
) -> Result<String, Failure> {
    let changed = if has_explicit_target(invocation) {
        Err("the node does not answer".to_owned())
    } else {
        Environment::read().and_then(|environment| {
            let path = path(&environment);
            change_file(&path, request).map_err(|error| format!("{}: {error}", path.display()))?;
            Ok(path)
        })
    };
    let named = SWITCHED
        .into_iter()
        .filter(|(plugin, _)| request.args.iter().any(|name| name == plugin));
    let (plugins, keys): (Vec<_>, Vec<_>) = named.unzip();
    let (list, keys) = (plugins.join(", "), keys.join(" = true, "));
    let disables = request.verb == "disable";
    match changed {
        Ok(path) if disables || plugins.is_empty() => Ok(format!(
            "{} is up to date, for the next start of rabbitmq-server.\n",
            path.display()
        )),
        Ok(path) => Ok(format!(
            "{} now lists {list}, for the next start of rabbitmq-server. For `leveret server`, \
             set {keys} = true.\n",
            path.display()
        )),
        Err(why) if disables => {
            let text = format!("nothing was disabled: {why}");
            Err(Failure::new(exit::UNAVAILABLE, text))
        }
        // The other plugins are built in, and work without the file.
        Err(_) if plugins.is_empty() => Ok("Plugin configuration unchanged.\n".to_owned()),
        Err(why) => {
            let text =
                format!("cannot enable {list}: {why}. Start the node first, or set {keys} = true");
            Err(Failure::new(exit::UNAVAILABLE, text))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comment_ends_at_any_line_end() {
        for end in ["\n", "\r\n", "\r"] {
            let text = format!("% rabbitmq_stomp{end}[rabbitmq_mqtt].{end}");
            assert_eq!(names_in(&text), ["rabbitmq_mqtt"], "{end:?}");
        }
    }
}
