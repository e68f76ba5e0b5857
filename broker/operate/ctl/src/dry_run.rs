//! `--dry-run` and `--plan` of the commands that can destroy something.
//!
//! A node ignores switches that it does not know, so an older node would run the command itself.
//! The client therefore sends a command of its own, which such a node refuses.

use std::time::Duration;

use crate::args::{Switch, flag, text};
use crate::protocol::{Answer, Failure, Output, Reply, Request, exit};
use crate::transport::{NoReply, Target, send};

pub(crate) const DRY_RUN: Switch = flag("dry-run");
pub(crate) const PLAN: Switch = text("plan");
pub(crate) const ALLOW_GROWTH: Switch = flag("allow-growth");
pub(crate) const COMMAND: &str = "dry_run";
/// A command that does nothing, and that only a node which obeys [`PLAN`] knows.
pub(crate) const PLAN_PROBE: &str = "check_plans";

/// Turns a request with `--dry-run` into [`COMMAND`], whose first argument is the command's name.
pub(crate) fn rewrite(request: &mut Request) {
    if request.options.remove(DRY_RUN.name).is_some() {
        let command = std::mem::replace(&mut request.verb, COMMAND.to_owned());
        request.args.insert(0, command);
    }
}

/// Sends a rewritten request, and explains the refusal of an older node.
pub(crate) fn run(target: &Target, request: &Request, limit: Duration) -> Result<Reply, NoReply> {
    let mut reply = send(target, request, limit)?;
    if let Answer::Error(failure) = &mut reply.result
        && failure.unknown_command() == Some(COMMAND)
    {
        let text = "nothing was done: --dry-run needs a node of release 0.5.0 or later";
        *failure = Failure::new(exit::UNAVAILABLE, text);
    }
    Ok(reply)
}

/// Whether a reply is the report of a dry run that names an obstacle.
pub(crate) fn names_obstacle(reply: &Reply) -> bool {
    let Answer::Ok(Output::Report { value, .. }) = &reply.result else {
        return false;
    };
    let obstacles = value["obstacles"].as_array();
    obstacles.is_some_and(|obstacles| !obstacles.is_empty())
}

/// The result of a dry run whose reply was `shown`. A refusal is an obstacle too.
pub(crate) fn conclude(shown: Result<(), Failure>, names_obstacle: bool) -> Result<(), Failure> {
    match shown {
        Ok(()) if !names_obstacle => Ok(()),
        // A closed pipe is no failure, and must not hide an obstacle.
        Err(failure) if failure.code == exit::OK && !names_obstacle => Err(failure),
        // The report has named it.
        Ok(()) => Err(Failure::plain(exit::OBSTACLE, "")),
        Err(failure) => Err(Failure {
            code: exit::OBSTACLE,
            ..failure
        }),
    }
}
