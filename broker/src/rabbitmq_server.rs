//! `rabbitmq-server`: under this name the binary starts a node from the inputs of RabbitMQ's start
//! script.
//!
//! The files that Kolla-Ansible, openstack-helm and others write for RabbitMQ work unchanged:
//! `rabbitmq.conf`, `conf.d`, `advanced.config`, `rabbitmq.config`, `rabbitmq-env.conf`, the
//! environment ([`Environment`]), the cookie, and RabbitMQ's data, log and pid file locations.
//! Listeners default to all interfaces, as in RabbitMQ, whereas `leveret server` defaults to
//! loopback. The CLI tools look for the node in the same locations.

#![allow(clippy::disallowed_methods, reason = "a command-line tool")]

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;

use leveret_cluster::name::NodeAddress;
use leveret_config::{Config, Consequence, Ignored, ListenAddr, ListenHost};

use leveret_ctl::enabled_plugins::SWITCHED;
pub use leveret_ctl::environment::Environment;
use leveret_ctl::offline::BUILT_IN_PLUGINS;

use crate::listeners::http::apply_plugin;
use crate::listeners::plugin_list::PluginList;

/// The program name that selects this mode.
pub const NAME: &str = "rabbitmq-server";

/// Whether the program was invoked as `rabbitmq-server`.
pub fn is_meant(program: &Path) -> bool {
    program.file_name().is_some_and(|name| name == NAME)
}

/// Runs a node, or with `-detached` starts one in the background.
///
/// # Errors
/// Returns the reason why the node did not start or had to stop.
pub fn main(words: &[String]) -> Result<ExitCode, String> {
    let mut detached = false;
    for word in words {
        match word.as_str() {
            "-detached" | "--detached" => detached = true,
            _ => {
                return Err(format!(
                    "{word}: only -detached is understood; settings are in rabbitmq.conf, options of Erlang have no meaning"
                ));
            }
        }
    }
    crate::server::handle_early_signals()?;
    let is_child = std::env::var_os(DETACHED_VARIABLE).is_some();
    let environment = Environment::read()?;
    let (mut config, plugins) = configure(&environment, detached || is_child, Files::Create)?;
    let dir = &config.node.data_dir;
    if *dir == environment.data_dir() && environment.get("MNESIA_DIR").is_none() {
        let moved = crate::data_location::prepare_named_dir(dir)?;
        config.warnings.extend(moved);
    } else {
        crate::data_location::check_given_dir(dir)?;
    }
    if detached {
        return detach();
    }
    Arc::new(plugins).install();
    crate::reload::set_source(Box::new(move || {
        let (config, plugins) = configure(&Environment::read()?, is_child, Files::Leave)?;
        Ok((config, Some(Arc::new(plugins))))
    }));
    crate::server::run_loaded(config)
}

/// Reads the configuration that [`main`] would start with, and writes nothing.
/// The flag says that the start would create a cookie file from `RABBITMQ_ERLANG_COOKIE`.
pub(crate) fn inspect() -> Result<(Config, bool), String> {
    let environment = Environment::read()?;
    let creates_cookie = environment.variable("RABBITMQ_ERLANG_COOKIE").is_some();
    let (config, _) = configure(&environment, false, Files::Leave)?;
    Ok((config, creates_cookie))
}

/// Whether reading the configuration also creates the cookie file and the directories it names.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Files {
    Create,
    Leave,
}

/// The environment variable that tells the detached child that it has no console.
const DETACHED_VARIABLE: &str = "LEVERET_DETACHED";

/// Starts this program again without a terminal, in its own process group.
fn detach() -> Result<ExitCode, String> {
    use std::os::unix::process::CommandExt;
    let program = std::env::current_exe().map_err(|e| e.to_string())?;
    let started = Command::new(program)
        .arg0(NAME)
        .env(DETACHED_VARIABLE, "1")
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    started
        .map(|_| ExitCode::SUCCESS)
        .map_err(|e| format!("cannot start the node: {e}"))
}

