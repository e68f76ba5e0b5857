//! The steps between a transport and a handler, as the command table prescribes them: forwarding,
//! the readiness check, the admin lock, and the wait for the disk. All functions block.

use leveret_ctl::commands::{Property, describe};
use leveret_ctl::protocol::{Answer, Failure, Reply, Request, VERSION, exit};
use leveret_node::Node;
use leveret_node::panic_scope::read_only;

use super::forward::forward_if_remote;
use super::handlers::{Handled, cluster_wide, failure, handle_local};

/// Runs or forwards a command. Returns the name of the node that ran it, and the result.
pub(super) fn run(node: &Node, request: &Request) -> Result<(String, Handled), Failure> {
    refuse_dry_run_switch(request)?;
    match forward_if_remote(node, request)? {
        Some(answered) => Ok(answered),
        None => Ok((node.name().to_owned(), run_here(node, request)?)),
    }
}

/// Runs a command, and returns once its change is durable. A long output stays in
/// [`Handled::stream`]. A panic in a read-only command does not abort the process.
pub(super) fn run_here(node: &Node, request: &Request) -> Result<Handled, Failure> {
    let command = describe(&request.verb);
    refuse_dry_run_switch(request)?;
    super::readiness::check(node, request)?;
    let admin = node.admin();
    let guard = admin.begin(&request.verb).map_err(failure)?;
    let handle = || {
        if command.is(Property::ClusterWide) {
            cluster_wide::run(node, request)
        } else {
            handle_local(node, request)
        }
    };
    let handled = if command.is(Property::ReadOnly) {
        read_only(handle)?
    } else {
        handle()?
    };
    if let Some(guard) = guard.filter(|_| handled.stop) {
        guard.hold_until_exit();
    }
    admin.await_durable(handled.durable).map_err(failure)?;
    Ok(handled)
}

/// Refuses the switch itself, which the client never sends: a handler or an older peer would
/// ignore it, and run the command.
fn refuse_dry_run_switch(request: &Request) -> Result<(), Failure> {
    let text = "nothing was done: send a dry run as the command 'dry_run'";
    if request.flag("dry-run") {
        Err(Failure::new(exit::USAGE, text))
    } else {
        Ok(())
    }
}

pub(super) fn check_version(request: &Request) -> Result<(), Failure> {
    if request.v == VERSION {
        return Ok(());
    }
    let text = format!(
        "bad request: the client uses control protocol version {}, and the node version {VERSION}",
        request.v
    );
    Err(Failure::new(exit::SOFTWARE, text))
}

/// The reply for a result of [`run`]. It builds a long output in memory.
pub(super) fn reply(node: &Node, result: Result<(String, Handled), Failure>) -> Reply {
    let (name, output) = match result {
        Ok((name, handled)) => (name, read_only(|| handled.collected(node))),
        Err(failure) => (node.name().to_owned(), Err(failure)),
    };
    Reply {
        v: VERSION,
        node: name,
        result: output.map_or_else(Answer::Error, |handled| Answer::Ok(handled.output)),
    }
}
