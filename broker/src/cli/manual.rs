//! The commands that describe the program: `version`, `completions` and `man`.

#![allow(clippy::disallowed_methods, reason = "a command-line tool")]

use std::io::{ErrorKind, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Arg, ArgMatches, Command, value_parser};
use clap_complete::Shell;
use leveret_ctl::completion;

pub(super) fn commands() -> [Command; 3] {
    let shell = Arg::new("shell")
        .value_name("SHELL")
        .required(true)
        .value_parser(value_parser!(Shell))
        .help("The shell");
    let dir = Arg::new("dir")
        .long("dir")
        .value_name("DIR")
        .value_parser(value_parser!(PathBuf))
        .help("Writes the pages of all commands into this directory instead");
    [
        Command::new("version").about("Prints the version"),
        Command::new("completions")
            .about("Prints a completion script for a shell")
            .arg(shell)
            .after_help("Example:\n  source <(leveret completions bash)"),
        Command::new("man")
            .about("Prints the man page")
            .arg(dir)
            .after_help(
                "Examples:\n  leveret man | man -l -\n  leveret man --dir ~/.local/share/man/man1",
            ),
    ]
}

/// Runs the command of [`commands`] that is called `name`.
pub(super) fn run(name: &str, matches: &ArgMatches) -> Result<ExitCode, String> {
    let mut text = Vec::new();
    match name {
        "version" => text = super::command().render_long_version().into_bytes(),
        "completions" => {
            let shell = matches.get_one("shell").copied().unwrap_or(Shell::Bash);
            clap_complete::generate(shell, &mut completable(), "leveret", &mut text);
        }
        _ => match matches.get_one::<PathBuf>("dir") {
            Some(dir) => std::fs::create_dir_all(dir)
                .and_then(|()| clap_mangen::generate_to(super::command(), dir))
                .map_err(|e| format!("cannot write to {}: {e}", dir.display()))?,
            None => clap_mangen::Man::new(super::command().disable_help_subcommand(true))
                .render(&mut text)
                .map_err(|e| e.to_string())?,
        },
    }
    match std::io::stdout().write_all(&text) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            Err(format!("cannot write to standard output: {error}"))
        }
        _ => Ok(ExitCode::SUCCESS),
    }
}

/// The command line with the commands and switches that `leveret ctl` parses itself.
fn completable() -> Command {
    let command = super::command().disable_help_subcommand(true);
    command.mut_subcommands(|command| match command.get_name() {
        "ctl" => {
            let about = command.get_about().cloned().unwrap_or_default();
            completion::with_verbs(Command::new("ctl").about(about))
        }
        verb @ ("status" | "top" | "doctor" | "calls" | "trace") => {
            let switches: Vec<Arg> = completion::switches(verb).collect();
            command.args(switches)
        }
        _ => command,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_definitions_are_consistent() {
        crate::cli::command().debug_assert();
        completable().debug_assert();
    }
}
