//! `leveret config check`: reads the configuration and its files as a starting node does.
//!
//! The command binds no port and writes no file, so it can run beside a node.

#![allow(clippy::disallowed_methods, reason = "a command-line tool")]

use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use leveret_client::link::check_import;
use leveret_client::tls::Connector;
use leveret_cluster::wire::hello::Cookie;
use leveret_config::{
    Config, Consequence, Ignored, ListenHost, ListenerSettings, Protocol, SyslogTransport,
};
use leveret_ctl::enabled_plugins::implies;
use leveret_ctl::options::option;
use leveret_net::tls::TlsState;
use leveret_node::data_dir::join_file;
use leveret_node::event_backlog::explicit_plugins;
use leveret_node::{DefinitionsTrial, inter_node_address};
use leveret_tls::chain_gap;
use leveret_topology::Compatibility;

use super::node_files;
use super::system_user::SystemUser;
use crate::data_location::{PACKAGE_DIR, system_dir};
use crate::server::discovery;

/// Prefixes of ignored settings that are only labels. Reports show them.
const LABELS: &str = "cluster_tags. node_tags.";

/// Prefixes of settings that RabbitMQ 3 does not have.
const RABBITMQ_4_KEYS: &str = "anonymous_login_ cluster_exchange_limit cluster_tags. \
    link_max_per_session node_tags. session_max_per_connection";

/// Prefixes of settings that RabbitMQ 4.2 does not have.
const RABBITMQ_43_KEYS: &str = "consumer_disconnected_timeout";

/// The configuration file of the package and the image.
const PACKAGE_FILE: &str = "etc/leveret/leveret.conf";

/// The options that are those of `leveret server`.
const NODE_OPTIONS: [&str; 4] = ["config", "data-dir", "node-name", "set"];

/// The definition of `leveret config`.
pub(crate) fn command() -> Command {
    let check = Command::new("check")
        .about("Says whether a node would start with a configuration and its files, as the node's user")
        .after_help("Examples:\n  sudo leveret config check\n  leveret config check --config /etc/leveret/rabbitmq.conf --verbose\n  leveret config check --rabbitmq-server")
        .arg(option("config", "FILE", "As for `leveret server` [default: /etc/leveret/leveret.conf]").value_parser(value_parser!(PathBuf)))
        .arg(option("data-dir", "DIR", "As for `leveret server`"))
        .arg(option("node-name", "NAME@HOST", "As for `leveret server`"))
        .arg(option("set", "KEY=VALUE", "As for `leveret server`").action(ArgAction::Append))
        .arg(option("user", "NAME", "The node's system user [default: the owner of its data]"))
        .arg(
            Arg::new("verbose")
                .long("verbose")
                .action(ArgAction::SetTrue)
                .help("Also prints each setting with its origin, the defaults and the ignored settings"),
        )
        .arg(
            Arg::new("rabbitmq-server")
                .long("rabbitmq-server")
                .action(ArgAction::SetTrue)
                .conflicts_with_all(NODE_OPTIONS)
                .help("Reads the files and variables that `rabbitmq-server` reads"),
        );
    Command::new("config")
        .about("Checks a node's configuration without starting it")
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommand(check)
}

/// The configuration that a node would start with.
struct Loaded {
    config: Config,
    /// The start would create a cookie file from `RABBITMQ_ERLANG_COOKIE`.
    creates_cookie: bool,
}

/// The result of a check.
#[derive(Default)]
pub(super) struct Outcome {
    /// The reasons why a node would not start.
    pub(super) errors: Vec<String>,
    /// The configuration, unless its text has errors.
    pub(super) config: Option<Config>,
    /// The files of the configuration.
    files: Vec<String>,
    /// The user that the check has acted as, if it knows the node's.
    user: Option<String>,
    /// The text after the verdict.
    report: String,
}