/// Builds the node's configuration and its list of plugins from RabbitMQ's files and environment.
///
/// # Errors
/// Fails if a file is unreadable or a setting is invalid.
fn configure(
    environment: &Environment,
    no_console: bool,
    files: Files,
) -> Result<(Config, PluginList), String> {
    let directory = environment.folder("etc/rabbitmq");
    let variables = |name: &str| environment.variable(name).map(str::to_owned);
    let load = |settings: &[(String, String)]| {
        Config::for_rabbitmq_server(&directory, &variables, settings).map_err(|e| e.to_string())
    };
    let of_files = load(&[])?;
    let plugins = PluginList::read(environment, &of_files)?;
    let mut config = load(&settings(
        environment,
        &of_files.given,
        &plugins,
        no_console,
        files,
    )?)?;
    for plugin in plugins.names() {
        if !BUILT_IN_PLUGINS.contains(&plugin.as_str()) {
            let warning = format!("enabled_plugins: Leveret does not have {plugin}");
            config.warnings.push(warning);
        }
    }
    for (family, explicit, http) in [
        (
            "management",
            config.explicit.management,
            &mut config.management,
        ),
        (
            "prometheus",
            config.explicit.prometheus,
            &mut config.prometheus,
        ),
    ] {
        apply_plugin(explicit, family, &plugins, http);
    }
    configure_inter_node(&mut config, environment)?;
    config.warnings.extend(environment.warnings());
    let is_new = |name: &str| config.ignored.iter().all(|ignored| ignored.key != name);
    let unused = Vec::from_iter(environment.unused().filter(|(name, _)| is_new(name)));
    let unused = unused.into_iter().map(|(key, path)| Ignored {
        consequence: if key.contains("ERL") {
            Consequence::Harmless
        } else {
            Consequence::NoEffect
        },
        key: key.to_owned(),
        origin: path.display().to_string(),
        why: "It is for Erlang, or for what Leveret does not have.",
    });
    config.ignored.extend(unused);
    Ok((config, plugins))
}

/// The settings derived from the environment. Most apply only if `given`, the configuration file's
/// keys, lacks them.
fn settings(
    environment: &Environment,
    given: &[(String, String)],
    plugins: &PluginList,
    no_console: bool,
    files: Files,
) -> Result<Vec<(String, String)>, String> {
    let mut settings = Vec::new();
    let mut set = |key: &str, value: String| settings.push((key.to_owned(), value));
    let is_given = |name: &str| given.iter().any(|(key, _)| key == name);
    let shown = |path: PathBuf| path.display().to_string();
    if !given
        .iter()
        .any(|(key, _)| key.starts_with("listeners.tcp"))
    {
        set("listeners.tcp.default", environment.listener()?);
    }
    let is_log_file = |key: &str| key.starts_with("log.") && key.ends_with(".file");
    let mut has_log_file = given.iter().any(|(key, _)| is_log_file(key));
    if !is_given("log.file")
        && let Some(log) = environment.log_file(no_console)
    {
        create_parent_dir(&log, files)?;
        set("log.file", shown(log));
        has_log_file = true;
    }
    for (plugin, key) in SWITCHED {
        if !is_given(key) && plugins.has(plugin) {
            set(key, "true".to_owned());
        }
    }
    if !is_given("leveret.plugins.all_interfaces") {
        set("leveret.plugins.all_interfaces", "true".to_owned());
    }
    if !is_given("leveret.compatibility")
        && let Ok(value) = std::env::var(leveret_config::COMPATIBILITY_VARIABLE)
        && !value.is_empty()
    {
        set("leveret.compatibility", value);
    }
    if has_log_file && !is_given("log.file.formatter") {
        set("log.file.formatter", "rabbitmq".to_owned());
    }
    if no_console {
        set("log.console", "false".to_owned());
    }
    if !is_given("cluster.cookie_file")
        && let Some(cookie) = match files {
            Files::Create => environment.keep_cookie()?,
            Files::Leave => environment.cookie_file(),
        }
    {
        environment.check_setcookie()?;
        set("cluster.cookie_file", shown(cookie));
    }
    // `LEVERET_DATA_DIR` takes precedence, as in `leveret server`, because the CLI looks there
    // first.
    let own = std::env::var(leveret_ctl::DATA_VARIABLE).ok();
    if let Some(dir) = own.filter(|dir| !dir.is_empty()) {
        set("leveret.data_dir", dir);
    } else if !is_given("leveret.data_dir") {
        set("leveret.data_dir", shown(environment.data_dir()));
    }
    let pid_file = environment.pid_file();
    create_parent_dir(&pid_file, files)?;
    set("leveret.pid_file", shown(pid_file));
    set("leveret.node_name", environment.node_name());
    Ok(settings)
}

/// Sets the inter-node addresses. All nodes use the same port by default, because there is no epmd
/// to look up another.
fn configure_inter_node(config: &mut Config, environment: &Environment) -> Result<(), String> {
    let port = environment.dist_port()?;
    for node in &mut config.cluster.nodes {
        let address = NodeAddress::parse(node, port).map_err(|e| e.to_string())?;
        *node = address.to_string();
    }
    if config.cluster.listen.is_none() {
        let interface = config.cluster.interface;
        let interface = interface.or_else(|| environment.dist_interface());
        config.cluster.listen = Some(ListenAddr {
            host: interface.map_or(ListenHost::All, ListenHost::Ip),
            port,
        });
    }
    Ok(())
}

fn create_parent_dir(path: &Path, files: Files) -> Result<(), String> {
    let Some(dir) = path.parent().filter(|_| files == Files::Create) else {
        return Ok(());
    };
    leveret_host::private::create_dir_all(dir).map_err(|e| format!("{}: {e}", dir.display()))
}
