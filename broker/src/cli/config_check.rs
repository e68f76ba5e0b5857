//! `leveret config check`: reads the configuration as a starting node does, and prints it.
//!
//! The command binds no port and writes no file, so it can run beside a node.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use leveret_client::link::check_import;
use leveret_config::{Config, Consequence, Ignored, ListenHost, ListenerSettings, Protocol};
use leveret_ctl::enabled_plugins::implies;
use leveret_ctl::options::option;
use leveret_net::tls::TlsState;
use leveret_node::data_dir::join_file;
use leveret_node::event_backlog::explicit_plugins;
use leveret_node::{DefinitionsTrial, inter_node_address};
use leveret_tls::chain_gap;
use leveret_topology::Compatibility;

use crate::server::discovery;

/// Prefixes of ignored settings that are only labels. Reports show them.
const LABELS: &str = "cluster_tags. node_tags.";

/// Prefixes of settings that RabbitMQ 3 does not have.
const RABBITMQ_4_KEYS: &str = "anonymous_login_ cluster_exchange_limit cluster_tags. \
    link_max_per_session node_tags. session_max_per_connection";

/// Prefixes of settings that RabbitMQ 4.2 does not have.
const RABBITMQ_43_KEYS: &str = "consumer_disconnected_timeout";

const RABBITMQ_4_ADVICE: &str = "set `leveret.compatibility = rabbitmq-4` before queues are \
    declared or imported, or `rabbitmq-4.3` for 4.3 and later. \
    Otherwise quorum queues lack RabbitMQ 4's priorities and delivery limit";

/// The definition of `leveret config`.
pub(crate) fn command() -> Command {
    let check = Command::new("check")
        .about("Prints the settings in effect, their origins and the ignored ones; fails if a node would refuse them")
        .after_help("Examples:\n  leveret config check --config /etc/leveret/rabbitmq.conf\n  leveret config check --rabbitmq-server")
        .arg(option("config", "FILE", "As for `leveret server`").value_parser(value_parser!(PathBuf)))
        .arg(option("data-dir", "DIR", "As for `leveret server`"))
        .arg(option("node-name", "NAME@HOST", "As for `leveret server`"))
        .arg(option("set", "KEY=VALUE", "As for `leveret server`").action(ArgAction::Append))
        .arg(
            Arg::new("rabbitmq-server")
                .long("rabbitmq-server")
                .action(ArgAction::SetTrue)
                .conflicts_with_all(["config", "data-dir", "node-name", "set"])
                .help("Reads the files and variables that `rabbitmq-server` reads"),
        );
    Command::new("config")
        .about("Checks a node's configuration without starting it")
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommand(check)
}

/// Runs `leveret config`.
///
/// # Errors
/// Returns the reason why a node would not start.
pub(crate) fn main(matches: &ArgMatches) -> Result<ExitCode, String> {
    let matches = matches
        .subcommand_matches("check")
        .ok_or("expected `config check`")?;
    let ((mut config, creates_cookie), overrides) = if matches.get_flag("rabbitmq-server") {
        (
            crate::rabbitmq_server::inspect()?,
            "variable or default of rabbitmq-server",
        )
    } else {
        let path = matches.get_one::<PathBuf>("config").map(PathBuf::as_path);
        let variables = |name: &str| std::env::var(name).ok();
        let loaded = Config::for_server(path, &variables, &super::overrides(matches)?);
        (
            (loaded.map_err(|e| e.to_string())?, false),
            "command line or variable",
        )
    };
    let trial = DefinitionsTrial::run(&config, check_import);
    config.warnings.extend(warnings(&config, &trial));
    add_stored_plugins(&mut config, matches.get_flag("rabbitmq-server"));
    let has_cookie = config.cluster.cookie_file.is_some() || creates_cookie;
    let report = config.report(overrides, has_cookie.then(|| inter_node_address(&config)));
    // A closed pipe must not change the exit code.
    let mut out = std::io::stdout();
    let _ = out.write_all(report.as_bytes());
    let has_joined = join_file::has_joined(&config.node.data_dir);
    discovery::resolve(&mut config, has_joined)?;
    if !config.cluster.nodes.is_empty() {
        let nodes = config.cluster.nodes.iter();
        let lines: Vec<String> = nodes.map(|node| node.escape_debug().to_string()).collect();
        let _ = writeln!(out, "Initial members:\n  {}\n", lines.join("\n  "));
    }
    let rules = super::login_rules::lines(&config);
    if !rules.is_empty() {
        let _ = writeln!(out, "Logins:\n  {}\n", rules.join("\n  "));
    }
    check(&config, creates_cookie)?;
    if let Some(error) = trial.errors.first() {
        return Err(one_line(error));
    }
    if config.compatibility() == Compatibility::RABBITMQ_3 {
        let _ = writeln!(out, "If you come from RabbitMQ 4, {RABBITMQ_4_ADVICE}.\n");
    }
    let _ = writeln!(out, "The configuration is valid.");
    Ok(ExitCode::SUCCESS)
}

/// Enables the plugins that `enable` has stored in the data directory, as a starting node does.
fn add_stored_plugins(config: &mut Config, stay_on_loopback: bool) {
    let names = explicit_plugins(&config.node.data_dir).unwrap_or_default();
    for plugin in Protocol::OPTIONAL {
        if names.iter().any(|name| implies(name, plugin.plugin())) {
            config.assume_enabled(plugin, stay_on_loopback);
        }
    }
}