/// Runs `leveret config`. The verdict and the report go to standard output, and the reasons why a
/// node would not start to standard error.
///
/// # Errors
/// There is nothing to check, or the check cannot act as the given user.
pub(crate) fn main(matches: &ArgMatches) -> Result<ExitCode, String> {
    let matches = matches
        .subcommand_matches("check")
        .ok_or("expected `config check`")?;
    let outcome = examine(matches, file_to_check(matches)?.as_deref())?;
    let is_valid = outcome.errors.is_empty();
    let mut verdict = match &outcome.files[..] {
        _ if !is_valid => "The configuration is not valid".to_owned(),
        [] if matches.contains_id("set") => {
            "No file was read. The command line is valid".to_owned()
        }
        [] => "No file was read. A node would start without one".to_owned(),
        files => format!("The configuration in {} is valid", files.join(" and ")),
    };
    verdict.extend(outcome.user.map(|user| format!(" for the user {user}")));
    // A closed pipe must not change the exit code.
    let mut out = std::io::stdout();
    let _ = writeln!(out, "{}.", one_line(&verdict));
    for error in &outcome.errors {
        let _ = writeln!(std::io::stderr(), "  {}", one_line(error));
    }
    let _ = write!(out, "\n{}", outcome.report);
    Ok(ExitCode::from(u8::from(!is_valid)))
}

/// The given file, or that of the package if the command line describes no other node.
pub(super) fn file_to_check(matches: &ArgMatches) -> Result<Option<PathBuf>, String> {
    let describes_node = matches.get_flag("rabbitmq-server")
        || NODE_OPTIONS.iter().any(|name| matches.contains_id(name));
    if describes_node {
        return Ok(matches.get_one::<PathBuf>("config").cloned());
    }
    let file = system_dir(PACKAGE_FILE);
    if matches!(file.try_exists(), Ok(false)) {
        return Err(format!(
            "nothing was checked, because {} does not exist. Give --config FILE or --rabbitmq-server",
            file.display()
        ));
    }
    Ok(Some(file))
}

fn load(matches: &ArgMatches, file: Option<&Path>) -> Result<Loaded, String> {
    if matches.get_flag("rabbitmq-server") {
        let (config, creates_cookie) = crate::rabbitmq_server::inspect()?;
        return Ok(Loaded {
            config,
            creates_cookie,
        });
    }
    let variables = |name: &str| std::env::var(name).ok();
    let loaded = Config::for_server(file, &variables, &super::overrides(matches)?);
    let mut config = loaded.map_err(|error| error.to_string())?;
    // The package's unit names the data directory on the command line.
    let (package_dir, package_file) = (system_dir(PACKAGE_DIR), system_dir(PACKAGE_FILE));
    let folder = file.and_then(|file| std::path::absolute(file).ok());
    let is_of_package = folder.is_some_and(|file| file.parent() == package_file.parent());
    if is_of_package && node_files::data_dir(&config).is_none() && package_dir.is_dir() {
        config.node.data_dir = package_dir;
    }
    Ok(Loaded {
        config,
        creates_cookie: false,
    })
}

pub(super) fn examine(matches: &ArgMatches, file: Option<&Path>) -> Result<Outcome, String> {
    let mut outcome = Outcome::default();
    // Root reads the configuration twice, because the data directory in it shows the node's user.
    let mut loaded = load(matches, file);
    let named = matches.get_one::<String>("user");
    let user = match (named, &loaded) {
        (Some(name), _) => Some(SystemUser::named(name)?),
        (None, Ok(loaded)) => {
            let package_dir = system_dir(PACKAGE_DIR);
            SystemUser::of_data(node_files::data_dir(&loaded.config).unwrap_or(&package_dir))
        }
        (None, Err(_)) => None,
    };
    let mut other_user = None;
    if let Some(user) = user.filter(|user| !user.is_current()) {
        match user.assume() {
            Ok(()) => {
                loaded = load(matches, file);
                outcome.user = Some(user.name);
            }
            Err(error) if named.is_some() => return Err(error),
            Err(error) => other_user = Some(error),
        }
    }
    let Loaded {
        mut config,
        creates_cookie,
    } = match loaded {
        Ok(loaded) => loaded,
        Err(errors) => {
            outcome.errors = errors.lines().map(str::to_owned).collect();
            return Ok(outcome);
        }
    };
    let is_rabbitmq_server = matches.get_flag("rabbitmq-server");
    let trial = DefinitionsTrial::run(&config, check_import);
    config.warnings.extend(warnings(&config, &trial));
    add_stored_plugins(&mut config, is_rabbitmq_server);
    if let Some(error) = other_user {
        config.warnings.push(format!(
            "the node's access to its files was not checked: {error}"
        ));
    } else {
        outcome.errors = node_files::check(&mut config, is_rabbitmq_server);
    }
    let origin = if is_rabbitmq_server {
        "variable or default of rabbitmq-server"
    } else {
        "command line or variable"
    };
    let details = if matches.get_flag("verbose") {
        config.details(origin)
    } else {
        "--verbose adds each setting with its origin, the defaults and the ignored settings.\n"
            .to_owned()
    };
    let has_cookie = config.cluster.cookie_file.is_some() || creates_cookie;
    outcome.report = config.summary(has_cookie.then(|| inter_node_address(&config)));
    let has_joined = join_file::has_joined(&config.node.data_dir);
    outcome
        .errors
        .extend(discovery::resolve(&mut config, has_joined).err());
    let nodes = config.cluster.nodes.iter();
    let nodes = Vec::from_iter(nodes.map(|node| node.escape_debug().to_string()));
    for (title, lines) in [
        ("Initial members", nodes),
        ("Logins", super::login_rules::lines(&config)),
    ] {
        if !lines.is_empty() {
            outcome.report += &format!("{title}:\n  {}\n\n", lines.join("\n  "));
        }
    }
    outcome.report += &details;
    outcome.errors.extend(start_errors(&config, creates_cookie));
    for error in trial.errors {
        if !outcome.errors.contains(&error) {
            outcome.errors.push(error);
        }
    }
    outcome.files.clone_from(&config.files);
    outcome.config = Some(config);
    outcome.files.retain(|path| has_settings(Path::new(path)));
    Ok(outcome)
}

