//! `--dry-run` of the commands that lose messages or change a policy.
//!
//! A node ignores switches that it does not know, so an older node would run the command itself.
//! The client therefore sends a command of its own, which such a node refuses.

use std::time::Duration;

use crate::args::{Switch, flag};
use crate::protocol::{Answer, Failure, Reply, Request, exit};
use crate::transport::{NoReply, Target, send};

pub(crate) const DRY_RUN: Switch = flag("dry-run");
pub(crate) const COMMAND: &str = "dry_run";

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
