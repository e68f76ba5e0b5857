//! The commands `leveret backup` and `leveret restore`.

mod backup;
mod conflicts;
pub(crate) mod definitions;
mod input;
mod limits;
mod links;
mod list;
mod one_queue;
mod restore;
mod scheduled;
mod send;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Arg, ArgMatches, Command, value_parser};
use leveret_ctl::options::{flag, option};
use leveret_ctl::progress::Progress;
use leveret_ctl::protocol::{Failure, exit};
use leveret_ctl::remote::Remote;

pub(crate) use self::scheduled::write_verified;
use crate::protocol::{Done, Step};

/// The start of the name of a backup that is being written.
pub(crate) const PARTIAL_PREFIX: &str = "leveret-backup-";
/// The end of the name of a backup that is being written.
pub(crate) const PARTIAL_SUFFIX: &str = ".partial";

fn seconds(name: &'static str, default: &'static str, help: &'static str) -> Arg {
    let range = value_parser!(u64).range(1..=3600);
    option(name, "SECONDS", help)
        .default_value(default)
        .value_parser(range)
}

fn command(name: &'static str, file_help: &'static str, own: Vec<Arg>) -> Command {
    let file = Arg::new("file").value_name("FILE").required(true);
    Command::new(name)
        .arg(file.value_parser(value_parser!(PathBuf)).help(file_help))
        .arg(option("vhost", "NAME", "Only this virtual host").short('p'))
        .args(own)
        .arg(flag("quiet", "Prints only errors").short('q'))
        .arg(seconds("timeout", "300", "Timeout of each request to the node").short('t'))
        .args(Remote::args())
}

/// The subcommands `backup` and `restore` of the `leveret` command line.
pub fn commands() -> [Command; 2] {
    let backup = vec![
        flag("full-speed", "Does not slow down while clients publish"),
        seconds(
            "lease",
            "30",
            "How long the node keeps the backup's data if this command dies",
        ),
    ];
    let restore = vec![
        flag("verify", "Only checks the file; contacts no node"),
        flag("list", "Only lists the file's queues; contacts no node")
            .conflicts_with_all(["verify", "queue"]),
        option(
            "queue",
            "NAME",
            "Only this queue, into a broker that is in use",
        ),
        option("as", "NAME", "Restores that queue under another name")
            .value_parser(NonEmptyStringValueParser::new())
            .requires("queue"),
        flag(
            "append",
            "Adds that queue's messages to those that the target has",
        )
        .requires("queue"),
        flag(
            "resume",
            "Continues that queue's restore although messages have left it",
        )
        .requires("queue"),
        flag(
            "start-over",
            "Gives up that queue's unfinished restore, and sends all messages",
        )
        .requires("queue")
        .conflicts_with("resume"),
        flag(
            "paused",
            "Keeps the backup's shovels and federation links stopped [default without a terminal]",
        ),
        flag(
            "yes",
            "Starts the shovels and federation links without asking",
        )
        .conflicts_with("paused"),
        flag(
            "allow-drops",
            "Lets queues drop the messages that exceed their length limits",
        ),
    ];
    [
        command("backup", "The file to write, or - for standard output", backup)
            .about("Writes the definitions and messages of a running node or cluster to a file")
            .after_help(
                "Examples:\n  leveret backup monday.backup\n  leveret backup - | gzip > monday.backup.gz",
            ),
        command("restore", "The backup, or - for standard input", restore)
            .about("Fills an empty node or cluster, or one queue, from a backup; run it again to resume")
            .after_help(
                "Examples:\n  leveret restore --verify monday.backup\n  leveret restore --paused monday.backup\n  leveret restore --vhost orders monday.backup\n  leveret restore --queue invoices --as invoices-monday monday.backup",
            ),
    ]
}

/// Runs the subcommand of [`commands`] that has this name.
pub fn run(name: &str, matches: &ArgMatches) -> ExitCode {
    match run_through(None, name, matches) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            Progress::new(false).error(&failure.text);
            ExitCode::from(failure.code)
        }
    }
}

/// Like [`run`]. A given `remote` replaces the node that the command line locates.
///
/// # Errors
/// Returns the command's message and exit code.
pub fn run_through(
    remote: Option<Remote>,
    name: &str,
    matches: &ArgMatches,
) -> Result<(), Failure> {
    let file = matches.get_one::<PathBuf>("file");
    let options = Options {
        file: file
            .map(PathBuf::as_path)
            .filter(|file| *file != Path::new("-")),
        vhost: matches.get_one("vhost").cloned(),
        matches,
        remote,
    };
    let mut progress = Progress::new(matches.get_flag("quiet"));
    match name {
        "backup" => backup::run(&options, &mut progress),
        _ => restore::run(&options, &mut progress),
    }
}

/// The parsed command line.
struct Options<'a> {
    /// `None` stands for the standard stream.
    file: Option<&'a Path>,
    vhost: Option<String>,
    matches: &'a ArgMatches,
    remote: Option<Remote>,
}

impl Options<'_> {
    fn seconds(&self, name: &str) -> Duration {
        Duration::from_secs(self.matches.get_one(name).copied().unwrap_or_default())
    }
}

/// The node that runs all steps of one command.
#[derive(Clone)]
struct Client {
    remote: Remote,
    timeout: Duration,
}

impl Client {
    fn new(options: &Options<'_>) -> Result<Client, Failure> {
        let locate = || Remote::of_matches(options.matches);
        Ok(Client {
            remote: options.remote.clone().map_or_else(locate, Ok)?,
            timeout: options.seconds("timeout"),
        })
    }

    /// Runs the first step. Later steps go to the same node.
    fn start(&mut self, step: &Step) -> Result<Done, Failure> {
        let replied = self.remote.call(step.encode(&[])?, self.timeout);
        let (node, output) = replied.map_err(|failure| match failure.code {
            exit::USAGE => Failure::new(
                exit::UNAVAILABLE,
                "the node runs a release without backup and restore. Use an upgraded node",
            ),
            _ => failure,
        })?;
        self.remote.stick_to(node);
        Done::decode(output)
    }

    /// Checks that the node restores states, pauses and single queues. An older one might ignore them.
    fn check_version(&mut self) -> Result<(), Failure> {
        self.start(&Step::CheckVersion).map(drop)
    }

    fn call(&self, step: &Step, data: &[u8]) -> Result<Done, Failure> {
        Done::decode(self.remote.call(step.encode(data)?, self.timeout)?.1)
    }
}

/// Adds a line about the consequences to a failure.
fn with_note(failure: Failure, note: &str) -> Failure {
    Failure::plain(failure.code, format!("{}\n{note}", failure.text))
}
