//! The part of `config check` that names the users, policies and links which an upgrade affects.
//!
//! It asks the node that still runs the earlier release for its definitions, and examines a copy.

use leveret_bytes::ClusterFeature;
use leveret_config::Config;
use leveret_ctl::Tool;
use leveret_ctl::client::Console;
use leveret_node::event_backlog::{PLUGIN, explicit_plugins};
use leveret_node::link_tls;
use leveret_storage::disk::HostDisk;
use leveret_topology::{
    Command, DeclareExchange, EVENT_EXCHANGE, HashingAlgorithm, INTERNAL_USER, ImportOptions,
    ImportPlan, LOG_EXCHANGE, Topology,
};

const TIMEOUT_S: &str = "30";

/// One line for each change. There are none unless a node runs on data below version 10.
pub(super) fn warnings(config: &Config) -> Vec<String> {
    let version = leveret_cluster::version::read(&HostDisk, &config.node.data_dir).ok();
    let version = version.filter(|version| !ClusterFeature::RabbitMqPolicyPatterns.is_in(*version));
    let Some(version) = version else {
        return Vec::new();
    };
    let Some(topology) = running_topology(config) else {
        return Vec::new();
    };
    let changes = topology
        .vhosts()
        .flat_map(|vhost| topology.access_changes(vhost));
    let changes = changes.map(|change| {
        format!(
            "the {} '{}' in vhost '{}': {}",
            change.kind, change.name, change.vhost, change.effect
        )
    });
    let links = link_tls::newly_verified(&topology, version).into_iter().map(|link| {
        format!(
            "the {} '{}' in vhost '{}' will verify its server, and fail if it cannot. Give it a \
             cacertfile for a private CA, or verify=verify_none without set_by=upgrade",
            link.component, link.name, link.vhost
        )
    });
    changes.chain(links).collect()
}

/// A copy of the running node's definitions, without those that cannot be imported.
fn running_topology(config: &Config) -> Option<Topology> {
    let data_dir = &config.node.data_dir;
    let words = [
        "--data-dir",
        data_dir.to_str()?,
        "--timeout",
        TIMEOUT_S,
        "-q",
        "export_definitions",
        "-",
    ];
    let mut exported = Vec::new();
    let mut console = Console {
        out: &mut exported,
        err: &mut std::io::sink(),
        input: &mut std::io::empty(),
    };
    if leveret_ctl::client::run(Tool::Leveret, words.map(String::from).into(), &mut console) != 0 {
        return None;
    }
    let options = ImportOptions {
        vhost: None,
        user: None,
        salt: &mut Default::default,
    };
    let text = String::from_utf8(exported).ok()?;
    let plan = ImportPlan::new(&text, options, HashingAlgorithm::default()).ok()?;
    let (bindings, objects): (Vec<_>, Vec<_>) = (plan.steps.into_iter())
        .map(|step| step.command)
        .partition(|command| matches!(command, Command::Bind(_)));
    let mut topology = Topology::new();
    let commands = objects
        .into_iter()
        .chain(own_exchanges(config))
        .chain(bindings);
    for (command, index) in commands.zip(1..) {
        // The rest is still worth examining.
        let _ = command.apply(&mut topology, index);
    }
    Some(topology)
}

/// Declares the event exchange and the log exchange if they are on. An export lacks them.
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
