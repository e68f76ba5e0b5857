//! `rabbitmq-server`: the binary starts a node when it is called by this name, with what RabbitMQ's start script reads.
//!
//! So the files that Kolla-Ansible, openstack-helm and others write for RabbitMQ start a node of Leveret as they are: `rabbitmq.conf` and `conf.d`,
//! `rabbitmq-env.conf` and the environment ([`Environment`]), the cookie, RabbitMQ's folders for data, log and pid file. Interfaces that nothing is
//! said of are RabbitMQ's, all of them, where `leveret server` has loopback. The command line's tools look for the node in the same place.
//!
//! Deliberately absent: `advanced.config`, and options for Erlang.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use leveret_cluster::name::NodeAddress;
use leveret_config::{Config, IgnoredSetting, ListenAddr, ListenHost};

pub use leveret_ctl::environment::Environment;

/// What the program is called.
pub const NAME: &str = "rabbitmq-server";

/// Whether a program of this path is RabbitMQ's server.
pub fn is_meant(program: &Path) -> bool {
    program.file_name().is_some_and(|name| name == NAME)
}

/// Runs a node, or starts one that goes on without this process (`-detached`).
///
/// # Errors
/// The text says what is wrong, or why the node ended.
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
    let is_child = std::env::var_os(DETACHED).is_some();
    let environment = Environment::read()?;
    let config = configure(&environment, detached || is_child)?;
    if detached {
        return detach();
    }
    crate::server::logging::start(&config.log)?;
    crate::server::run(config)
}

/// Tells a process that it has no console.
const DETACHED: &str = "LEVERET_DETACHED";

/// The same without a terminal, in a process group of its own.
fn detach() -> Result<ExitCode, String> {
    use std::os::unix::process::CommandExt;
    let program = std::env::current_exe().map_err(|e| e.to_string())?;
    let started = Command::new(program)
        .arg0(NAME)
        .env(DETACHED, "1")
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    started
        .map(|_| ExitCode::SUCCESS)
        .map_err(|e| format!("cannot start the node: {e}"))
}

/// The configuration of a node that is started as RabbitMQ's is.
///
/// # Errors
/// The text says what cannot be read or is no setting.
fn configure(environment: &Environment, no_console: bool) -> Result<Config, String> {
    let file = environment.config_file()?;
    let load = |settings: &[(String, String)]| {
        Config::load(file.as_deref(), settings).map_err(|e| e.to_string())
    };
    let given = load(&[])?.given;
    let mut config = load(&settings(environment, &given, no_console)?)?;
    for (plugin, keys, http) in [
        ("rabbitmq_management", "management.", &mut config.management),
        ("rabbitmq_prometheus", "prometheus.", &mut config.prometheus),
    ] {
        let chosen = given
            .iter()
            .any(|(key, _)| key.starts_with(keys) && key.ends_with(".ip"));
        if !chosen && is_enabled(environment, plugin) {
            http.ip = None;
        }
    }
    between_nodes(&mut config, environment)?;
    let unused = environment.unused().map(|(key, path)| IgnoredSetting {
        key: key.to_owned(),
        origin: path.display().to_string(),
        why: "It is for Erlang, or for what Leveret does not have.",
    });
    config.ignored.extend(unused);
    let advanced = environment.folder("etc/rabbitmq/advanced.config");
    if advanced.exists() {
        config.ignored.push(IgnoredSetting {
            key: "advanced.config".to_owned(),
            origin: advanced.display().to_string(),
            why: "Erlang terms are not read. Where nodes listen for each other say ERL_EPMD_ADDRESS and RABBITMQ_DIST_PORT.",
        });
    }
    Ok(config)
}

/// What the environment says, and the configuration, which has these keys, does not.
fn settings(
    environment: &Environment,
    given: &[(String, String)],
    no_console: bool,
) -> Result<Vec<(String, String)>, String> {
    let mut settings = Vec::new();
    let mut set = |key: &str, value: String| settings.push((key.to_owned(), value));
    let says = |name: &str| given.iter().any(|(key, _)| key == name);
    let shown = |path: PathBuf| path.display().to_string();
    if !given
        .iter()
        .any(|(key, _)| key.starts_with("listeners.tcp"))
    {
        set("listeners.tcp.default", environment.listener()?);
    }
    for (key, variable) in [
        ("default_user", "DEFAULT_USER"),
        ("default_pass", "DEFAULT_PASS"),
        ("default_vhost", "DEFAULT_VHOST"),
    ] {
        if let Some(value) = environment.get(variable).filter(|_| !says(key)) {
            set(key, value.to_owned());
        }
    }
    if !says("log.file")
        && let Some(log) = environment.log_file(no_console)
    {
        make_folder_of(&log)?;
        set("log.file", shown(log));
    }
    if !says("log.file.formatter") {
        set("log.file.formatter", "rabbitmq".to_owned());
    }
    if no_console {
        set("log.console", "false".to_owned());
    }
    if !says("cluster.cookie_file")
        && let Some(cookie) = environment.keep_cookie()?
    {
        set("cluster.cookie_file", shown(cookie));
    }
    // Leveret's own variable goes before, as with `leveret server`: its tools look there first.
    let own = std::env::var(leveret_ctl::DATA_VARIABLE).ok();
    if let Some(dir) = own.filter(|dir| !dir.is_empty()) {
        set("leveret.data_dir", dir);
    } else if !says("leveret.data_dir") {
        set("leveret.data_dir", shown(environment.data_dir()));
    }
    let pid_file = environment.pid_file();
    make_folder_of(&pid_file)?;
    set("leveret.pid_file", shown(pid_file));
    set("leveret.node_name", environment.node_name());
    Ok(settings)
}

/// Where nodes listen for each other. All have the same port, as Erlang's port mapper, which would tell another one, is not there.
fn between_nodes(config: &mut Config, environment: &Environment) -> Result<(), String> {
    let port = environment.dist_port()?;
    for node in &mut config.cluster.nodes {
        let address = NodeAddress::parse(node, port).map_err(|e| e.to_string())?;
        *node = address.to_string();
    }
    if config.cluster.listen.is_none() {
        let interface = environment.dist_interface();
        config.cluster.listen = Some(ListenAddr {
            host: interface.map_or(ListenHost::All, ListenHost::Ip),
            port,
        });
    }
    Ok(())
}

/// Whether RabbitMQ would run a plugin, which is served to all then. What Leveret has of plugins is always there, on loopback otherwise.
fn is_enabled(environment: &Environment, plugin: &str) -> bool {
    let path = environment.folder("etc/rabbitmq/enabled_plugins");
    let text = std::fs::read_to_string(path).unwrap_or_default();
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .any(|word| word == plugin)
}

fn make_folder_of(path: &Path) -> Result<(), String> {
    let Some(dir) = path.parent() else {
        return Ok(());
    };
    std::fs::create_dir_all(dir).map_err(|e| format!("{}: {e}", dir.display()))
}
