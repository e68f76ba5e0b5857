//! The command line of the `leveret` binary. Invoked under the name of a RabbitMQ tool, the binary
//! acts as that tool.

mod config_check;
mod help;
mod login_rules;
mod manual;
mod node_files;
mod system_user;
mod upgrade_check;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use leveret_config::Config;
use leveret_ctl::{BrokerUrl, Tool, is_top_level_verb};

use crate::local_cluster;
use crate::server::Ephemeral;

/// The definition of the `leveret` command line.
pub fn command() -> Command {
    help::grouped(ungrouped_command())
}

fn ungrouped_command() -> Command {
    Command::new("leveret")
        .version(crate::version::DESCRIPTION.as_str())
        .about("Leveret, an AMQP 0-9-1 broker. Without a command it runs a node with the default settings.")
        .subcommand(
            Command::new("server")
                .about("Runs a broker node")
                .after_help(
                    "Examples:
  leveret server --port 5673 --http-port 15673 --data-dir /tmp/second
  leveret server --config /etc/leveret/leveret.conf
  leveret server --set listeners.tcp.1=0.0.0.0:5672
  leveret server --ephemeral",
                )
                .arg(
                    Arg::new("ephemeral")
                        .long("ephemeral")
                        .action(ArgAction::SetTrue)
                        .conflicts_with("data-dir")
                        .help("For tests: uses free ports and a temporary directory, prints its URLs as JSON, and ends with its parent process"),
                )
                .arg(port_option("port").help("AMQP port, on the configured interfaces [default: 5672, on loopback]"))
                .arg(port_option("http-port").help("Port of the web page and the HTTP API [default: 15672]"))
                .arg(
                    Arg::new("config")
                        .long("config")
                        .value_name("FILE")
                        .value_parser(value_parser!(PathBuf))
                        .help("Configuration file in rabbitmq.conf syntax"),
                )
                .arg(
                    Arg::new("data-dir")
                        .long("data-dir")
                        .value_name("DIR")
                        .help("Data directory [default: LEVERET_DATA_DIR, or ./leveret-data]"),
                )
                .arg(
                    Arg::new("node-name")
                        .long("node-name")
                        .value_name("NAME@HOST")
                        .help("Node name [default: RABBITMQ_NODENAME, or leveret@HOST]"),
                )
                .arg(
                    Arg::new("set")
                        .long("set")
                        .value_name("KEY=VALUE")
                        .action(ArgAction::Append)
                        .help("A setting that overrides the configuration file; may be repeated"),
                ),
        )
        .subcommand(local_cluster::command())
        .subcommand(leveret_init::command())
        .subcommands(leveret_ctl::messages::commands())
        .subcommand(leveret_ctl::message_tools::command())
        .subcommands(manual::commands())
        .subcommand(config_check::command())
        .subcommand(upgrade_check::command())
        .subcommand(migrate_command())
        .subcommand(ctl_command("status", "Shows the node's status; short for `leveret ctl status`"))
        .subcommand(ctl_command("top", "Shows the queues live, with their depths and rates; short for `leveret ctl top`"))
        .subcommand(ctl_command("doctor", "Lists what is wrong right now, and what to do; short for `leveret ctl doctor`"))
        .subcommand(ctl_command("calls", "Shows which RPC service is slow; short for `leveret ctl calls`"))
        .subcommand(ctl_command("trace", "Follows messages through the cluster; short for `leveret ctl trace`"))
        .subcommands(leveret_backup::commands())
        .subcommand(leveret_backup::check::command())
        .subcommand(
            ctl_command("ctl", "Controls a running node with rabbitmqctl's commands, flags and exit codes")
                .after_long_help(leveret_ctl::completion::command_list()),
        )
}

fn port_option(name: &'static str) -> Arg {
    let option = Arg::new(name).long(name).value_name("PORT");
    option.value_parser(value_parser!(u16).range(1..))
}

