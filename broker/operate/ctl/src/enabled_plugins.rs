//! RabbitMQ's file `enabled_plugins`, which `rabbitmq-server` reads at its start.

use std::io;
use std::path::PathBuf;

use crate::args::Invocation;
use crate::environment::Environment;
use crate::protocol::{Failure, Request, exit};
use crate::transport::has_explicit_target;

/// The built-in plugins that are off until they are enabled, each with the key that enables it.
pub const SWITCHED: [(&str, &str); 5] = [
    ("rabbitmq_event_exchange", "leveret.event_exchange"),
    ("rabbitmq_mqtt", "leveret.plugins.mqtt"),
    ("rabbitmq_stomp", "leveret.plugins.stomp"),
    ("rabbitmq_web_mqtt", "leveret.plugins.web_mqtt"),
    ("rabbitmq_web_stomp", "leveret.plugins.web_stomp"),
];

fn path(environment: &Environment) -> PathBuf {
    let given = environment.get("ENABLED_PLUGINS_FILE").map(PathBuf::from);
    given.unwrap_or_else(|| environment.folder("etc/rabbitmq/enabled_plugins"))
}

/// The names in the file. A missing file has none.
///
/// # Errors
/// The file cannot be read.
pub fn read(environment: &Environment) -> io::Result<Vec<String>> {
    let bytes = match std::fs::read(path(environment)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        bytes => bytes?,
    };
    // The names are ASCII, so dropping zero bytes also decodes UTF-16.
    let text = String::from_utf8_lossy(&bytes).replace('\0', "");
    let code = text.lines().filter_map(|line| line.split('%').next());
    let words = code.flat_map(|it| it.split(|c: char| !c.is_ascii_alphanumeric() && c != '_'));
    Ok(words
        .filter(|it| !it.is_empty())
        .map(str::to_owned)
        .collect())
}

/// `enable` and `set` without a running node. Returns the message for the operator.
pub(crate) fn enable_offline(
    request: &Request,
    invocation: &Invocation,
) -> Result<String, Failure> {
    let named = SWITCHED
        .into_iter()
        .filter(|it| request.args.iter().any(|name| name == it.0));
    let (plugins, keys): (Vec<_>, Vec<_>) = named.unzip();
    let (list, keys) = (plugins.join(", "), keys.join(" = true, "));
    if plugins.is_empty() {
        return Ok("Plugin configuration unchanged.\n".to_owned());
    }
    let failed = |why: String| {
        let text =
            format!("cannot enable {list}: {why}. Start the node first, or set {keys} = true");
        Failure::new(exit::UNAVAILABLE, text)
    };
    if has_explicit_target(invocation) {
        return Err(failed("the node does not answer".to_owned()));
    }
    let environment = Environment::read().map_err(failed)?;
    let path = path(&environment);
    let written = read(&environment).and_then(|mut names| {
        names.retain(|name| !plugins.contains(&name.as_str()));
        names.extend(plugins.iter().map(|name| (*name).to_owned()));
        std::fs::write(&path, format!("[{}].\n", names.join(",")))
    });
    written.map_err(|error| failed(format!("{}: {error}", path.display())))?;
    Ok(format!(
        "{} now lists {list}, for the next start of rabbitmq-server. For `leveret server`, \
         set {keys} = true.\n",
        path.display()
    ))
}