/// Whether a path is a file, or a directory that has files of a configuration.
fn has_settings(path: &Path) -> bool {
    let Ok(entries) = path.read_dir() else {
        return true;
    };
    entries.flatten().any(|entry| {
        let name = entry.file_name();
        [".conf", ".config"]
            .iter()
            .any(|suffix| name.as_encoded_bytes().ends_with(suffix.as_bytes()))
    })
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
    lines.extend(config.altered_values(is_clustered(config)));
    lines.extend(unusable_files(config));
    let possible = leveret_net::connections_at_hard_limit();
    if let Some(asked) = config.net.connection_max.filter(|asked| *asked > possible) {
        lines.push(format!(
            "`connection_max = {asked}` counts as at most {possible} under this command's \
             open-file limit. Check that the node has a higher limit"
        ));
    }
    lines.extend(protocol_warnings(config));
    lines.extend(chain_warnings(config));
    for (name, term) in &config.shovels.static_terms {
        if let Err(reason) = crate::shovels::configured::parse(name, term) {
            lines.push(format!("the static shovel `{name}` will not run: {reason}"));
        }
    }
    lines.extend(trial.warnings.iter().map(|line| one_line(line)));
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
fn start_errors(config: &Config, creates_cookie: bool) -> Vec<String> {
    let cluster = &config.cluster;
    let has_peers = !cluster.nodes.is_empty() || config.discovers_peers();
    let mut errors = Vec::new();
    if has_peers && cluster.cookie_file.is_none() && !creates_cookie {
        let error = "`cluster.cookie_file` is not set; the nodes of a cluster need a shared secret";
        errors.push(error.to_owned());
    }
    errors.extend(leveret_node::check_config(config).err());
    // Several listeners often share their files.
    let mut reasons = BTreeSet::new();
    for (key, listener) in tls_listeners(config) {
        if let Err(reason) = TlsState::load(&listener.tls)
            && reasons.insert(reason.to_string())
        {
            errors.push(format!("{key}: {reason}"));
        }
    }
    errors
}

/// One line for each file that a node would start without, and then lack.
fn unusable_files(config: &Config) -> Vec<String> {
    let mut lines = Vec::new();
    let is_standalone = !is_clustered(config);
    let cookie = config
        .cluster
        .cookie_file
        .as_deref()
        .filter(|_| is_standalone);
    if let Some(Err(error)) = cookie.map(Cookie::load) {
        lines.push(format!(
            "no other node can join or reach this one: cookie file {error}"
        ));
    }
    let server = &config.log.syslog_server;
    if config.log.syslog.is_on
        && server.transport == SyslogTransport::Tls
        && let Err(error) = Connector::load_blocking(&(&server.tls).into())
    {
        lines.push(format!("the log will not reach syslog: {error}"));
    }
    lines
}

fn is_clustered(config: &Config) -> bool {
    !config.cluster.nodes.is_empty()
        || config.discovers_peers()
        || config.discovery.target_size > Some(1)
        || join_file::has_joined(&config.node.data_dir)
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