/// A command whose arguments go unparsed to `leveret ctl`.
fn ctl_command(name: &'static str, about: &'static str) -> Command {
    let words = Arg::new("words")
        .value_name("ARGUMENT")
        .num_args(0..)
        .trailing_var_arg(true)
        .allow_hyphen_values(true)
        .help(match name {
            "ctl" => "A command and its arguments; see `leveret ctl help COMMAND`".to_owned(),
            _ => format!("See `leveret {name} --help`"),
        });
    let command = Command::new(name).about(about);
    command.disable_help_flag(true).arg(words)
}

fn migrate_command() -> Command {
    Command::new("migrate")
        .about("Moves definitions and messages from RabbitMQ; run it again to resume")
        .after_help("Example:\n  leveret migrate --from amqp+http://admin:secret@old-host:15672 --dry-run")
        .arg(
            Arg::new("from")
                .long("from")
                .value_name("ADDRESS")
                .help("The source's HTTP API: amqp+http://user:password@host:15672[/vhost], or amqp+https [default: LEVERET_MIGRATE_FROM]"),
        )
        .arg(
            Arg::new("to")
                .long("to")
                .value_name("ADDRESS")
                .help("The destination's HTTP API [default: LEVERET_MIGRATE_TO, the broker of LEVERET_URL, or amqp+http://guest:guest@127.0.0.1:15672]"),
        )
        .arg(
            Arg::new("vhost")
                .long("vhost")
                .value_name("NAME")
                .help("Moves only this virtual host [default: all, and the users]"),
        )
        .arg(
            Arg::new("state")
                .long("state")
                .value_name("FILE")
                .default_value("leveret-migrate.json")
                .value_parser(value_parser!(PathBuf))
                .help("File that records the progress"),
        )
        .arg(
            Arg::new("dry-run")
                .long("dry-run")
                .action(ArgAction::SetTrue)
                .help("Prints the plan, checks that both brokers allow it, and changes nothing"),
        )
        .arg(
            Arg::new("live")
                .long("live")
                .action(ArgAction::SetTrue)
                .help("Bridges the two brokers until it is stopped, so that services can move one at a time"),
        )
        .arg(
            Arg::new("finish")
                .long("finish")
                .requires("live")
                .action(ArgAction::SetTrue)
                .help("With --live: once the source has no clients, moves the backlogs and removes the bridge"),
        )
        .arg(
            Arg::new("leave-skipped")
                .long("leave-skipped")
                .action(ArgAction::SetTrue)
                .help("Succeeds although skipped queues still have messages at the source"),
        )
        .arg(
            Arg::new("allow-drops")
                .long("allow-drops")
                .action(ArgAction::SetTrue)
                .help("Moves a queue although a length limit at the destination then drops messages"),
        )
}

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    let mut words = std::env::args_os();
    let program = words.next().map(PathBuf::from).unwrap_or_default();
    if let Some(tool) = Tool::of_program(&program) {
        let words = words.map(|word| word.to_string_lossy().into_owned());
        return leveret_ctl::client::main(tool, words.collect());
    }
    if crate::rabbitmq_server::is_meant(&program) {
        let words: Vec<String> = words
            .map(|word| word.to_string_lossy().into_owned())
            .collect();
        return crate::rabbitmq_server::main(&words).unwrap_or_else(|error| {
            eprintln!("{}: {error}", crate::rabbitmq_server::NAME);
            ExitCode::FAILURE
        });
    }
    let words = Vec::from_iter(words.map(|word| word.to_string_lossy().into_owned()));
    let command = command();
    let is_own = |name: &str| name == "help" || command.find_subcommand(name).is_some();
    if words
        .first()
        .is_some_and(|name| !is_own(name) && is_top_level_verb(name))
    {
        return leveret_ctl::client::main(Tool::Leveret, words);
    }
    let matches = command.try_get_matches();
    let matches = matches.unwrap_or_else(|error| help::with_tip(error, &words).exit());
    let result = match matches.subcommand() {
        Some(("server", matches)) => server(matches),
        Some(("local-cluster", matches)) => local_cluster::main(matches),
        Some(("init", matches)) => leveret_init::run(matches),
        Some((name @ ("declare" | "publish" | "consume"), matches)) => {
            leveret_ctl::messages::run(name, matches)
        }
        Some((name @ ("version" | "completions" | "man"), matches)) => manual::run(name, matches),
        Some(("config", matches)) => config_check::main(matches),
        Some(("check-upgrade", matches)) => upgrade_check::main(matches),
        Some((name @ ("backup" | "restore"), matches)) => Ok(leveret_backup::run(name, matches)),
        Some(("messages", matches)) => Ok(leveret_ctl::message_tools::run(matches)),
        Some(("check", matches)) => check(matches),
        Some(("migrate", matches)) => migrate(matches),
        Some((name @ ("ctl" | "status" | "top" | "doctor" | "calls" | "trace"), matches)) => {
            let words = matches.get_many::<String>("words").unwrap_or_default();
            let verb = (name != "ctl").then(|| name.to_owned());
            let words = verb.into_iter().chain(words.cloned()).collect();
            Ok(leveret_ctl::client::main(Tool::Leveret, words))
        }
        _ => run(None, &[], None, None),
    };
    result.unwrap_or_else(|error| {
        eprintln!("leveret: {error}");
        ExitCode::FAILURE
    })
}

