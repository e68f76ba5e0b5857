//! `doctor`: prints the diagnosis on standard output, and fails if it has a serious finding.

use crate::args::Invocation;
use crate::console::Console;
use crate::format::Format;
use crate::protocol::{Answer, Failure, Output, Reply, Request, exit};
use crate::transport::NoReply;

/// Shows a node's reply to `doctor`.
pub(crate) fn show(
    request: &Request,
    reply: Result<Reply, NoReply>,
    invocation: &Invocation,
    format: Format,
    console: &mut Console<'_>,
) -> Result<(), Failure> {
    let is_serious = match reply.as_ref().map(|reply| &reply.result) {
        // An older node ignores the switch.
        Ok(Answer::Ok(Output::Report { value, .. }))
            if request.flag("production") && value.get("checklist").is_none() =>
        {
            let text = "--production needs a node of release 0.7.0 or later";
            return Err(Failure::new(exit::UNAVAILABLE, text));
        }
        Ok(Answer::Ok(Output::Report { value, .. })) => value["result"] == "serious",
        _ => false,
    };
    crate::reply::show(request, reply, invocation, format, console)?;
    if is_serious {
        Err(Failure::plain(
            exit::UNAVAILABLE,
            "Error: serious problems were found",
        ))
    } else {
        Ok(())
    }
}
