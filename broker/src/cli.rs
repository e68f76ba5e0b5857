//! The command line of the `leveret` binary. Invoked under the name of a RabbitMQ tool, the binary
//! acts as that tool.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use leveret_config::Loaded;
use leveret_ctl::Tool;

use crate::local_cluster::LocalCluster;

/// The definition of the `leveret` command line.
pub fn command() -> Command {
    Command::new("leveret")
        .version(env!("CARGO_PKG_VERSION"))
        .about("Leveret, an AMQP 0-9-1 broker. Without a command it runs a node with nothing configured.")
        .subcommand(
            Command::new("server")
                .about("Runs a broker node")
                .arg(
                    Arg::new("config")
                        .long("config")
                        .value_name("FILE")
                        .value_parser(value_parser!(PathBuf))
                        .help("Configuration in rabbitmq.conf syntax"),
                )
                .arg(
                    Arg::new("data-dir")
                        .long("data-dir")
                        .value_name("DIR")
                        .help("Folder of everything that is kept [default: LEVERET_DATA_DIR, or ./leveret-data]"),
                )
                .arg(
                    Arg::new("node-name")
                        .long("node-name")
                        .value_name("NAME@HOST")
                        .help("This node's name [default: RABBITMQ_NODENAME, or leveret@ and the host's name]"),
                )
                .arg(
                    Arg::new("set")
                        .long("set")
                        .value_name("KEY=VALUE")
                        .action(ArgAction::Append)
                        .help("One setting, over the configuration file; may be repeated"),
                ),
        )
        .subcommand(
            Command::new("local-cluster")
                .about("Runs a cluster of several nodes on loopback, for trying and testing")
                .arg(
                    Arg::new("nodes")
                        .long("nodes")
                        .value_name("N")
                        .default_value("3")
                        .value_parser(value_parser!(u16))
                        .help("How many nodes, 1 to 9"),
                )
                .arg(
                    Arg::new("dir")
                        .long("dir")
                        .value_name("DIR")
                        .default_value("leveret-cluster")
                        .value_parser(value_parser!(PathBuf))
                        .help("Folder of the nodes' data"),
                )
                .arg(
                    Arg::new("base-port")
                        .long("base-port")
                        .value_name("PORT")
                        .default_value("5672")
                        .value_parser(value_parser!(u16))
                        .help("AMQP port of the first node; the others follow"),
                )
                .arg(
                    Arg::new("set")
                        .long("set")
                        .value_name("KEY=VALUE")
                        .action(ArgAction::Append)
                        .help("One setting for all nodes; may be repeated"),
                ),
        )
        .subcommand(migrate_command())
        .subcommand(
            Command::new("trace")
                .about("Shows the way of messages through the cluster; short for `leveret ctl trace`")
                .disable_help_flag(true)
                .arg(
                    Arg::new("words")
                        .value_name("OPTION")
                        .num_args(0..)
                        .trailing_var_arg(true)
                        .allow_hyphen_values(true)
                        .help("See `leveret ctl help trace`"),
                ),
        )
        .subcommand(
            Command::new("ctl")
                .about("Commands a running node: rabbitmqctl's verbs, flags and exit codes")
                .disable_help_flag(true)
                .arg(
                    Arg::new("words")
                        .value_name("COMMAND")
                        .num_args(0..)
                        .trailing_var_arg(true)
                        .allow_hyphen_values(true)
                        .help("See `leveret ctl help`"),
                ),
        )
}

fn migrate_command() -> Command {
    Command::new("migrate")
        .about("Brings definitions and messages of a RabbitMQ here; may be called again to go on")
        .arg(
            Arg::new("from")
                .long("from")
                .value_name("ADDRESS")
                .help("The source by its HTTP API: amqp+http://user:password@host:15672[/vhost], or amqp+https [default: LEVERET_MIGRATE_FROM]"),
        )
        .arg(
            Arg::new("to")
                .long("to")
                .value_name("ADDRESS")
                .help("The destination in the same way [default: LEVERET_MIGRATE_TO, amqp+http://guest:guest@127.0.0.1:15672]"),
        )
        .arg(
            Arg::new("vhost")
                .long("vhost")
                .value_name("NAME")
                .help("Only this virtual host [default: all, and the users]"),
        )
        .arg(
            Arg::new("state")
                .long("state")
                .value_name("FILE")
                .default_value("leveret-migrate.json")
                .value_parser(value_parser!(PathBuf))
                .help("Where it is written down how far it is"),
        )
        .arg(
            Arg::new("dry-run")
                .long("dry-run")
                .action(ArgAction::SetTrue)
                .help("Only says what would be done"),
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
    let matches = command().get_matches();
    let result = match matches.subcommand() {
        Some(("server", matches)) => server(matches),
        Some(("local-cluster", matches)) => local_cluster(matches),
        Some(("migrate", matches)) => migrate(matches),
        Some((name @ ("ctl" | "trace"), matches)) => {
            let words = matches.get_many::<String>("words").unwrap_or_default();
            let verb = Some("trace".to_owned()).filter(|verb| verb == name);
            let words = verb.into_iter().chain(words.cloned()).collect();
            Ok(leveret_ctl::client::main(Tool::Leveret, words))
        }
        _ => run(None, &[]),
    };
    result.unwrap_or_else(|error| {
        eprintln!("leveret: {error}");
        ExitCode::FAILURE
    })
}

fn server(matches: &ArgMatches) -> Result<ExitCode, String> {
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
    run(
        matches.get_one::<PathBuf>("config").map(PathBuf::as_path),
        &overrides,
    )
}

fn migrate(matches: &ArgMatches) -> Result<ExitCode, String> {
    let text = |name: &str| matches.get_one::<String>(name).cloned();
    // Addresses may come from the environment: they contain passwords, and all local users can see
    // command lines.
    let address = |name, variable| text(name).or_else(|| std::env::var(variable).ok());
    let to = address("to", "LEVERET_MIGRATE_TO");
    leveret_shovel::migrate::run(&leveret_shovel::migrate::Options {
        from: address("from", "LEVERET_MIGRATE_FROM")
            .ok_or("the source is missing: --from, or the variable LEVERET_MIGRATE_FROM")?,
        to: to.unwrap_or_else(|| "amqp+http://guest:guest@127.0.0.1:15672".to_owned()),
        vhost: text("vhost"),
        state: matches
            .get_one::<PathBuf>("state")
            .cloned()
            .unwrap_or_default(),
        dry_run: matches.get_flag("dry-run"),
    })
}

fn local_cluster(matches: &ArgMatches) -> Result<ExitCode, String> {
    let settings = matches.get_many::<String>("set").unwrap_or_default();
    let cluster = LocalCluster {
        nodes: matches.get_one("nodes").copied().unwrap_or(3),
        dir: matches
            .get_one::<PathBuf>("dir")
            .cloned()
            .unwrap_or_else(|| PathBuf::from("leveret-cluster")),
        base_port: matches.get_one("base-port").copied().unwrap_or(5672),
        settings: settings.cloned().collect(),
    };
    cluster.run()
}

fn run(config: Option<&Path>, overrides: &[(String, String)]) -> Result<ExitCode, String> {
    let variables = |name: &str| std::env::var(name).ok();
    let loaded = Loaded::for_server(config, &variables, overrides).map_err(|e| e.to_string())?;
    crate::server::run_loaded(loaded)
}