/// The settings that `--set`, `--data-dir`, `--node-name` and their variables stand for.
fn overrides(matches: &ArgMatches) -> Result<Vec<(String, String)>, String> {
    let mut overrides = Vec::new();
    for setting in matches.get_many::<String>("set").unwrap_or_default() {
        let (key, value) = setting
            .split_once('=')
            .ok_or_else(|| format!("--set {setting}: not KEY=VALUE"))?;
        overrides.push((key.trim().to_owned(), value.trim().to_owned()));
    }
    let dir = matches.get_one::<String>("data-dir").cloned();
    if let Some(dir) = dir.or_else(|| std::env::var("LEVERET_DATA_DIR").ok()) {
        overrides.push(("leveret.data_dir".to_owned(), dir));
    }
    if let Ok(file) = std::env::var("RABBITMQ_PID_FILE") {
        overrides.push(("leveret.pid_file".to_owned(), file));
    }
    let named = matches.get_one::<String>("node-name").cloned();
    if let Some(name) = named.or_else(|| std::env::var("RABBITMQ_NODENAME").ok()) {
        overrides.push(("leveret.node_name".to_owned(), name));
    }
    Ok(overrides)
}

fn server(matches: &ArgMatches) -> Result<ExitCode, String> {
    let mut overrides = overrides(matches)?;
    if let Some(port) = matches.get_one::<u16>("http-port") {
        overrides.push(("management.tcp.port".to_owned(), port.to_string()));
    }
    let config = matches.get_one::<PathBuf>("config").map(PathBuf::as_path);
    let port = matches.get_one("port").copied();
    if !matches.get_flag("ephemeral") {
        return run(config, &overrides, port, None);
    }
    let settings = matches.get_many::<String>("set").unwrap_or_default();
    let mut keys = settings.filter_map(|setting| setting.split('=').next());
    if keys.any(|key| key.trim() == "leveret.data_dir") {
        return Err("--ephemeral conflicts with `leveret.data_dir`; set TMPDIR instead".to_owned());
    }
    let ephemeral = Ephemeral::new()?;
    overrides.extend(ephemeral.settings(&load(config, &overrides)?)?);
    run(config, &overrides, port, Some(&ephemeral))
}

fn check(matches: &ArgMatches) -> Result<ExitCode, String> {
    // The node could not read the private files that a repair writes as root.
    if matches.get_flag("repair")
        && leveret_host::is_root()
        && let Some(dir) = matches.get_one::<PathBuf>("dir")
        && let Some(user) = system_user::SystemUser::of_data(dir)
        && !user.is_current()
    {
        user.assume()?;
    }
    Ok(leveret_backup::check::run(matches))
}

