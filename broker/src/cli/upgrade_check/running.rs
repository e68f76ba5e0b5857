//! Asks the node that still runs the earlier release, over its control socket.

use leveret_cluster::version::{OLDEST_SERVED, Version};
use leveret_config::Config;
use leveret_ctl::Tool;
use leveret_ctl::client::Console;
use leveret_ctl::remote::Remote;
use leveret_node::event_backlog::{PLUGIN, explicit_plugins};
use leveret_topology::{
    Command, DeclareExchange, EVENT_EXCHANGE, HashingAlgorithm, INTERNAL_USER, ImportOptions,
    ImportPlan, LOG_EXCHANGE, Topology,
};
use serde_json::Value;

const TIMEOUT_S: &str = "60";

/// The node that has this configuration.
pub(super) struct Running<'a>(pub &'a Config);

impl Running<'_> {
    fn data_dir(&self) -> String {
        self.0.node.data_dir.to_string_lossy().into_owned()
    }

    /// The output of a command of `leveret ctl`, or the first sentence of its error.
    fn output(&self, words: &[&str]) -> Result<String, String> {
        let data_dir = self.data_dir();
        let switches = ["--data-dir", &data_dir, "--timeout", TIMEOUT_S, "-q"];
        let words = switches.iter().chain(words).map(|word| (*word).to_owned());
        let mut output = Vec::new();
        let mut errors = Vec::new();
        let mut console = Console {
            out: &mut output,
            err: &mut errors,
            input: &mut std::io::empty(),
        };
        if leveret_ctl::client::run(Tool::Leveret, words.collect(), &mut console) == 0 {
            return Ok(String::from_utf8_lossy(&output).into_owned());
        }
        let errors = String::from_utf8_lossy(&errors);
        let errors = errors.trim_start_matches("Error:").trim_start();
        let line = errors.lines().next().unwrap_or_default();
        Err(line.split(". ").take(1).collect())
    }

    /// The JSON of a command of `leveret ctl`.
    pub fn ask(&self, words: &[&str]) -> Result<Value, String> {
        let output = self.output(&[&["--formatter", "json"], words].concat())?;
        serde_json::from_str(&output).map_err(|error| format!("the reply is not JSON: {error}"))
    }

    /// The rows of a listing.
    pub fn list(&self, words: &[&str]) -> Result<Vec<Value>, String> {
        match self.ask(words)? {
            Value::Array(rows) => Ok(rows),
            _ => Err("the reply is not a list".to_owned()),
        }
    }

    /// A copy of the node's definitions, without those that cannot be applied.
    pub fn topology(&self, version: Version) -> Result<Topology, String> {
        let commands = if version < OLDEST_SERVED {
            self.exported()?
        } else {
            // Unlike an export, a backup says who has declared each queue and exchange.
            let remote = Remote::new([("data-dir".to_owned(), self.data_dir())].into());
            let commands = remote.and_then(leveret_backup::read_definitions);
            let mut commands = commands.map_err(|failure| failure.text)?;
            commands.insert(0, Command::SetStandaloneVersion(version));
            commands
        };
        let (bindings, objects): (Vec<_>, Vec<_>) =
            (commands.into_iter()).partition(|command| matches!(command, Command::Bind(_)));
        let commands = objects.into_iter().chain(own_exchanges(self.0));
        let mut topology = Topology::new();
        for (command, index) in commands.chain(bindings).zip(1..) {
            // The rest is still worth examining.
            let _ = command.apply(&mut topology, index);
        }
        Ok(topology)
    }

    fn exported(&self) -> Result<Vec<Command>, String> {
        let text = self.output(&["export_definitions", "-"])?;
        let options = ImportOptions {
            vhost: None,
            user: None,
            salt: &mut Default::default,
        };
        let plan = ImportPlan::new(&text, options, HashingAlgorithm::default());
        let steps = plan.map_err(|error| error.to_string())?.steps;
        Ok(steps.into_iter().map(|step| step.command).collect())
    }
}

/// Declares the event exchange and the log exchange if they are on. Definitions lack them.
fn own_exchanges(config: &Config) -> impl Iterator<Item = Command> {
    let default_vhost = config.access.default_vhost.as_str();
    let has_events = config.event_exchange.enabled
        || explicit_plugins(&config.node.data_dir).is_ok_and(|names| names.contains(PLUGIN));
    let event_vhost = config.event_exchange.vhost.as_str();
    let events = has_events.then_some((event_vhost, EVENT_EXCHANGE));
    let log = config
        .log
        .exchange
        .is_on
        .then_some((default_vhost, LOG_EXCHANGE));
    events.into_iter().chain(log).map(|(vhost, name)| {
        Command::from(DeclareExchange {
            user: Some(INTERNAL_USER.into()),
            ..DeclareExchange::new(vhost, name, "topic")
        })
    })
}