fn one_line(text: &str) -> String {
    let parts = text.split(char::is_control).filter(|part| !part.is_empty());
    parts.collect::<Vec<_>>().join(" ")
}

/// One line for each part of the configuration and the definitions that will not run.
fn warnings(config: &Config, trial: &DefinitionsTrial) -> Vec<String> {
    let is_in =
        |prefixes: &str, key: &str| prefixes.split(' ').any(|prefix| key.starts_with(prefix));
    let is_lost = |setting: &&Ignored| {
        setting.consequence == Consequence::NoEffect && !is_in(LABELS, &setting.key)
    };
    let mut lines = Vec::from_iter(config.ignored.iter().filter(is_lost).map(Ignored::warning));
    let is_clustered = !config.cluster.nodes.is_empty()
        || config.discovers_peers()
        || config.discovery.target_size > Some(1)
        || join_file::has_joined(&config.node.data_dir);
    lines.extend(config.altered_values(is_clustered));
    let possible = leveret_net::connections_at_hard_limit();
    if let Some(asked) = config.net.connection_max.filter(|asked| *asked > possible) {
        lines.push(format!(
            "`connection_max = {asked}` counts as at most {possible} under this command's \
             open-file limit. Check that the node has a higher limit"
        ));
    }
    lines.extend(protocol_warnings(config));
    lines.extend(chain_warnings(config));
    let changes = super::access_check::warnings(config);
    lines.extend(changes.iter().map(|line| one_line(line)));
    for (name, term) in &config.shovels.static_terms {
        if let Err(reason) = crate::shovels::configured::parse(name, term) {
            lines.push(format!("the static shovel `{name}` will not run: {reason}"));
        }
    }
    lines.extend(
        trial
            .errors
            .iter()
            .chain(&trial.warnings)
            .map(|line| one_line(line)),
    );
    let has_key = |prefixes| config.given.iter().any(|(key, _)| is_in(prefixes, key));
    let source = match trial.source_mode() {
        _ if has_key(RABBITMQ_43_KEYS) => Compatibility::RABBITMQ_43,
        Some(mode) => mode,
        // These keys fit both modes.
        None if has_key(RABBITMQ_4_KEYS) && !config.explicit.compatibility => {
            Compatibility::RABBITMQ_42
        }
        None => Compatibility::RABBITMQ_3,
    };
    lines.extend(config.compatibility_advice(source));
    lines
}

/// One line for each protocol that listens only for this host.
fn protocol_warnings(config: &Config) -> impl Iterator<Item = String> {
    Protocol::OPTIONAL.into_iter().filter_map(move |protocol| {
        let (own, key) = (config.listener(protocol)?, protocol.key());
        let address = if protocol.is_web() {
            "tcp.ip"
        } else {
            "listeners.tcp"
        };
        let is_chosen = config.names_interface(protocol);
        let name = if protocol.is_web() { "" } else { ".default" };
        let mut plain = own.net.tcp_listeners.iter();
        (!is_chosen && plain.any(|address| address.host != ListenHost::All)).then(|| {
            format!("`{key}` listens on loopback only. Set `{key}.{address}{name}` for other hosts")
        })
    })
}

/// One line for each certificate file of a listener, a backend or syslog whose chain is incomplete.
fn chain_warnings(config: &Config) -> BTreeSet<String> {
    let listeners = tls_listeners(config).into_iter();
    let listeners = listeners.map(|(_, own)| (own.tls.cert_file, own.tls.ca_file));
    let clients = [
        &config.auth.http.tls,
        &config.auth.ldap.tls,
        &config.log.syslog_server.tls,
    ];
    let clients = clients.map(|tls| (tls.certfile.clone(), tls.cacertfile.clone()));
    let files: BTreeSet<_> = listeners.chain(clients).collect();
    let public = leveret_client::tls::system_ca_file();
    let gaps = files
        .iter()
        .filter_map(|(own, ca)| chain_gap(own.as_deref()?, ca.as_deref(), public));
    gaps.map(|gap| one_line(&gap.to_string())).collect()
}

/// Runs the checks of a start that need more than the configuration's own text.
fn check(config: &Config, creates_cookie: bool) -> Result<(), String> {
    let cluster = &config.cluster;
    let has_peers = !cluster.nodes.is_empty() || config.discovers_peers();
    if has_peers && cluster.cookie_file.is_none() && !creates_cookie {
        return Err(
            "`cluster.cookie_file` is not set; the nodes of a cluster need a shared secret"
                .to_owned(),
        );
    }
    leveret_node::check_config(config)?;
    for (key, listener) in tls_listeners(config) {
        TlsState::load(&listener.tls).map_err(|e| format!("{key}: {e}"))?;
    }
    Ok(())
}

/// The settings of each service with a TLS listener, and the key that names it.
fn tls_listeners(config: &Config) -> Vec<(&'static str, ListenerSettings)> {
    let restrictions = &config.restrictions;
    let http = |http, max| crate::listeners::http::listener(config, http, max);
    let api = http(&config.management, restrictions.api.connections_max);
    let metrics = http(&config.prometheus, restrictions.metrics_connections_max);
    let mut listeners = vec![
        ("listeners.ssl", config.amqp_listener()),
        ("management.ssl", api),
        ("prometheus.ssl", metrics),
    ];
    let optional = Protocol::OPTIONAL.into_iter();
    listeners
        .extend(optional.filter_map(|protocol| Some((protocol.key(), config.listener(protocol)?))));
    listeners.retain(|(_, listener)| !listener.net.tls_listeners.is_empty());
    listeners
}