fn migrate(matches: &ArgMatches) -> Result<ExitCode, String> {
    let text = |name: &str| matches.get_one::<String>(name).cloned();
    // Addresses may come from the environment: they contain passwords, and all local users can see
    // command lines.
    let address = |name, variable| text(name).or_else(|| std::env::var(variable).ok());
    let to = address("to", "LEVERET_MIGRATE_TO");
    let to = match BrokerUrl::of_environment().filter(|_| to.is_none()) {
        Some(url) => Some(migration_address(&url.http()?)?),
        None => to,
    };
    let options = leveret_migrate::Options {
        from: address("from", "LEVERET_MIGRATE_FROM")
            .ok_or("the source is missing: --from, or the variable LEVERET_MIGRATE_FROM")?,
        to: to.unwrap_or_else(|| "amqp+http://guest:guest@127.0.0.1:15672".to_owned()),
        vhost: text("vhost"),
        state: matches
            .get_one::<PathBuf>("state")
            .cloned()
            .unwrap_or_default(),
        dry_run: matches.get_flag("dry-run"),
        leave_skipped: matches.get_flag("leave-skipped"),
        allow_drops: matches.get_flag("allow-drops"),
    };
    if matches.get_flag("live") {
        leveret_migrate::run_live(&options, matches.get_flag("finish"))
    } else {
        leveret_migrate::run(&options)
    }
}

/// The address of `migrate` for the URL of an HTTP API.
fn migration_address(api: &str) -> Result<String, String> {
    // The address has the virtual host in its path.
    match leveret_client::uri::Parts::parse(api) {
        Ok(parts) if parts.path.len() <= 1 => Ok(format!("amqp+{api}")),
        _ => Err("migrate cannot use an HTTP API below a path prefix".to_owned()),
    }
}

fn load(config: Option<&Path>, overrides: &[(String, String)]) -> Result<Config, String> {
    let variables = |name: &str| std::env::var(name).ok();
    Config::for_server(config, &variables, overrides).map_err(|e| e.to_string())
}

fn run(
    config: Option<&Path>,
    overrides: &[(String, String)],
    port: Option<u16>,
    ephemeral: Option<&Ephemeral>,
) -> Result<ExitCode, String> {
    crate::server::handle_early_signals()?;
    let (file, overrides) = (config.map(Path::to_owned), overrides.to_vec());
    let read = move || -> Result<_, String> {
        let mut loaded = load(file.as_deref(), &overrides)?;
        if let Some(port) = port {
            set_port(&mut loaded, port)?;
        }
        Ok((loaded, None))
    };
    let (loaded, _) = read()?;
    crate::reload::set_source(Box::new(read));
    crate::data_location::check_given_dir(&loaded.node.data_dir)?;
    crate::server::run_loaded_as(loaded, ephemeral)
}

/// Moves the plain AMQP listeners to `port`. They keep their interfaces, so that `--port` never
/// opens a node to more hosts.
fn set_port(config: &mut Config, port: u16) -> Result<(), String> {
    let configured = std::mem::take(&mut config.net.tcp_listeners);
    if configured.is_empty() {
        return Err("--port conflicts with `listeners.tcp = none`".to_owned());
    }
    config
        .given
        .retain(|(key, _)| !key.starts_with("listeners.tcp."));
    let listeners = &mut config.net.tcp_listeners;
    for mut listener in configured {
        listener.port = port;
        if !listeners.contains(&listener) {
            let key = format!("listeners.tcp.{}", listeners.len() + 1);
            config.given.push((key, listener.to_string()));
            listeners.push(listener);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listeners_with_port(settings: &[(&str, &str)]) -> Result<Vec<String>, String> {
        let owned = |(key, value): &(&str, &str)| (key.to_string(), value.to_string());
        let settings: Vec<_> = settings.iter().map(owned).collect();
        let mut config = Config::for_server(None, &|_| None, &settings).unwrap();
        set_port(&mut config, 7000)?;
        Ok(config
            .net
            .tcp_listeners
            .iter()
            .map(ToString::to_string)
            .collect())
    }

    #[test]
    fn port_option_keeps_the_interfaces() {
        assert_eq!(listeners_with_port(&[]).unwrap(), ["127.0.0.1:7000"]);
        let settings = [
            ("listeners.tcp.a", "[::1]:1"),
            ("listeners.tcp.b", "[::1]:2"),
            ("listeners.tcp.c", "127.0.0.2:3"),
        ];
        assert_eq!(
            listeners_with_port(&settings).unwrap(),
            ["[::1]:7000", "127.0.0.2:7000"]
        );
        assert!(listeners_with_port(&[("listeners.tcp", "none")]).is_err());
    }
}
