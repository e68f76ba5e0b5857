//! RabbitMQ's file `enabled_plugins`, which `rabbitmq-server` reads at its start.

use std::io;
use std::path::PathBuf;

use crate::args::Invocation;
use crate::environment::Environment;
use crate::protocol::{Failure, Request, exit};
use crate::transport::has_explicit_target;

/// The only built-in plugin that is off until it is enabled.
const EVENT_PLUGIN: &str = "rabbitmq_event_exchange";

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
    if !request.args.iter().any(|name| name == EVENT_PLUGIN) {
        return Ok("Plugin configuration unchanged.\n".to_owned());
    }
    let failed = |why: String| {
        let text = format!(
            "cannot enable {EVENT_PLUGIN}: {why}. Start the node first, or set \
             leveret.event_exchange = true"
        );
        Failure::new(exit::UNAVAILABLE, text)
    };
    if has_explicit_target(invocation) {
        return Err(failed("the node does not answer".to_owned()));
    }
    let environment = Environment::read().map_err(failed)?;
    let path = path(&environment);
    let written = read(&environment).and_then(|mut names| {
        names.retain(|name| name != EVENT_PLUGIN);
        names.push(EVENT_PLUGIN.to_owned());
        std::fs::write(&path, format!("[{}].\n", names.join(",")))
    });
    written.map_err(|error| failed(format!("{}: {error}", path.display())))?;
    Ok(format!(
        "{} now lists {EVENT_PLUGIN}, for the next start of rabbitmq-server. For `leveret server`, \
         set leveret.event_exchange = true.\n",
        path.display()
    ))
}
