//! The command line of `leveret check`, which examines the data directory of a stopped node.

use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Arg, ArgMatches, Command, value_parser};
use leveret_ctl::options::flag;
use leveret_ctl::protocol::exit;
use leveret_node::local_damage::offline::{Verdict, check_dir};

/// The subcommand `check` of the `leveret` command line.
pub fn command() -> Command {
    let dir = Arg::new("dir").value_name("DIR").required(true);
    Command::new("check")
        .about("Verifies the data directory of a stopped node, and says what damage affects")
        .after_help("Examples:\n  leveret check /var/lib/leveret\n  leveret check --repair /var/lib/leveret")
        .arg(dir.value_parser(value_parser!(PathBuf)).help("The data directory"))
        .arg(flag("repair", "Lists what must be given up for the node to start, asks, and gives it up"))
        .arg(flag("yes", "Repairs without asking").requires("repair"))
}

fn ask() -> bool {
    if !io::stdin().is_terminal() {
        return false;
    }
    eprint!("Give this up? It cannot be undone. Type yes to continue: ");
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).is_ok() && answer.trim() == "yes"
}

/// Runs the subcommand of [`command`].
pub fn run(matches: &ArgMatches) -> ExitCode {
    let dir = matches.get_one::<PathBuf>("dir").cloned();
    let mut confirm = || matches.get_flag("repair") && (matches.get_flag("yes") || ask());
    ExitCode::from(
        match check_dir(&dir.unwrap_or_default(), &mut io::stdout(), &mut confirm) {
            Ok(Verdict::Intact | Verdict::Repaired) => exit::OK,
            Ok(_) => exit::DATA_ERROR,
            Err(error) => {
                eprintln!("leveret: {error}");
                exit::UNAVAILABLE
            }
        },
    )
}
