//! Tells the operator about a backup's shovels and federation links, which reach other brokers.

use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, Read};

use leveret_ctl::protocol::{Failure, exit};
use leveret_topology::{Command, LinkId};

use super::{Options, Progress};

const ANSWER_BYTES_MAX: u64 = 256;

fn listed(heading: &str, links: &[LinkId], advice: &str) -> String {
    let lines = links.iter().map(|link| {
        let kind = link.component.replace('-', " ");
        format!(
            "  {kind} {:?} of vhost {:?}\n",
            link.name.as_str(),
            link.vhost.as_str()
        )
    });
    format!("{heading}:\n{}{advice}", String::from_iter(lines))
}

/// The terminal on which an operator can answer. Standard input may be taken by the backup.
#[allow(clippy::disallowed_methods, reason = "the operator's terminal")]
fn terminal(options: &Options<'_>) -> Option<Box<dyn Read>> {
    match options.file {
        Some(_) if io::stdin().is_terminal() => Some(Box::new(io::stdin())),
        None if io::stderr().is_terminal() => Some(Box::new(File::open("/dev/tty").ok()?)),
        _ => None,
    }
}

fn agrees(terminal: impl Read) -> bool {
    eprint!("Start them? Type yes to continue: ");
    let mut answer = String::new();
    let read = BufReader::new(terminal.take(ANSWER_BYTES_MAX)).read_line(&mut answer);
    read.is_ok() && matches!(answer.trim().to_lowercase().as_str(), "y" | "yes")
}

/// Names the links among the `late` definitions, and pauses them unless the operator lets them
/// start. Returns whether any is paused.
pub(super) fn decide(
    options: &Options<'_>,
    late: &mut Vec<Command>,
    progress: &Progress,
) -> Result<bool, Failure> {
    let flag = |name| options.matches.get_flag(name);
    let terminal = terminal(options).filter(|_| !flag("yes"));
    let is_unasked = terminal.is_none() && !flag("yes") && !flag("paused");
    let is_paused = |link: &LinkId| {
        is_unasked || flag("paused") || late.contains(&Command::PauseLink(link.clone()))
    };
    let (paused, starting): (Vec<_>, Vec<_>) = late
        .iter()
        .filter_map(LinkId::defined_by)
        .partition(is_paused);
    if !paused.is_empty() {
        let advice = "`leveret ctl resume_links --global` starts them.";
        let notice = listed("These links stay paused", &paused, advice);
        if is_unasked {
            progress.error(&format!("{notice} A script starts them with --yes."));
        } else {
            progress.line(&notice);
        }
    }
    if !starting.is_empty() {
        let advice = "They can take live messages from other brokers. --paused keeps them stopped.";
        let notice = listed("The restore will start these links", &starting, advice);
        match terminal {
            Some(terminal) => {
                progress.error(&notice);
                if !agrees(terminal) {
                    return Err(Failure::plain(
                        exit::UNAVAILABLE,
                        "The restore was cancelled.",
                    ));
                }
            }
            None => progress.line(&notice),
        }
    }
    // A pause precedes its link, because a repeated last step may find the virtual host released.
    late.retain(|command| !matches!(command, Command::PauseLink(_)));
    late.splice(..0, paused.iter().cloned().map(Command::PauseLink));
    Ok(!paused.is_empty())
}
