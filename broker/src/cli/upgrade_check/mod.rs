//! `leveret check-upgrade`: names what an installation must change before it gets this release.
//!
//! The new binary runs beside a node of the earlier release. It follows the upgrade checklist of
//! `CHANGELOG.md`: `settings` has the bullets about this host, and `cluster` those about the running
//! cluster. [`UNDETECTED`] has the others.

mod cluster;
mod running;
mod settings;

use std::collections::BTreeMap;
use std::io::Write;
use std::process::ExitCode;

use clap::{Arg, ArgMatches, Command};
use leveret_cluster::version::{self, NEWEST};
use leveret_ctl::format::escaped;
use leveret_ctl::protocol::exit;
use leveret_storage::disk::HostDisk;

use self::running::Running;
use super::config_check;

/// The bullets of the checklist about things that no node can see.
const UNDETECTED: [&str; 6] = [
    "Dashboards and alerts: metrics without a login lose the labels `user`, `username` and \
     `remote_address`, and the address in `channel`.",
    "Scripts that set `LEVERET_URL`: every command follows it, unless it has `--data-dir`.",
    "Scripts that read the groups of `check_mirrors`: they need `--verbose`.",
    "Scripts that end a rotation with a new `password_hash`: they need `clear_old_password`.",
    "Scripts that enable `leveret_cluster_version_10`: the flag is `leveret_cluster_version_11`.",
    "Users of an external backend: they need the permissions for their own bindings, alternate \
     exchanges and dead-letter exchanges.",
];

/// The part of the report in which a line stands.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Section {
    BeforeRestart,
    BeforeFinalize,
    AnyTime,
    /// A check that has failed.
    Failed,
}

impl Section {
    fn title(self) -> &'static str {
        match self {
            Section::BeforeRestart => "Before you restart a node",
            Section::BeforeFinalize => "Before the finalize, which Kolla-Ansible runs by itself",
            Section::AnyTime => "At any time",
            Section::Failed => "Not checked. Remove the cause, and run this command again",
        }
    }
}

#[derive(Default)]
struct Report(BTreeMap<Section, Vec<String>>);

impl Report {
    fn add(&mut self, section: Section, lines: impl IntoIterator<Item = String>) {
        for line in lines {
            self.0.entry(section).or_default().push(line);
        }
    }

    /// Adds the findings of a check that asks the node, or the reason why there are none.
    fn add_checked(&mut self, section: Section, subject: &str, lines: Result<Vec<String>, String>) {
        match lines {
            Ok(lines) => self.add(section, lines),
            Err(error) => self.add(Section::Failed, [format!("{subject}: {error}")]),
        }
    }

    fn verdict(&self) -> (&'static str, u8) {
        let has = |section| self.0.contains_key(&section);
        if has(Section::BeforeRestart) || has(Section::BeforeFinalize) {
            ("The upgrade needs your attention.", exit::OBSTACLE)
        } else if has(Section::Failed) {
            ("The check is incomplete.", exit::UNAVAILABLE)
        } else {
            (
                "This host and its cluster need no change for the upgrade.",
                exit::OK,
            )
        }
    }

    fn text(&self) -> String {
        let mut text = format!("{}\n", self.verdict().0);
        for (section, lines) in &self.0 {
            text += &format!("\n{}:\n", section.title());
            text.extend(lines.iter().map(|line| format!("  - {}\n", escaped(line))));
        }
        text += "\nThis command cannot detect these, so check them yourself:\n";
        text.extend(UNDETECTED.map(|line| format!("  - {line}\n")));
        text + "\nRun it on every host, because each has its own settings.\n"
    }
}

/// The definition of `leveret check-upgrade`, which finds the node as `config check` does.
pub(super) fn command() -> Command {
    let config = config_check::command();
    let options = config.get_subcommands().flat_map(Command::get_arguments);
    let option = |arg: &Arg| arg.clone().hide(arg.get_id() == "verbose");
    Command::new("check-upgrade")
        .about("Names what the running installation must change before it gets this release")
        .after_help(
            "Examples:\n  sudo ./leveret check-upgrade\n  ./leveret check-upgrade --rabbitmq-server\n\n\
             Exits with 1 if something needs attention, and otherwise with 69 if a check has failed.",
        )
        .args(options.map(option))
}

/// Runs `leveret check-upgrade`.
///
/// # Errors
/// There is no configuration to check, or the check cannot act as the given user.
pub(super) fn main(matches: &ArgMatches) -> Result<ExitCode, String> {
    let file = config_check::file_to_check(matches)?;
    let outcome = config_check::examine(matches, file.as_deref())?;
    let mut report = Report::default();
    let errors = outcome.errors.iter();
    let errors = errors.map(|error| format!("The node would not start: {error}"));
    report.add(Section::BeforeRestart, errors);
    if let Some(config) = &outcome.config {
        let running = Running(config);
        let version = version::read(&HostDisk, &config.node.data_dir);
        // The data of a finalized node follow all the rules of this release.
        if !matches!(version, Ok(NEWEST)) {
            settings::check(&running, matches.get_flag("rabbitmq-server"), &mut report);
            let version = version.map_err(|error| error.to_string());
            cluster::check(&running, version, &mut report);
        }
    } else {
        let line = "The cluster: the configuration, which names the node's data, has errors.";
        report.add(Section::Failed, [line.to_owned()]);
    }
    // A closed pipe must not change the exit code.
    let _ = std::io::stdout().write_all(report.text().as_bytes());
    Ok(ExitCode::from(report.verdict().1))
}
