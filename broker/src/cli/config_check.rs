//! `leveret config check`: reads the configuration as a starting node does, and prints it.
//!
//! The command binds no port and writes no file, so it can run beside a node.

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use leveret_config::{Config, Loaded};
use leveret_net::tls::TlsState;
use leveret_node::data_dir::join_file;

use crate::server::discovery;

/// The definition of `leveret config`.
pub(crate) fn command() -> Command {
    let option = |name, value, help| Arg::new(name).long(name).value_name(value).help(help);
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
    let ((loaded, creates_cookie), overrides) = if matches.get_flag("rabbitmq-server") {
        (
            crate::rabbitmq_server::inspect()?,
            "variable or default of rabbitmq-server",
        )
    } else {
        let path = matches.get_one::<PathBuf>("config").map(PathBuf::as_path);
        let variables = |name: &str| std::env::var(name).ok();
        let loaded = Loaded::for_server(path, &variables, &super::overrides(matches)?);
        (
            (loaded.map_err(|e| e.to_string())?, false),
            "command line or variable",
        )
    };
    // A closed pipe must not change the exit code.
    let mut out = std::io::stdout();
    let _ = out.write_all(loaded.report(overrides).as_bytes());
    let mut config = loaded.config;
    let has_joined = join_file::has_joined(&config.node.data_dir);
    discovery::resolve(&mut config, has_joined)?;
    if !config.cluster.nodes.is_empty() {
        let nodes = config.cluster.nodes.iter();
        let lines: Vec<String> = nodes.map(|node| node.escape_debug().to_string()).collect();
        let _ = writeln!(out, "Initial members:\n  {}\n", lines.join("\n  "));
    }
    check(&config, creates_cookie)?;
    let _ = writeln!(out, "The configuration is valid.");
    Ok(ExitCode::SUCCESS)
}

/// Runs the checks of a start that need more than the configuration's own text.
fn check(config: &Config, creates_cookie: bool) -> Result<(), String> {
    let cluster = &config.cluster;
    if !cluster.nodes.is_empty() && cluster.cookie_file.is_none() && !creates_cookie {
        return Err(
            "`cluster.cookie_file` is not set; the nodes of a cluster need a shared secret"
                .to_owned(),
        );
    }
    leveret_node::check_config(config)?;
    let restrictions = config.restrictions();
    let http = |http| crate::management::listener(config, http, None);
    let listeners = [
        ("listeners.ssl", config.clone(), &restrictions.amqp_tls),
        (
            "management.ssl",
            http(&config.management),
            &restrictions.management.tls,
        ),
        (
            "prometheus.ssl",
            http(&config.prometheus),
            &restrictions.prometheus.tls,
        ),
    ];
    for (key, listener, limits) in listeners {
        if !listener.net.tls_listeners.is_empty() {
            TlsState::load_with(&listener.tls, limits).map_err(|e| format!("{key}: {e}"))?;
        }
    }
    Ok(())
}
